//! Replaces an outside CA in the security guide's three steps, with a folder for each machine.

use std::{fs, path::PathBuf, time::Duration};

use kvraft_harness::Authority;

use crate::{
    nodes::{Node, assert_fails, first_members, nodes, text},
    shell::run_script,
};

/// Three servers and a client, by the names in their certificates.
const MACHINES: [&str; 4] = ["a", "b", "c", "root"];

/// The guide promises that new connections use changed files after this time.
const RELOAD_TIME: Duration = Duration::from_secs(1);

struct Site {
    root: PathBuf,
    servers: Vec<Node>,
}

impl Site {
    /// Creates the old and the new certificates, and starts the servers with the old ones.
    fn new() -> Self {
        let servers = nodes("ca-replacement", 3);
        let root = servers[0].data.parent().unwrap().to_path_buf();
        for (folder, name) in [(".", "old CA"), ("new", "new CA")] {
            let authority = Authority::create(&root.join(folder), name).unwrap();
            for machine in MACHINES {
                authority.issue(machine).unwrap();
            }
        }
        for name in MACHINES {
            fs::create_dir(root.join(name)).unwrap();
            run_script(&root, &format!("cp ca.crt {name}.crt {name}.key {name}/"));
        }
        let mut site = Self { root, servers };
        for at in 0..3 {
            site.start(at);
        }
        site.put_on_each_server();
        site
    }

    /// The paths of the CA file, and of the certificate and key of `name`, in `folder`.
    fn files(&self, folder: &str, name: &str) -> [String; 3] {
        let files = ["ca.crt".to_owned(), format!("{name}.crt"), format!("{name}.key")];
        files.map(|file| text(&self.root.join(folder).join(file)).to_owned())
    }

    fn start(&mut self, at: usize) {
        let [ca, cert, key] = self.files(MACHINES[at], MACHINES[at]);
        let members = first_members(&self.servers);
        let flags = [
            &["--initial-cluster-token", "prod", "--initial-cluster", &members][..],
            &["--cert-file", &cert, "--key-file", &key, "--trusted-ca-file", &ca],
            &["--peer-cert-file", &cert, "--peer-key-file", &key, "--peer-trusted-ca-file", &ca],
            &["--client-cert-auth", "--peer-cert-allowed-cn", "a,b,c"],
        ];
        self.servers[at].start(&flags.concat());
    }

    fn put_on_each_server(&self) {
        let [ca, cert, key] = self.files("root", "root");
        let put = ["put", "k", "v", "--cacert", &ca, "--cert", &cert, "--key", &key];
        for server in &self.servers {
            server.wait(&put, |output| output == "OK\n");
        }
    }

    fn restart_and_put(&mut self, at: usize) {
        self.servers[at].kill();
        self.start(at);
        self.put_on_each_server();
    }

    /// Runs a step on all machines. The cluster must serve midway and afterwards.
    fn change_files(&mut self, script: &str) {
        for machines in [&MACHINES[..1], &MACHINES[1..]] {
            for name in machines {
                run_script(&self.root, &format!("name={name}\n{script}"));
            }
            // Before this time, a handshake could succeed with the previous files.
            std::thread::sleep(RELOAD_TIME);
            // The restart forces new peer handshakes. The other two servers must reload.
            self.restart_and_put(0);
        }
    }
}

#[test]
fn cluster_serves_at_each_step_and_then_rejects_the_old_ca() {
    let mut site = Site::new();
    site.change_files("cat new/ca.crt >>$name/ca.crt");
    site.change_files("cp new/$name.crt new/$name.key $name/");
    site.change_files("cp new/ca.crt $name/");

    let [new_ca, ..] = site.files("new", "root");
    let [_, old_cert, old_key] = site.files(".", "root");
    let get = ["get", "k", "--cacert", &new_ca, "--cert", &old_cert, "--key", &old_key];
    for server in &site.servers {
        // Wait for the server's reason, because a timeout would also fail the command.
        server.wait_for_text("unknown authority", || {
            assert_fails(&server.execute(&get), &[]);
            server.log()
        });
    }
    for at in 1..3 {
        site.restart_and_put(at);
    }
}
