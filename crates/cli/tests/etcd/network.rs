//! Listen URLs and advertised URLs: IPv6, several per member, Unix sockets, and mixed schemes.

use std::path::Path;

use serde_json::Value;

use crate::launch::{Launch, Process, folder, free_ports, get, kvraft};

/// Starts one member for each name. `flags` and `peer_urls` receive the member's index.
fn start_cluster(
    folder: &Path,
    count: u16,
    peer_urls: impl Fn(u16) -> Vec<String>,
    flags: impl Fn(u16) -> String,
) -> Vec<Process> {
    let entries = |n| peer_urls(n).into_iter().map(move |url| format!("m{n}={url}"));
    let members = (0..count).flat_map(entries).collect::<Vec<_>>().join(",");
    let start = |n| {
        let own = peer_urls(n).join(",");
        let flags = flags(n);
        let line = format!(
            "etcd --name m{n} --initial-cluster {members} --initial-advertise-peer-urls {own} \
             {flags}"
        );
        Launch::new(&line, &[]).start(folder, &format!("m{n}"))
    };
    (0..count).map(start).collect()
}

fn assert_replicates(server: &Process, from: &str, to: &str) {
    server.wait_for(|| kvraft(&["put", "k", from, "--endpoints", from]));
    let value = server.wait_for(|| kvraft(&["get", "k", "--print-value-only", "--endpoints", to]));
    assert_eq!(value.trim_end(), from);
}

/// Waits until the member list has this member with exactly these URLs.
fn wait_for_urls(server: &Process, endpoint: &str, name: &str, field: &str, expected: &[String]) {
    server.wait_for(|| {
        let text = kvraft(&["member", "list", "-w", "json", "--endpoints", endpoint])?;
        let list: Value = serde_json::from_str(&text).unwrap();
        let is_listed = |it: &Value| it["name"] == name && it[field] == Value::from(expected);
        if list["members"].as_array().unwrap().iter().any(is_listed) { Ok(()) } else { Err(text) }
    });
}

#[test]
fn ipv6_only_cluster_replicates_and_accepts_a_new_member() {
    let folder = folder("ipv6");
    let port = free_ports(6).unwrap();
    let client = |n| format!("http://[::1]:{}", port + 2 * n);
    let peer = |n| format!("http://[::1]:{}", port + 2 * n + 1);
    let listen = |n| format!("--listen-client-urls {} --listen-peer-urls {}", client(n), peer(n));
    let servers = start_cluster(&folder, 2, |n| vec![peer(n)], listen);
    assert_replicates(&servers[0], &client(0), &client(1));
    let members = format!("m0={},m1={},m2={}", peer(0), peer(1), peer(2));
    let line = format!(
        "etcd --name m2 --initial-cluster-state existing --initial-cluster {members} {}",
        listen(2)
    );
    let joined = Launch::new(&line, &[]).start(&folder, "m2");
    assert_replicates(&joined, &client(1), &client(2));
    wait_for_urls(&joined, &client(0), "m2", "clientURLs", &[client(2)]);
}

/// Each member's first advertised peer URL is unreachable, and its first peer listen URL is not
/// advertised. Replication therefore works only if the second URLs are used.
#[test]
fn all_peer_urls_are_served_and_all_urls_are_advertised() {
    let folder = folder("several");
    let port = free_ports(10).unwrap();
    let url = |n, offset| format!("http://127.0.0.1:{}", port + 5 * n + offset);
    let clients = |n| vec![url(n, 0), url(n, 1)];
    let peers = |n| vec![url(n, 2), url(n, 3)];
    let servers = start_cluster(&folder, 2, peers, |n| {
        let clients = clients(n).join(",");
        let listen = [url(n, 4), url(n, 3)].join(",");
        format!(
            "--listen-client-urls {clients} --advertise-client-urls {clients} \
             --listen-peer-urls {listen}"
        )
    });
    assert_replicates(&servers[0], &url(0, 1), &url(1, 0));
    wait_for_urls(&servers[0], &url(0, 0), "m1", "clientURLs", &clients(1));
    wait_for_urls(&servers[0], &url(0, 0), "m1", "peerURLs", &peers(1));
}

#[test]
fn cluster_on_unix_sockets_replicates_and_restarts_after_a_kill() {
    // The path of a socket has at most 107 bytes, which the test's own folder may exceed.
    let sockets = tempfile::tempdir().unwrap();
    let folder = folder("unix");
    let client = |n| format!("unix://{}/client{n}", sockets.path().display());
    let peer = |n| format!("unixs://peer:{n}");
    let flags = |n| {
        format!("--listen-client-urls {} --listen-peer-urls {} --peer-auto-tls", client(n), peer(n))
    };
    for (from, to) in [(0, 1), (1, 0)] {
        let servers = start_cluster(&folder, 2, |n| vec![peer(n)], flags);
        assert_replicates(&servers[0], &client(from), &client(to));
        wait_for_urls(&servers[0], &client(0), "m1", "clientURLs", &[client(1)]);
        wait_for_urls(&servers[0], &client(0), "m1", "peerURLs", &[peer(1)]);
    }
}

#[test]
fn address_with_both_schemes_serves_plain_text_and_tls() {
    let sockets = tempfile::tempdir().unwrap();
    let socket = format!("unixs://{}/etcd.sock", sockets.path().display());
    let port = free_ports(2).unwrap();
    let address = format!("127.0.0.1:{port}");
    let line = format!(
        "etcd --auto-tls --listen-client-urls http://{address},https://{address},{socket} \
         --listen-peer-urls http://127.0.0.1:{}",
        port + 1
    );
    let server = Launch::new(&line, &[]).start(&folder("schemes"), "server");
    server.wait_for(|| get(&address, "/health"));
    server.wait_for(|| kvraft(&["put", "k", "v", "--endpoints", &address]));
    for endpoint in [&format!("https://{address}"), &socket] {
        let get = ["get", "k", "--insecure-skip-tls-verify", "--endpoints", endpoint];
        assert_eq!(server.wait_for(|| kvraft(&get)), "k\nv\n");
    }
    // A socket that is listed only with TLS must not fall back to plain text.
    let plain = socket.replace("unixs:", "unix:");
    kvraft(&["get", "k", "--command-timeout", "200ms", "--endpoints", &plain]).unwrap_err();
}

#[test]
fn auto_tls_keeps_a_certificate_that_clients_can_trust() {
    let folder = folder("auto-tls");
    let port = free_ports(2).unwrap();
    let endpoint = format!("https://127.0.0.1:{port}");
    let line = format!(
        "etcd --auto-tls --data-dir data --listen-client-urls {endpoint} \
         --listen-peer-urls http://127.0.0.1:{}",
        port + 1
    );
    let start = || Launch::new(&line, &[]).start(&folder, "server");
    let put = |trust: &str| kvraft(&["put", "k", "v", trust, "--endpoints", &endpoint]);
    let stored = folder.join("data/fixtures/client");
    let trusted = folder.join("trusted.pem");

    let first = start();
    first.wait_for(|| put("--insecure-skip-tls-verify"));
    std::fs::copy(stored.join("cert.pem"), &trusted).unwrap();
    drop(first);
    start().wait_for(|| put(&format!("--cacert={}", trusted.display())));

    std::fs::write(stored.join("key.pem"), "damaged").unwrap();
    start().wait_for(|| put("--insecure-skip-tls-verify"));
}
