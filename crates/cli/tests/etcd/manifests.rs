//! A static pod of kubeadm, and the systemd unit of Debian's etcd.

use std::path::Path;

use kvraft_harness::Authority;

use crate::{
    launch::{Launch, folder, free_ports, get, kvraft},
    systemd::Systemd,
};

/// The command that kubeadm 1.36 generates for the first control plane server.
const KUBEADM: &str = "etcd
    --advertise-client-urls=https://10.0.0.1:2379
    --cert-file=/etc/kubernetes/pki/etcd/server.crt
    --client-cert-auth=true
    --data-dir=/var/lib/etcd
    --feature-gates=InitialCorruptCheck=true
    --initial-advertise-peer-urls=https://10.0.0.1:2380
    --initial-cluster=node=https://10.0.0.1:2380
    --key-file=/etc/kubernetes/pki/etcd/server.key
    --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379
    --listen-metrics-urls=http://127.0.0.1:2381
    --listen-peer-urls=https://10.0.0.1:2380
    --name=node
    --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
    --peer-client-cert-auth=true
    --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
    --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    --snapshot-count=10000
    --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    --watch-progress-notify-interval=5s";

/// Creates a CA and issues certificates for `names`.
pub(crate) fn certify(folder: &Path, names: &[&str]) {
    let authority = Authority::create(folder, "etcd-ca").unwrap();
    for name in names {
        authority.issue(name).unwrap();
    }
}

/// `kubeadm join` adds a learner, starts it with the new list of members, and promotes it.
#[test]
fn the_static_pods_of_kubeadm_make_a_cluster() {
    let folder = folder("kubeadm");
    let certificates = folder.join("pki");
    certify(&certificates, &["server", "peer", "client"]);
    let port = free_ports(8).unwrap();
    let address = |offset| format!("127.0.0.1:{}", port + offset);
    let places = |name: &str, local: u16| {
        [
            ("/etc/kubernetes/pki/etcd", certificates.to_str().unwrap().to_owned()),
            ("/var/lib/etcd", folder.join(name).to_str().unwrap().to_owned()),
            ("127.0.0.1:2379", address(local)),
            ("127.0.0.1:2381", address(local + 1)),
            ("10.0.0.1:2379", address(4)),
            ("10.0.0.1:2380", address(5)),
            ("10.0.0.2:2379", address(6)),
            ("10.0.0.2:2380", address(7)),
        ]
        .map(|(there, here)| (there.to_owned(), here))
    };
    let server = Launch::new(KUBEADM, &[]).at(&places("node", 0)).start(&folder, "node");
    for probe in ["/livez", "/readyz"] {
        server.wait_for(|| get(&address(1), probe));
    }
    let file = |name: &str| certificates.join(name).to_str().unwrap().to_owned();
    let ca = file("ca.crt");
    let certificate = file("client.crt");
    let key = file("client.key");
    let execute = |command: &[&str], client: &str| {
        let tls = ["--cacert", &ca, "--cert", &certificate, "--key", &key];
        kvraft(&[command, &["--endpoints", &format!("https://{client}")], &tls].concat())
    };
    for client in [address(0), address(4)] {
        server.wait_for(|| execute(&["put", "k", "v"], &client));
        let url = format!("https://{client}");
        let anyone = ["put", "k", "v", "--endpoints", &url, "--cacert", &ca];
        kvraft(&[&anyone[..], &["--command-timeout", "2s"]].concat()).unwrap_err();
    }

    let add = ["member", "add", "other", "--learner", "--peer", &address(7)];
    server.wait_for(|| execute(&add, &address(0)));
    let pod = KUBEADM.replace("10.0.0.1", "10.0.0.2").replace("--name=node", "--name=other");
    let old = "node=https://10.0.0.2:2380";
    let new = "node=https://10.0.0.1:2380,other=https://";
    let pod = pod.replace(old, &format!("{new}10.0.0.2:2380 --initial-cluster-state=existing"));
    let other = Launch::new(&pod, &[]).at(&places("other", 2)).start(&folder, "other");
    other.wait_for(|| execute(&["member", "promote", "other"], &address(0)));
    assert_eq!(other.wait_for(|| execute(&["get", "k", "--print-value-only"], &address(6))), "v\n");
}

/// Starts the server as Debian's systemd unit does: it is configured only by environment variables,
/// and must send systemd's readiness notification.
#[test]
fn the_systemd_unit_of_debian_starts() {
    let folder = folder("debian");
    let port = free_ports(2).unwrap();
    let [client, peer] = [port, port + 1].map(|port| format!("http://127.0.0.1:{port}"));
    let systemd = Systemd::listen_in(&folder);
    let variables = [
        ("DAEMON_ARGS", ""),
        ("ETCD_NAME", "myhost"),
        ("ETCD_DATA_DIR", "default"),
        ("ETCD_LISTEN_CLIENT_URLS", &client),
        ("ETCD_ADVERTISE_CLIENT_URLS", &client),
        ("ETCD_LISTEN_PEER_URLS", &peer),
        systemd.variable(),
    ];
    let server = Launch::new("/usr/bin/etcd", &variables).start(&folder, "server");
    assert_eq!(systemd.next_state(), "READY=1\n");
    server.wait_for(|| kvraft(&["put", "k", "v", "--endpoints", &client]));
}
