//! Follows the guide to a production cluster, with its machines as folders and loopback ports.
//!
//! `sudo` and systemd are replaced by shell functions. The certificates come from a library, so
//! that the test needs no `openssl`; `secure.rs` runs the commands that the guide links to.

use std::{collections::BTreeSet, fs, path::Path};

use kvraft_harness::Authority;

use crate::{
    nodes::folder,
    shell::{code_blocks, repository_path, run_script, substitute},
};

const GUIDE: &str = "docs/guides/production.md";

/// `systemctl` starts the `ExecStart` command of a unit; `read` joins its continuation lines.
const SYSTEM: &str = r#"
sudo() {
    if [ "$1" = -u ]; then shift 2; fi
    "$@"
}
systemctl() {
    [ "$1 $2" = "enable --now" ]
    while read line; do
        case $line in ExecStart=*) sh -c "exec ${line#*=}" >"$machine/$3.log" 2>&1 & ;; esac
    done <"$machine/etc/systemd/system/$3.service"
}
wait_for() {
    until "$@" >/dev/null 2>&1; do sleep 0.2; done
}
"#;

fn write_certificates(directory: &Path) {
    let authority = Authority::create(directory, "authority").unwrap();
    for name in ["a", "b", "c", "root", "web"] {
        authority.issue(name).unwrap();
    }
}

/// Creates what the Debian package installs in the folder `machine`, and returns `script` with
/// that folder as its root directory.
fn on_machine(root: &Path, machine: &str, script: &str) -> String {
    let relocate = |script: &str| {
        let moved = |script: String, path| script.replace(path, &format!("{machine}{path}"));
        ["/etc/", "/var/lib/"].into_iter().fold(script.replace("/usr/bin/kvraft", "kvraft"), moved)
    };
    let folder = root.join(machine);
    for path in ["etc/kvraft", "etc/systemd/system", "var/lib/kvraft-backup"] {
        fs::create_dir_all(folder.join(path)).unwrap();
    }
    let unit = fs::read_to_string(repository_path("packaging/kvraft.service")).unwrap();
    fs::write(folder.join("etc/systemd/system/kvraft.service"), relocate(&unit)).unwrap();
    let script = substitute(script, &[("install -o kvraft", "install")]);
    format!("machine={machine}\n{}", relocate(&script))
}

/// Gives each of the three ports of the three servers a free port on the loopback address.
fn on_loopback(mut script: String) -> String {
    for host in 1..=3 {
        for port in 2379..=2381 {
            let address = kvraft_ports::free_address().to_string();
            script = substitute(&script, &[(&format!("10.0.0.{host}:{port}"), &address)]);
        }
    }
    assert!(!script.contains("10.0.0."), "an address of the guide remains in:\n{script}");
    substitute(&script, &[("0.0.0.0:2382", &kvraft_ports::free_address().to_string())])
}

#[test]
fn guide_sets_up_a_secure_cluster_with_a_backup() {
    let root = folder("production");
    write_certificates(&root);
    let blocks: [String; 9] = code_blocks(GUIDE, "sh").try_into().unwrap();
    let [name, configure, start, connect, status, users, put, backup, restore] = blocks;
    let mut script = SYSTEM.to_owned();
    for (own, host) in [("a", "10.0.0.1"), ("b", "10.0.0.2"), ("c", "10.0.0.3")] {
        let name = substitute(&name, &[("=a ", &format!("={own} ")), ("10.0.0.1", "127.0.0.1")]);
        let configure = substitute(&configure, &[("$host", host)]);
        script += &on_machine(&root, own, &format!("{name}{configure}{start}"));
    }
    let admin = format!(
        "{connect}wait_for kvraft get any\nwait_for {status}{status}{users}{put}\
         kvraft put other 1 --cert web.crt --key web.key 2>&1 || true\n\
         {backup}wait_for grep 'saved from' $machine/kvraft-backup.log\n\
         wait_for grep 'saved up to' $machine/kvraft-backup.log\n{restore}"
    );
    script += &on_machine(&root, "admin", &admin);
    let output = run_script(&root, &on_loopback(script));
    assert_eq!(output.matches("the configuration is valid").count(), 3, "{output}");
    for expected in ["\nOK\n", "permission denied", "records: 1,", "authentication is on"] {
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
