//! Follows the guides for a cluster from `kvraft init`, with its machines as folders and loopback
//! ports. Shell functions replace `scp`, `sudo` and systemd.

use std::{collections::BTreeSet, fs};

use crate::{
    nodes::folder,
    shell::{code_blocks, repository_path, run_script, substitute},
};

/// A machine's folder has its address as its name, and is both its home and its root directory.
const SYSTEM: &str = r#"
site=$PWD
mkdir admin 10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.4
scp() { cp -r "$2" "$site/${3%:}"; }
sudo() {
    if [ "$1" = kvraft ]; then "$@" --root "$PWD" --owner "$(id -un)"; else "$@"; fi
}
systemctl() {
    if [ "$1" = restart ]; then stop "$2"; else shift; fi
    if [ "$2" = kvraft ]; then
        kvraft server --config etc/kvraft/server.toml --data-dir var/lib/kvraft/data >>"$2.log" 2>&1 &
    else
        sed -n -e 's| /var/lib| var/lib|; s|=/etc|=etc|; s|/usr/bin/||; s|0.0.0.0:2382|127.0.0.1:0|' \
            -e 's|^Environment=||p; s|^EnvironmentFile=etc|. ./etc|p; s|^ExecStart=\(.*\)|set -- \1|p' \
            "etc/systemd/system/$2.service" >unit.sh
        env -i PATH="$PATH" PROGRAM="$PROGRAM" sh -ac '. ./unit.sh; exec "$@"' >>"$2.log" 2>&1 &
    fi
    echo $! >"$2.pid"
}
stop() {
    kill "$(cat "$1.pid")"
    wait "$(cat "$1.pid")"
}
wait_for() {
    until "$@" >/dev/null 2>&1; do sleep 0.2; done
}
as_web() { kvraft "$@" --cacert web/ca.crt --cert web/web.crt --key web/web.key; }
# Writes through each server as the application, and waits until the backup has saved that.
check() {
    cd "$site/admin"
    for endpoint in $(echo "$KVRAFT_ENDPOINTS" | tr , ' '); do
        wait_for as_web put "web/$1" saved --endpoints "$endpoint"
    done
    wait_for is_saved "web/$1"
}
is_saved() { kvraft usage web/ --rows 100 --from var/lib/kvraft-backup/prod | grep "$1"; }
"#;

/// Builds a script from the guides' blocks, and counts their commands.
struct Script {
    text: String,
    command_count: usize,
    /// The servers' names and addresses, as in the guides.
    servers: [(&'static str, &'static str); 3],
}

impl Script {
    /// Appends the only block of the guide that contains `words`, with replacements.
    fn follow(&mut self, machine: &str, guide: &str, words: &str, changes: &[(&str, &str)]) {
        let mut blocks = code_blocks(&format!("docs/guides/{guide}.md"), "sh");
        blocks.retain(|block| block.contains(words));
        let [block] = blocks.try_into().unwrap();
        self.command_count += block.lines().count();
        self.add(machine, &substitute(&block, changes));
    }

    fn follow_on_servers(&mut self, guide: &str, words: &str) {
        for (name, host) in self.servers {
            self.follow(host, guide, words, &[("install a", &format!("install {name}"))]);
        }
    }

    /// Appends commands that are not part of a procedure.
    fn add(&mut self, machine: &str, commands: &str) {
        self.text += &format!("cd \"$site/{machine}\"\n{commands}\n");
    }

    fn take_command_count(&mut self) -> usize {
        std::mem::take(&mut self.command_count)
    }

    /// Steps 2 to 4 of a renewal.
    fn distribute(&mut self, round: &str) {
        let (name, host) = self.servers[2];
        let last = format!("prod/{name} {host}");
        self.follow("admin", "security", "scp -r", &[("prod/c 10.0.0.3", &last)]);
        self.follow_on_servers("security", "init install a");
        // A server reloads its files at most once a second, and must be tested with the new ones.
        self.add("admin", "cp -r prod/clients/web .\nsleep 1");
        self.command_count += 1;
        self.add("admin", &format!("check {round}"));
    }
}

