//! Tests that a password in an address is never printed.

use std::process::{Command, Stdio};

use crate::nodes::{KVRAFT, cluster, combined, folder, run, success};

#[test]
fn password_in_an_address_is_not_repeated() {
    let root = folder("credentials");
    let port = kvraft_ports::free_ports(1).unwrap();
    let url = format!("http://root:hunter2@127.0.0.1:{port}");
    for line in [
        "get k --command-timeout 100ms",
        "get k --command-timeout 100ms --endpoints URLx",
        "get k --command-timeout 100ms --coord URL",
        "get k --coord URLx",
        "get k --coord root:hunter2@127.0.0.1",
        "get --help",
        "status",
        "bench put",
        "bench --help",
        "follow --from URL",
        "member add a --peer URLx",
        "server --listen-client URLx",
        "server --print-config --set coord=URL --set tracing-server=URL",
        "server --print-config --join URL --join-peers URL",
        "etcd --advertise-client-urls URLx",
        "URL",
    ] {
        let mut command = Command::new(KVRAFT);
        command.args(line.replace("URL", &url).split(' ')).env("KVRAFT_ENDPOINTS", &url);
        let printed = combined(&command.current_dir(&root).stdin(Stdio::null()).output().unwrap());
        assert!(!printed.contains("hunter2"), "{line}: {printed}");
        assert!(printed.contains("127.0.0.1"), "{line}: {printed}");
    }
}

#[test]
fn credentials_in_an_endpoint_are_ignored_as_by_etcdctl() {
    let node = cluster("credentials-ignored", 1).remove(0);
    let url = format!("http://root:hunter2@{}", node.client);
    let output = run(&["get", "first", "--endpoints", &url, "--command-timeout=4m"]);
    assert_eq!(success(&output), "first\n1\n");
}
