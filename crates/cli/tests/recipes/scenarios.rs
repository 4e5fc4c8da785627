//! The scenarios of KVRaft (Go), with real processes: servers, a tracing server, clients.

use std::{
    fs,
    num::NonZeroUsize,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kvraft_client::{Builder, Client, Outcome, RetryPolicy};
use kvraft_wait::{apply, bounded_test, soon, until};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use crate::nodes::{self, KVRAFT, Node, TEST_TIME_MAX, first_members, nodes, spawn, success, text};

/// The servers of one cluster, by index. Server 1 has index 0.
struct Cluster {
    servers: Vec<Node>,
}

impl Cluster {
    fn new(folder: &str, count: usize) -> Self {
        let mut servers = nodes(&format!("scenarios-{folder}"), count);
        (1..).zip(&mut servers).for_each(|(id, server)| server.name = format!("{id}"));
        Self { servers }
    }

    fn all(folder: &str, count: usize) -> Self {
        let mut cluster = Self::new(folder, count);
        (0..count).for_each(|at| cluster.start(at));
        cluster
    }

    fn endpoints(&self) -> Vec<String> {
        self.servers.iter().map(|server| server.client.clone()).collect()
    }

    fn start(&mut self, at: usize) {
        let members = first_members(&self.servers);
        self.servers[at].start(&["--initial-cluster", &members]);
    }

    fn builder(&self) -> Builder {
        let retry =
            RetryPolicy { attempt_timeout: Duration::from_secs(1), ..RetryPolicy::default() };
        let builder = Client::builder().endpoints(self.endpoints()).exactly_once();
        builder.retry(retry).request_timeout(TEST_TIME_MAX)
    }

    async fn client(&self) -> Client {
        self.builder().wait_for_all().connect().await.unwrap()
    }

    /// Waits for a leader and returns its index.
    async fn leader(&self, client: &Client) -> usize {
        soon(async || client.find_leader().await).await.0
    }

    /// Stops all running servers and returns one server's log: `INDEX. Term=…, Index=…, Entry=…`.
    fn log_of(&mut self, at: usize) -> Vec<String> {
        for mut process in self.servers.iter_mut().flat_map(|server| server.take_process()) {
            process.stop("TERM", TEST_TIME_MAX).unwrap();
        }
        run(&["log", text(&self.servers[at].data)]).lines().map(str::to_owned).collect()
    }
}

/// Asserts that `kvraft trace check` finds no violation. It may report the rules about client
/// operations as unknown, but only because the `killed` server's trace records are missing.
fn assert_rules(trace: &str, killed: &str) {
    let checked = run(&["trace", "check", trace]);
    for rule in ["result-after-commit", "committed-once", "read-of-a-put"] {
        let is_judged = ["kept", "unknown"].map(|how| format!("{how:<16}{rule}: "));
        assert!(is_judged.iter().any(|line| checked.contains(line)), "{rule} in {checked}");
    }
    let open = checked.lines().filter(|line| line.starts_with("  "));
    let mut missing = open.flat_map(|line| line.split("; ").skip(1));
    assert!(missing.all(|who| who.ends_with(&format!(" missing from {killed}"))), "{checked}");
    assert!(!checked.contains("… and"), "the list of undecided cases is truncated: {checked}");
}

fn run(arguments: &[&str]) -> String {
    success(&nodes::run(arguments))
}

fn key(number: usize) -> String {
    format!("k{number}")
}

fn value(number: usize) -> String {
    format!("val{number}")
}

async fn put_and_get(client: &Client, number: usize) {
    client.put(key(number), value(number)).await.unwrap();
    let found = client.get(key(number)).await.unwrap().unwrap();
    assert_eq!((&found.value[..], found.version), (value(number).as_bytes(), 1));
}

/// With `wait_for_all`, a client waits until all three servers have joined.
#[apply(bounded_test)]
async fn a_client_waits_until_all_have_joined() {
    let mut cluster = Cluster::new("join", 3);
    for server in &mut cluster.servers {
        server.flags.push("--set=founds-with-majority=true".to_owned());
    }
    cluster.start(0);
    cluster.start(1);
    let other = cluster.builder().connect().await.unwrap();
    put_and_get(&other, 1).await;
    // The two running servers form a quorum, so without `wait_for_all` this client would connect
    // before the puts and gets below finish.
    let mut waiting = Box::pin(cluster.builder().wait_for_all().connect());
    tokio::select! {
        _ = &mut waiting => panic!("the client connected without server 3"),
        () = async { for number in 2..20 { put_and_get(&other, number).await } } => {}
    }
    cluster.start(2);
    let client = waiting.await.unwrap();
    put_and_get(&client, 0).await;
}

/// The leader is killed during 20 puts and gets. A survivor leads a later term with its own no-op,
/// the logs agree and contain every put in order, and the trace violates no rule.
#[apply(bounded_test)]
async fn operations_survive_leader_failure() {
    let tracing = format!("127.0.0.1:{}", kvraft_ports::free_ports(1).unwrap());
    let mut cluster = Cluster::new("leader", 3);
    let setting = format!("--set=tracing-server={tracing}");
    cluster.servers.iter_mut().for_each(|server| server.flags.push(setting.clone()));
    let root = cluster.servers[0].data.parent().unwrap();
    let trace = root.join("trace_output.log");
    let mut command = Command::new(KVRAFT);
    command.args(["tracing-server", "--listen", &tracing, "--output-file"]).arg(&trace);
    command.arg("--shiviz-output-file").arg(root.join("shiviz_output.log"));
    let mut tracing_server = spawn(&mut command, &root.join("tracing.log"));
    // A client that cannot reach the tracing server yet sends its requests without trace tokens.
    until(async || TcpStream::connect(&tracing).await.is_ok()).await;
    (0..3).for_each(|at| cluster.start(at));
    let builder = cluster.builder().trace_to(tracing, "client1").wait_for_all();
    let client = builder.connect().await.unwrap();
    let leader = cluster.leader(&client).await;
    for number in 0..13 {
        put_and_get(&client, number).await;
    }
    let late = client.clone();
    let put = tokio::spawn(async move { put_and_get(&late, 13).await });
    cluster.servers[leader].kill();
    put.await.unwrap();
    for number in 14..20 {
        put_and_get(&client, number).await;
    }
    let next = cluster.leader(&client).await;
    assert_ne!(next, leader);
    client.close().await.unwrap();
    let survivors: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    let logs: Vec<_> = survivors.iter().map(|at| cluster.log_of(*at)).collect();
    let common = logs[0].len().min(logs[1].len());
    assert_eq!(logs[0][..common - 1], logs[1][..common - 1], "logs agree");
    let puts: Vec<&String> = logs[0].iter().filter(|line| line.contains("Entry=Put(")).collect();
    for number in 0..20 {
        let name = format!("Entry=Put({},{})", key(number), value(number));
        assert!(puts.iter().any(|line| line.contains(&name)), "{name} in {puts:#?}");
    }
    let noops = logs[0].iter().filter(|line| line.contains("Entry=No-Op")).count();
    assert!(noops >= 2, "{:#?}", logs[0]);
    tracing_server.stop("TERM", TEST_TIME_MAX).unwrap();
    let trace = trace.to_str().unwrap();
    run(&["trace", "verify", trace]);
    assert_rules(trace, &format!("server{}", leader + 1));
    let text = fs::read_to_string(trace).unwrap();
    let of_client = |tag: &str| {
        let tag = format!("\"Tag\":\"{tag}\"");
        text.lines().filter(|it| it.contains("\"client1\",") && it.contains(&tag)).count()
    };
    for (tag, count) in [("KvslibStart", 1), ("KvslibStop", 1), ("LeaderReq", 2)] {
        assert!(count <= of_client(tag), "{tag}");
    }
    for tag in ["Put", "PutResultRecvd", "Get", "GetResultRecvd"] {
        assert_eq!(of_client(tag), 20, "{tag}: a retry is not recorded again");
    }
    assert!(of_client("LeaderResRecvd") >= 1 && of_client("ReceiveTokenTrace") >= 1);
}

/// With two of three servers down, operations stay pending. They complete when one restarts.
#[apply(bounded_test)]
async fn operations_stay_pending_without_quorum() {
    let mut cluster = Cluster::all("quorum", 3);
    let client = cluster.client().await;
    put_and_get(&client, 0).await;
    let leader = cluster.leader(&client).await;
    let one = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    cluster.servers[one].kill();
    cluster.servers[other].kill();
    let capacity = NonZeroUsize::new(4).unwrap();
    let (pipeline, mut results) = client.pipeline(capacity).await.unwrap();
    let put = pipeline.put(key(1), value(1)).await.unwrap();
    let get = pipeline.get(key(0)).await.unwrap();
    // The leader steps down after an election timeout without a quorum.
    tokio::select! {
        _ = results.recv() => panic!("an operation completed without a quorum"),
        () = until(async || client.find_leader().await.is_none()) => {}
    }
    cluster.start(one);
    for _ in [put, get] {
        let completed = results.recv().await.unwrap();
        match completed.result.unwrap() {
            Outcome::Put(_) => assert_eq!(completed.op, put),
            Outcome::Get(found) => {
                assert_eq!((completed.op, &found.unwrap().value[..]), (get, &b"val0"[..]));
            }
            other => panic!("{other:?}"),
        }
    }
    let found = client.get(key(1)).await.unwrap().unwrap();
    assert_eq!(found.version, 1, "the put is applied once");
}

/// The leader and one follower of five are paused. Another server becomes leader and has all
/// acknowledged writes. The two resume as followers and catch up.
#[apply(bounded_test)]
async fn cluster_survives_two_paused_servers_of_five() {
    let cluster = Cluster::all("partition", 5);
    let client = cluster.client().await;
    for number in 0..10 {
        put_and_get(&client, number).await;
    }
    let leader = cluster.leader(&client).await;
    let silent = [leader, (leader + 1) % 5];
    silent.iter().for_each(|at| cluster.servers[*at].signal("STOP"));
    let others: Vec<_> = (0..5)
        .filter(|at| !silent.contains(at))
        .map(|at| cluster.servers[at].client.clone())
        .collect();
    let beside = cluster.builder().endpoints(others.clone()).connect().await.unwrap();
    for number in 10..20 {
        put_and_get(&beside, number).await;
    }
    let next = beside.find_leader().await.unwrap();
    assert_ne!(others[next.0], cluster.servers[leader].client);
    silent.iter().for_each(|at| cluster.servers[*at].signal("CONT"));
    let old = cluster.builder().endpoints([cluster.servers[leader].client.clone()]);
    let old = old.connect().await.unwrap();
    for number in 0..20 {
        let found = old.get(key(number)).await.unwrap().unwrap();
        assert_eq!(&found.value[..], value(number).as_bytes());
    }
}

/// Proxies connections to a server, and drops its responses while `is_mute` is set.
async fn relay(listener: TcpListener, to: String, is_mute: Arc<AtomicBool>) {
    while let Ok((client, _)) = listener.accept().await {
        let Ok(server) = TcpStream::connect(&to).await else { continue };
        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        tokio::spawn(copy_unless_cut(from_server, to_client, Arc::clone(&is_mute)));
        tokio::spawn(copy_unless_cut(from_client, to_server, Arc::default()));
    }
}

/// Copies bytes in one direction, and discards them while `is_cut` is set.
async fn copy_unless_cut(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, is_cut: Arc<AtomicBool>) {
    let mut bytes = vec![0; 1 << 16];
    while let Ok(count) = from.read(&mut bytes).await {
        let is_lost = is_cut.load(Ordering::SeqCst);
        if count == 0 || !is_lost && to.write_all(&bytes[..count]).await.is_err() {
            return;
        }
    }
}

/// The leader commits a put and dies before its response arrives. The retry returns the same
/// response, and the put takes effect once.
#[apply(bounded_test)]
async fn retried_put_is_applied_once() {
    let mut cluster = Cluster::all("duplicate", 3);
    let outside = cluster.client().await;
    let leader = cluster.leader(&outside).await;
    let is_mute = Arc::new(AtomicBool::new(false));
    let port = kvraft_ports::free_ports(1).unwrap();
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    let to = cluster.servers[leader].client.clone();
    tokio::spawn(relay(listener, to, Arc::clone(&is_mute)));
    let mut endpoints = cluster.endpoints();
    endpoints[leader] = format!("127.0.0.1:{port}");
    endpoints.rotate_left(leader);
    let client = cluster.builder().endpoints(endpoints).connect().await.unwrap();
    client.put("other", "x").await.unwrap();
    is_mute.store(true, Ordering::SeqCst);
    let writer = client.clone();
    let put = tokio::spawn(async move { writer.put("k", "v").await });
    let committed = soon(async || outside.get("k").await.unwrap()).await.mod_revision;
    cluster.servers[leader].kill();
    let response = put.await.unwrap().unwrap();
    assert_eq!(response.header.unwrap().revision, committed, "the retry returns the same response");
    let found = client.get("k").await.unwrap().unwrap();
    assert_eq!((found.version, found.mod_revision), (1, committed));
}