/// Gives the servers of the guides free ports on the loopback address.
fn on_loopback(mut script: String) -> String {
    for host in 1..=4 {
        let address = format!("=127.0.0.1:{}", kvraft_ports::free_ports(3).unwrap());
        script = substitute(&script, &[(&format!("=10.0.0.{host}"), &address)]);
    }
    script
}

#[test]
fn guides_set_up_a_cluster_and_replace_a_machine_and_the_ca() {
    let servers = [("a", "10.0.0.1"), ("b", "10.0.0.2"), ("c", "10.0.0.3")];
    let mut script = Script { text: SYSTEM.to_owned(), command_count: 0, servers };
    script.follow("admin", "production", "kvraft init prod", &[]);
    script.follow("admin", "production", "scp -r", &[]);
    script.follow_on_servers("production", "--new-cluster");
    script.follow(
        "admin",
        "production",
        "init env",
        &[("kvraft status", "wait_for kvraft status")],
    );
    script.follow("admin", "production", "init client", &[]);
    script.follow("admin", "production", "kvraft-backup", &[]);
    assert!(script.take_command_count() <= 15);
    script.add("admin", "cp -r prod/clients/web .\ncheck set-up\nas_web put other 1 2>&1 || true");

    script.add("10.0.0.3", "stop kvraft");
    script.follow("admin", "operations", "init add", &[]);
    script.follow("10.0.0.4", "operations", "init install d", &[]);
    script.follow("admin", "operations", "init install prod/admin", &[]);
    assert!(script.take_command_count() <= 6);
    script.servers[2] = ("d", "10.0.0.4");
    script.add("admin", "eval \"$(kvraft init env prod)\"\ncheck replaced");
    script.add("admin", "wait_for sh -c '! kvraft member list -w json | grep isLearner'");

    script.follow("admin", "security", "init renew prod\n", &[]);
    script.distribute("renewed");
    assert!(script.take_command_count() <= 9);

    script.add("admin", "cp -r web old");
    script.follow("admin", "security", "--new-ca", &[]);
    // The administrator has new certificates, while all servers trust only the old CA.
    script.add("admin", "kvraft put key value");
    script.distribute("new-ca");
    script.follow("admin", "security", "--drop-old-ca", &[]);
    script.distribute("dropped");
    for (name, host) in script.servers {
        script.follow(host, "security", "systemctl restart", &[]);
        script.add("admin", &format!("check restarted-{name}"));
    }
    script.add(
        "admin",
        "\"$PROGRAM\" get web/set-up --cert old/web.crt --key old/web.key 2>&1 || true",
    );

    let output = run_script(&folder("production"), &on_loopback(script.text));
    for expected in ["permission denied", "does not trust the CA of our certificate"] {
        assert!(output.contains(expected), "{expected:?} is not in:\n{output}");
    }
}

/// `reference.rs` checks that the metric reference matches a server, and `cargo xtask packages`
/// evaluates the rules.
#[test]
fn alerts_use_existing_metrics() {
    let reference = fs::read_to_string(repository_path("docs/reference/metrics.md")).unwrap();
    let rules = fs::read_to_string(repository_path("packaging/alerts.yml")).unwrap();
    let rules: serde_json::Value = serde_saphyr::from_str(&rules).unwrap();
    let rules = rules["groups"][0]["rules"].as_array().unwrap();
    let words = rules.iter().flat_map(|rule| {
        rule["expr"].as_str().unwrap().split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
    });
    let is_metric = |word: &&str| word.starts_with("etcd_") || word.starts_with("kvraft_");
    let metrics: BTreeSet<_> = words.filter(is_metric).collect();
    assert!(metrics.len() >= rules.len(), "{metrics:?}");
    let is_listed = |text: &str, name: &str| {
        text.contains(&format!("`{name}`")) || text.contains(&format!("`{name}{{"))
    };
    let (_, histograms) = reference.split_once("### Type histogram").unwrap();
    let (histograms, _) = histograms.split_once("\n#").unwrap();
    for metric in metrics {
        let exists = match metric.strip_suffix("_bucket") {
            Some(name) => {
                is_listed(histograms, name) || reference.contains(&format!("`{name}` | histogram"))
            }
            None => is_listed(&reference, metric),
        };
        assert!(exists, "an alert uses the unknown metric {metric}");
    }
}
