//! `ServerOptions` reach a server on every path that starts one, as its keep-alive pings show.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::Command,
    time::Duration,
};

use kvraft_bootstrap::Bootstrap;
use kvraft_launcher::Guard;
use kvraft_server::{ConfigFile, ServerConfig};
use kvraft_wait::retry;

use crate::nodes::{
    KVRAFT, Node, TEST_TIME_MAX, first_members, folder, found, nodes, run, signal, spawn, success,
    text,
};

const FAST_PINGS: [&str; 4] =
    ["--set", "grpc-keepalive-interval=1s", "--set", "grpc-keepalive-timeout=2s"];

/// Shorter than the default interval and timeout, so that a server with either default fails.
const READ_TIME_MAX: Duration = Duration::from_secs(55);

const PING: u8 = 6;
const ACK: u8 = 1;

/// An HTTP/2 connection that answers pings only on request.
struct Connection(TcpStream);

impl Connection {
    fn open(address: &str) -> Self {
        let connect = || TcpStream::connect(address).map_err(|error| error.to_string());
        let mut stream = retry(TEST_TIME_MAX, connect).unwrap();
        stream.set_read_timeout(Some(READ_TIME_MAX)).unwrap();
        // The preface, and an empty SETTINGS frame.
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
        Self(stream)
    }

    /// Returns the flags and the payload of the next PING frame, or `None` once it is closed.
    fn next_ping(&mut self) -> Option<(u8, Vec<u8>)> {
        loop {
            let mut head = [0; 9];
            if self.0.read(&mut head[..1]).expect("a ping or the end is due") == 0 {
                return None;
            }
            self.0.read_exact(&mut head[1..]).unwrap();
            let [_, high, low, kind, flags, ..] = head;
            let mut payload = vec![0; u16::from_be_bytes([high, low]).into()];
            self.0.read_exact(&mut payload).unwrap();
            if kind == PING {
                return Some((flags, payload));
            }
        }
    }

    fn send_ping(&mut self, flags: u8, payload: &[u8]) {
        self.0.write_all(&[&[0, 0, 8, PING, flags, 0, 0, 0, 0], payload].concat()).unwrap();
    }

    /// Counts the server's pings so far, which precede its answer to a ping of our own.
    fn ping_count(&mut self) -> usize {
        self.send_ping(0, b"are you?");
        let next = || Some(self.next_ping().expect("the connection is open").0);
        std::iter::from_fn(next).take_while(|flags| *flags != ACK).count()
    }
}

#[track_caller]
fn assert_drops_silent_client(address: &str) {
    let mut connection = Connection::open(address);
    assert_eq!(connection.next_ping().map(|(flags, _)| flags), Some(0));
    assert_eq!(connection.next_ping(), None);
}

fn start(arguments: &[&str], log: &Path) -> Guard {
    spawn(Command::new(KVRAFT).args(arguments), log)
}

#[test]
fn pings_follow_the_interval_and_the_timeout_and_zero_disables_them() {
    let mut nodes = nodes("options-pings", 4);
    let timings = [("1s", "1s"), ("1s", "1h"), ("0", "1s"), ("1s", "0")];
    for (node, (interval, timeout)) in nodes.iter_mut().zip(timings) {
        let interval = format!("grpc-keepalive-interval={interval}");
        node.start(&["--set", &interval, "--set", &format!("grpc-keepalive-timeout={timeout}")]);
    }
    let open = |at: usize| Connection::open(&nodes[at].client);
    let mut silent = open(1);
    let mut answering = open(1);
    let disabled = [open(2), open(3)];

    assert_drops_silent_client(&nodes[0].client);
    for _ in 0..3 {
        let (_, payload) = answering.next_ping().unwrap();
        answering.send_ping(ACK, &payload);
    }
    assert_eq!(silent.ping_count(), 1, "the server still waits for the first answer");
    assert_eq!(disabled.map(|mut connection| connection.ping_count()), [0, 0]);
}

#[test]
fn printed_configuration_keeps_options() {
    let node = &nodes("options-file", 1)[0];
    let addresses = ["--listen-client", &node.client, "--listen-peer", &node.peer];
    let print = ["server", "--print-config", "--data-dir", text(&node.data)];
    let path = node.data.with_extension("toml");
    fs::write(&path, success(&run(&[&print[..], &addresses, &FAST_PINGS].concat()))).unwrap();
    success(&run(&["server", "--config", text(&path), "--check-config"]));
    let _server = start(&["server", "--config", text(&path)], &path.with_extension("log"));
    assert_drops_silent_client(&node.client);
}

#[test]
fn etcd_flags_variables_and_file_set_options() {
    let nodes = nodes("options-etcd", 2);
    let keys = |node: &Node| {
        [
            ("data-dir", text(&node.data).to_owned()),
            ("listen-client-urls", format!("http://{}", node.client)),
            ("listen-peer-urls", format!("http://{}", node.peer)),
        ]
    };
    let mut command = Command::new(KVRAFT);
    command.arg("etcd").args(keys(&nodes[0]).map(|(key, value)| format!("--{key}={value}")));
    command.arg("--grpc-keepalive-interval=1s").env("ETCD_GRPC_KEEPALIVE_TIMEOUT", "0.5s");
    let _with_flags = spawn(&mut command, &nodes[0].data.with_extension("log"));

    let path = nodes[1].data.with_extension("yml");
    let yaml = keys(&nodes[1]).map(|(key, value)| format!("{key}: {value}\n")).concat();
    let pings = "grpc-keepalive-interval: 1000000000\ngrpc-keepalive-timeout: 500000000\n";
    fs::write(&path, yaml + pings).unwrap();
    let _with_file = start(&["etcd", "--config-file", text(&path)], &path.with_extension("log"));

    nodes.iter().for_each(|node| assert_drops_silent_client(&node.client));
}

