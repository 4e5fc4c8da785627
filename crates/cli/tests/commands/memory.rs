//! A server stays within its documented memory bounds, and reports when it cannot.

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use kvraft_client::proto::etcdserverpb::{PutRequest, kv_client::KvClient};
use kvraft_wait::{apply, bounded_test};
use tokio::net::TcpStream;
use tonic::codegen::http::Request;

use crate::nodes::{TEST_TIME_MAX, combined, nodes};

/// The kernel refuses the server any writable memory beyond this, including its thread stacks.
const DATA_LIMIT_MIB: usize = 384;

/// Limit on resident memory. It covers the program, the caches, one in-memory copy of the writes
/// that are not yet checkpointed, and the unread responses that `limits.unread-size` allows.
const RESIDENT_MIB_MAX: usize = 256;

const VALUE_COUNT: usize = 24;
const VALUE_SIZE_BYTES: usize = 1_000_000;

/// Number of concurrent clients. Their responses total 1.4 GB, far above the memory limit.
const CLIENT_COUNT: usize = 60;

/// All keys from `k` to `l`, as a `RangeRequest` or `DeleteRangeRequest`.
const RANGE: &[u8] = b"\x0a\x01k\x12\x01l";

/// Starts one of several kinds of large request, and reads only the first frame of its response.
async fn begin_response(address: &str, number: usize) -> h2::RecvStream {
    let grpc = |message: &[u8]| [&(message.len() as u64).to_be_bytes()[3..], message].concat();
    let sorted = |target: u8| grpc(&[RANGE, &[0x28, 2, 0x30, target]].concat());
    let in_txn = [b"\x12\x08\x0a\x06", RANGE].concat();
    let beside_put = [&in_txn[..], b"\x12\x05\x12\x03\x0a\x01z"].concat();
    let (path, encoding, body) = match number % 6 {
        0 => ("/etcdserverpb.KV/Range", "identity", grpc(RANGE)),
        1 => ("/etcdserverpb.KV/Range", "gzip", sorted(3)),
        2 => ("/etcdserverpb.KV/Range", "identity", sorted(4)),
        3 => ("/etcdserverpb.KV/Txn", "identity", grpc(&in_txn)),
        4 => ("/etcdserverpb.KV/Txn", "gzip", grpc(&beside_put)),
        _ => ("/v3/kv/range", "identity", br#"{"key":"aw==","range_end":"bA=="}"#.to_vec()),
    };
    let content = if path.starts_with("/v3") { "application/json" } else { "application/grpc" };
    let request = Request::post(format!("http://x{path}")).header("content-type", content);
    let request = request.header("grpc-encoding", encoding).body(()).unwrap();
    let socket = TcpStream::connect(address).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let (response, mut sending) = client.send_request(request, false).unwrap();
    sending.send_data(Bytes::from(body), true).unwrap();
    let (head, mut body) = response.await.unwrap().into_parts();
    assert!(head.status == 200 && !head.headers.contains_key("grpc-status"), "{number}: {head:?}");
    body.data().await.unwrap().unwrap();
    body
}

fn peak_resident_mib(process: u32) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    peak.trim_end_matches("kB").trim().parse::<usize>().unwrap() >> 10
}

#[apply(bounded_test)]
async fn large_responses_stay_within_the_memory_limit() {
    let capped = format!("ulimit -d {} && exec \"$@\"", DATA_LIMIT_MIB << 10);
    let mut node = nodes("memory", 1).remove(0);
    node.wrapper = ["sh", "-c", &capped, "sh"].map(String::from).into();
    // Fix the thread count, so that the memory for stacks does not depend on the machine.
    node.environment.push(("TOKIO_WORKER_THREADS".to_owned(), "2".to_owned()));
    node.start(&["--set", "limits.unread-size=64MiB", "--set", "limits.table-cache-size=8MiB"]);

    let client = node.connect();
    for number in 0..VALUE_COUNT {
        client.put(format!("k{number}"), vec![7; VALUE_SIZE_BYTES]).await.unwrap();
    }
    let mut waiting: FuturesUnordered<_> =
        (0..CLIENT_COUNT).map(|number| begin_response(&node.client, number)).collect();
    // Keep eight responses unread. Dropping the oldest frees memory for the next response.
    let mut stalled = Vec::new();
    while let Some(body) = waiting.next().await {
        stalled.insert(0, body);
        stalled.truncate(8);
    }
    client.put("small", "requests are still served").await.unwrap();

    let peak = peak_resident_mib(node.process().unwrap().pid());
    assert!(peak <= RESIDENT_MIB_MAX, "the server used {peak} MiB");
}

#[apply(bounded_test)]
async fn leased_keys_that_fill_the_memory_are_reported_and_can_be_revoked() {
    let mut node = nodes("memory-limit", 1).remove(0);
    node.start(&["--set", "memory-limit=64MiB"]);
    let client = node.connect();
    let lease = client.lease_grant(TEST_TIME_MAX).await.unwrap().id;
    // Unlike `Client`, this does not retry.
    let kv = KvClient::connect(format!("http://{}", node.client)).await.unwrap();
    let put = async |number: usize| {
        let key = format!("{}{number}", "k".repeat(16_000)).into();
        kv.clone().put(PutRequest { key, lease, ..PutRequest::default() }).await
    };
    for round in 0.. {
        let results = futures::future::join_all((0..200).map(|at| put(200 * round + at))).await;
        let mut errors = results.into_iter().filter_map(Result::err);
        // The pressure can fall again before `status` runs.
        if errors.any(|it| it.message() == "etcdserver: too many requests")
            && combined(&node.execute(&["status"])).contains("largest pool is leases")
        {
            break;
        }
        assert!(round < 100, "the server accepts several times its memory");
    }
    client.lease_revoke(lease).await.unwrap();
    client.put("puts", "are accepted again").await.unwrap();
}

#[apply(bounded_test)]
async fn puts_beyond_the_memory_for_requests_wait() {
    let mut node = nodes("memory-puts", 1).remove(0);
    node.start(&["--set", "memory-limit=64MiB", "--set", "request-timeout=10m"]);
    node.connect().put("the server", "is ready").await.unwrap();
    let kv = KvClient::connect(format!("http://{}", node.client)).await.unwrap();
    let value = Bytes::from(vec![7; VALUE_SIZE_BYTES]);
    let put = async |_| {
        kv.clone()
            .put(PutRequest { key: "k".into(), value: value.clone(), ..Default::default() })
            .await
    };
    futures::future::try_join_all((0..30).map(put)).await.unwrap();
}

#[apply(bounded_test)]
async fn deletion_that_exceeds_the_memory_names_a_part_that_fits() {
    let mut node = nodes("memory-deletion", 1).remove(0);
    node.start(&["--set", "memory-limit=64MiB"]);
    let client = node.connect();
    for number in 100..300 {
        client.put(format!("k{number}{}", "x".repeat(60_000)), "").await.unwrap();
    }
    let error = combined(&node.execute(&["del", "--prefix", "k"]));
    assert!(error.contains("not enough memory"), "{error}");
    let part: Vec<_> = error.split('\'').collect();
    assert!(node.execute(&["del", part[1], part[3]]).status.success());
}
