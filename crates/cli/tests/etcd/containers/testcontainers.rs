//! The commands, data directories and wait conditions of the etcd modules for Testcontainers.

use super::{assert_is_a_cluster, run, variables_of_image};
use crate::launch::{Launch, get, kvraft, read};

/// A container of the image, with the flags that all modules pass, followed by `flags`.
fn container(name: &str, flags: &str) -> (String, Launch) {
    let line = format!(
        "etcd --name {name} --listen-client-urls http://0.0.0.0:2379 \
         --advertise-client-urls http://0.0.0.0:2379 {flags}"
    );
    let launch = Launch { variables: variables_of_image(), ..Launch::new(&line, &[]) };
    (name.to_owned(), launch)
}

#[test]
fn node_module_finds_its_log_line_once_the_server_is_ready() {
    let flags = "--initial-advertise-peer-urls http://0.0.0.0:2380 \
                 --listen-peer-urls http://0.0.0.0:2380";
    let servers = run("testcontainers-node", vec![container("etcd-test", flags)]);
    let (server, client) = &servers[0];
    server.wait_for_log(r#""status":"SERVING""#);
    kvraft(&["put", "k", "v", "--endpoints", client]).unwrap();
}

#[test]
fn go_module_can_write_to_its_data_directory() {
    // The image's user cannot create a folder in `/`.
    let image = read("packaging/Dockerfile");
    let owned = image.lines().find(|line| line.contains("--directory --owner kvraft")).unwrap();
    assert!(owned.contains(" /data.etcd"), "{owned}");
    let single = container("default", "--data-dir=/data.etcd");
    assert_is_a_cluster(&run("testcontainers-go", vec![single]));
}

#[test]
fn java_module_finds_its_cluster_healthy() {
    let member = |name| {
        let flags = format!(
            "--initial-advertise-peer-urls http://{name}:2380 \
             --listen-peer-urls http://0.0.0.0:2380 \
             --initial-cluster a=http://a:2380,b=http://b:2380,c=http://c:2380 \
             --initial-cluster-state new --initial-cluster-token test"
        );
        container(name, &flags)
    };
    let servers = run("testcontainers-java", ["a", "b", "c"].map(member).into());
    for (server, client) in &servers {
        server.wait_for(|| get(client, "/health"));
    }
    assert_is_a_cluster(&servers);
}