#[test]
fn options_reach_servers_that_use_a_coordinator_or_join() {
    let mut nodes = nodes("options-join", 3);
    let [coordinator, first, second] = &mut nodes[..] else { unreachable!() };
    let listen = ["--listen-servers", &coordinator.peer, "--listen-clients", &coordinator.client];
    let arguments = [&["coord", "--servers", "1"][..], &listen].concat();
    let _coordinator = start(&arguments, &coordinator.data.with_extension("log"));
    first.start(&[&["--coord", &coordinator.peer][..], &FAST_PINGS].concat());
    first.put("key", "1");
    second.start(&[&["--join", &first.client][..], &FAST_PINGS].concat());
    second.put("key", "2");
    [first, second].iter().for_each(|node| assert_drops_silent_client(&node.client));
}

#[test]
fn options_survive_the_restart_of_auto_rejoin() {
    let mut nodes = nodes("options-rejoin", 3);
    let flags = [&["--auto-rejoin"][..], &FAST_PINGS].concat();
    found(&mut nodes, &flags);
    nodes.iter().for_each(|node| node.put("key", "1"));
    let members = first_members(&nodes);
    let founding = ["--initial-cluster-token", "t", "--initial-cluster", &members];
    let node = &mut nodes[2];
    // The first swap leaves an empty directory. The second returns that of the replaced member, on
    // which the server starts, and then restarts within its process.
    for (from, to, start_count) in [("none", "old", 1), ("old", "new", 2)] {
        node.kill();
        fs::create_dir_all(node.data.with_extension(from)).unwrap();
        fs::rename(&node.data, node.data.with_extension(to)).unwrap();
        fs::rename(node.data.with_extension(from), &node.data).unwrap();
        node.start(&[&founding[..], &flags].concat());
        node.wait_for_text("rejoining the cluster as a new member", || node.log());
        node.put("key", to);
        assert_drops_silent_client(&node.client);
        assert_eq!(node.log().matches(" serving ").count(), start_count, "{}", node.log());
    }
}

#[test]
fn local_cluster_passes_options_to_its_servers() {
    let folder = folder("options-cluster");
    let port = kvraft_ports::free_ports(2).unwrap();
    let data = folder.join("data");
    let base_port = port.to_string();
    let arguments = ["cluster", "-n", "1", "--base-port", &base_port, "--data-dir", text(&data)];
    let mut cluster = start(&[&arguments[..], &FAST_PINGS].concat(), &folder.join("log"));
    let address = format!("127.0.0.1:{port}");
    let is_serving = || run(&["put", "k", "v", "--endpoints", &address]).status.success();
    retry(TEST_TIME_MAX, || is_serving().then_some(()).ok_or_else(|| address.clone())).unwrap();
    assert_drops_silent_client(&address);
    signal(&cluster.child, "INT");
    cluster.child.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn embedding_program_sets_options() {
    let node = &nodes("options-embedded", 1)[0];
    let client = node.client.parse().unwrap();
    let peer = node.peer.parse().unwrap();
    let config = ServerConfig::alone(node.data.clone(), client, peer);
    let settings = format!("grpc-keepalive-interval = '1s'\n{}", config.to_toml());
    let mut bootstrap = Bootstrap::new(ConfigFile::parse(&settings).unwrap()).unwrap();
    bootstrap.options.set("grpc-keepalive-timeout", "1s").unwrap();
    let running = bootstrap.start().await.unwrap();
    assert_drops_silent_client(&node.client);
    running.run_until(async {}).await.unwrap();
}

#[test]
fn embedding_program_restores_a_backup() {
    let mut nodes = nodes("options-restore", 2);
    nodes[0].start(&[]);
    nodes[0].put("color", "old");
    let backup = nodes[0].data.with_file_name("old.db");
    success(&nodes[0].execute(&["backup", text(&backup)]));

    let data = &nodes[1].data;
    let client = &nodes[1].client;
    let peer = &nodes[1].peer;
    let settings = format!(
        "name = 'a'\ncluster-token = 't'\ndata-dir = {data:?}\nrestore-from = {backup:?}\n\
         listen-client = '{client}'\nlisten-peer = '{peer}'\n\
         members = [{{ name = 'a', peer = '{peer}' }}]"
    );
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut bootstrap = Bootstrap::new(ConfigFile::parse(&settings).unwrap()).unwrap();
        bootstrap.restore(kvraft_migrate::restore_from::read_backup).await.unwrap();
        let running = bootstrap.start().await.unwrap();
        let restored = nodes[1].connect().get("color").await.unwrap();
        assert_eq!(restored.unwrap().value, "old");
        running.run_until(async {}).await.unwrap();
    });
}
