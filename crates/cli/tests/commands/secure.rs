//! Tests the coordinator, tracing server and load generator with TLS everywhere.

use std::{fs, path::Path, process::Command};

use kvraft_harness::Authority;
use kvraft_launcher::Guard;

use crate::nodes::{
    KVRAFT, assert_fails, assert_succeeds, first_members, found, nodes, run, spawn, success, text,
};

/// Starts an auxiliary process. The first argument names its log file.
fn start(arguments: &[&str], directory: &Path) -> Guard {
    let log = directory.join(arguments[0]).with_extension("log");
    spawn(Command::new(KVRAFT).args(arguments).current_dir(directory), &log)
}

/// The files of a CA, and of its certificate with the name `me`.
pub(crate) struct Files {
    ca: String,
    cert: String,
    key: String,
}

impl Files {
    pub(crate) fn write(directory: &Path) -> Self {
        let files = Authority::create(directory, "authority").unwrap().issue("me").unwrap();
        let [ca, cert, key] =
            [files.authority, files.certificate, files.key].map(|path| text(&path).to_owned());
        Self { ca, cert, key }
    }

    pub(crate) fn server_flags(&self) -> [&str; 6] {
        ["--cert-file", &self.cert, "--key-file", &self.key, "--trusted-ca-file", &self.ca]
    }

    pub(crate) fn client_flags(&self) -> [&str; 6] {
        ["--cacert", &self.ca, "--cert", &self.cert, "--key", &self.key]
    }
}

/// Over TLS, a server without a member list joins through the coordinator, and a client finds that
/// server through the coordinator. All of them send traces to the tracing server.
#[test]
fn coordinator_and_tracing_server_use_tls() {
    let mut nodes = nodes("secure-coord", 3);
    let directory = nodes[0].data.parent().unwrap().to_path_buf();
    let files = Files::write(&directory);
    let to_servers = nodes[1].client.clone();
    let to_clients = nodes[1].peer.clone();
    let tracing = format!("https://{}", nodes[2].client);

    let listen = ["tracing-server", "--listen", &nodes[2].client];
    let _tracing = start(&[&listen[..], &files.server_flags()].concat(), &directory);
    // The configuration file uses relative paths.
    let settings = "cert-file = \"me.crt\"\nkey-file = \"me.key\"\ntrusted-ca-file = \"ca.crt\"\n";
    let file = directory.join("coord.toml");
    fs::write(&file, format!("num-servers = 1\n{settings}")).unwrap();
    let listen = ["coord", "--listen-servers", &to_servers, "--listen-clients", &to_clients];
    let more = ["--config", text(&file), "--tracing-server", &tracing];
    let _coord = start(&[&listen[..], &more].concat(), &directory);
    let coord = format!("https://{to_servers}");
    let Files { ca, cert, key } = &files;
    let peers = ["--peer-cert-file", cert, "--peer-key-file", key, "--peer-trusted-ca-file", ca];
    let more = ["--coord", &coord, "--tracing-server", &tracing];
    nodes[0].start(&[&files.server_flags()[..], &peers, &more].concat());

    let server = &nodes[0];
    let url = format!("https://{to_clients}");
    let put = |coord| [&["put", "k", "v", "--coord", coord][..], &files.client_flags()].concat();
    server.wait(&put(&url), |printed| printed == "OK\n");
    assert_fails(&server.execute(&put(&to_clients)), &["coordinator"]);
    let trace = || fs::read_to_string(directory.join("trace_output.log")).unwrap_or_default();
    server.wait_for_text("\"server1\"", trace);
    server.wait_for_text("\"coord\"", trace);
}

/// The load generator works with servers that require certificates and a login.
#[test]
fn the_load_generator_logs_in_over_tls() {
    let mut nodes = nodes("secure-bench", 1);
    let files = Files::write(nodes[0].data.parent().unwrap());
    found(&mut nodes, &files.server_flags());
    let server = &nodes[0];
    let client = files.client_flags();
    server.wait(&[&["user", "add", "root:r"][..], &client].concat(), |_| true);
    server.wait(&[&["auth", "enable"][..], &client].concat(), |_| true);
    for operation in ["mixed", "watch", "lease"] {
        let few = ["--key-space", "10", "--leases", "10", "--duration", "200ms", "-w", "json"];
        let bench = [&["bench", operation][..], &few, &client].concat();
        let report = server.execute(&[&bench[..], &["--user", "root:r"]].concat());
        assert_succeeds(&report, &["\"errors\":{}"]);
        // Without `client-cert-auth`, a certificate does not authenticate a user.
        assert_fails(&server.execute(&bench), &["user name is empty"]);
    }
    let stranger = ["bench", "put", "--cert", &files.cert, "--key", &files.key];
    assert_fails(&server.execute(&stranger), &["unknown authority"]);
}

/// Certificates as an operator makes them with OpenSSL's defaults.
const OPENSSL_RECIPE: &str = r#"
openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -subj /CN=kvraft-ca -keyout ca.key -out ca.crt
issue() {
  printf '%s\n' "extendedKeyUsage=$2" ${3:+"subjectAltName=$3"} > $1.ext
  openssl req -newkey rsa:2048 -nodes -subj /CN=$1 -keyout $1.key |
    openssl x509 -req -CA ca.crt -CAkey ca.key -CAcreateserial -days 365 -extfile $1.ext -out $1.crt
}
for name in a b c; do issue $name serverAuth,clientAuth IP:127.0.0.1,DNS:$name.example.org; done
issue root clientAuth
"#;

#[test]
fn documented_settings_secure_a_cluster_with_an_outside_ca() {
    let blocks = crate::shell::code_blocks("docs/guides/security.md", "toml");
    let settings = blocks.iter().find(|block| block.contains("peer-cert-file")).unwrap();
    let mut nodes = nodes("secure-recipe", 3);
    let directory = nodes[0].data.parent().unwrap().to_path_buf();
    let mut recipe = Command::new("sh");
    success(&recipe.args(["-ec", OPENSSL_RECIPE]).current_dir(&directory).output().unwrap());

    let path = |name: &str| text(&directory.join(name)).to_owned();
    let ca = path("ca.crt");
    let members = first_members(&nodes);
    for (node, name) in nodes.iter_mut().zip(["a", "b", "c"]) {
        let config = path(&format!("{name}.toml"));
        let own = format!(
            "name = {:?}\ndata-dir = {:?}\nlisten-client = {:?}\nlisten-peer = {:?}\n",
            node.name,
            text(&node.data),
            node.client,
            node.peer
        );
        fs::write(&config, own + &settings.replace("\"a.", &format!("\"{name}."))).unwrap();
        let flags =
            ["--config", &config, "--initial-cluster-token", "prod", "--initial-cluster", &members];
        let checked = run(&[&["server", "--check-config"][..], &flags].concat());
        assert!(checked.status.success() && checked.stderr.is_empty(), "{checked:?}");
        node.start(&flags);
    }
    let cert = path("root.crt");
    let key = path("root.key");
    for node in &nodes {
        let put = ["put", "k", "v", "--cacert", &ca, "--cert", &cert, "--key", &key];
        node.wait(&put, |output| output == "OK\n");
    }
}
