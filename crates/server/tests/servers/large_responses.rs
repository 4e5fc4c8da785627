//! Tests large responses on every transport. The server sends their length first, and then streams
//! the content.

use std::{io::Write as _, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::future::join_all;
use kvraft_proto::{
    etcdserverpb::{
        self as pb, kv_client::KvClient, request_op::Request as Op, response_op::Response as Done,
    },
    mvccpb::KeyValue,
    v3electionpb::{CampaignRequest, LeaderRequest, election_client::ElectionClient},
};
use kvraft_server::Server;
use prost::Message;
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tonic::{codegen::http::Request, transport::Channel};

use super::{
    apply, bounded_test, channel, http_get, put_request, simulated_test, soon, start_single,
    txn_request,
};

/// Sizes of the test values. Their sum exceeds all buffers between server and client.
const VALUE_SIZES: [usize; 8] = [700_000, 10, 1_200_000, 0, 30_000, 700_001, 700_002, 500];

struct Fixture {
    server: Server,
    channel: Channel,
    kv: KvClient<Channel>,
    /// All pairs, in the order of their keys.
    pairs: Vec<KeyValue>,
    _directory: TempDir,
}

impl Fixture {
    /// Starts a server whose `unread-size` limit allows only one large value at a time.
    async fn start() -> Self {
        Self::with_unread_size(1 << 20).await
    }

    async fn with_unread_size(size_bytes: u64) -> Self {
        let (server, config, directory) =
            start_single(|it| it.limits.unread_size = size_bytes).await;
        let channel = channel(&config);
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let mut pairs = Vec::new();
        for (number, size) in (0..).zip(VALUE_SIZES) {
            let key = Bytes::from(vec![b'k', number]);
            let value = Bytes::from(vec![number; size]);
            let put =
                pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
            let revision = kv.put(put).await.unwrap().into_inner().header.unwrap().revision;
            let create_revision = revision;
            let mod_revision = revision;
            pairs.push(KeyValue {
                key,
                value,
                create_revision,
                mod_revision,
                version: 1,
                lease: 0,
            });
        }
        Self { server, channel, kv, pairs, _directory: directory }
    }
}

/// Sends a request on a connection of its own, and returns the unread body of the response.
async fn post(
    server: &Server,
    path: &str,
    headers: &[(&str, &str)],
    body: Vec<u8>,
) -> h2::RecvStream {
    let socket = TcpStream::connect(server.local_addr()).await.unwrap();
    socket.set_nodelay(true).unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post(format!("http://x{path}"));
    let request = headers.iter().fold(request, |it, (name, value)| it.header(*name, *value));
    let (response, mut sending) = client.send_request(request.body(()).unwrap(), false).unwrap();
    sending.send_data(body.into(), true).unwrap();
    let response = response.await.unwrap();
    assert_eq!(response.status(), 200);
    response.into_body()
}

/// Calls a KV method, with a compressed request if `gzip` is set.
pub(super) async fn call(
    server: &Server,
    method: &str,
    message: &impl Message,
    gzip: bool,
) -> h2::RecvStream {
    let mut message = message.encode_to_vec();
    if gzip {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&message).unwrap();
        message = encoder.finish().unwrap();
    }
    let size = u32::try_from(message.len()).unwrap().to_be_bytes();
    let body = [&[u8::from(gzip)], &size[..], &message].concat();
    let encoding = if gzip { "gzip" } else { "identity" };
    let headers = [("content-type", "application/grpc"), ("grpc-encoding", encoding)];
    post(server, &format!("/etcdserverpb.KV/{method}"), &headers, body).await
}

async fn read_body(body: &mut h2::RecvStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(data) = body.data().await.transpose().unwrap() {
        body.flow_control().release_capacity(data.len()).unwrap();
        bytes.extend_from_slice(&data);
    }
    bytes
}

/// Reads a gRPC response message. Checks its length prefix and status, and that its encoding is
/// canonical.
async fn read_message<T: Message + Default>(mut body: h2::RecvStream) -> T {
    let bytes = read_body(&mut body).await;
    assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
    let (prefix, encoded) = bytes.split_at(5);
    assert_eq!(prefix, &(encoded.len() as u64).to_be_bytes()[3..]);
    let message = T::decode(encoded).unwrap();
    assert!(message.encode_to_vec() == encoded);
    message
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn pairs_of(txn: pb::TxnResponse) -> Vec<KeyValue> {
    let pairs = txn.responses.into_iter().flat_map(|it| match it.response.unwrap() {
        Done::ResponseRange(range) => range.kvs,
        Done::ResponsePut(put) => Vec::from_iter(put.prev_kv),
        Done::ResponseDeleteRange(delete) => delete.prev_kvs,
        Done::ResponseTxn(txn) => pairs_of(txn),
    });
    pairs.collect()
}

#[apply(bounded_test)]
async fn every_transport_streams_ranges_and_transactions() {
    let mut fixture = Fixture::start().await;
    let pairs = fixture.pairs.clone();
    let newest = pb::RangeRequest { sort_order: 2, sort_target: 3, limit: 7, ..all() };
    let newest_pairs = Vec::from_iter(pairs[1..].iter().rev().cloned());
    let small = pb::RangeRequest { key: pairs[1].key.clone(), ..Default::default() };
    let reads = txn_request([Op::RequestRange(small), Op::RequestRange(newest.clone())]);
    for gzip in [false, true] {
        let found: pb::RangeResponse =
            read_message(call(&fixture.server, "Range", &newest, gzip).await).await;
        assert!(found.kvs == newest_pairs && found.more && found.count == 8);
        assert_ne!(found.header.unwrap().member_id, 0);
        let found = read_message(call(&fixture.server, "Txn", &reads, gzip).await).await;
        assert!(pairs_of(found) == [&pairs[1..2], &newest_pairs].concat());
    }

    let mut json =
        post(&fixture.server, "/v3/kv/range", &[], br#"{"key":"aw==","range_end":"bA=="}"#.into())
            .await;
    let json: Value = serde_json::from_slice(&read_body(&mut json).await).unwrap();
    let values =
        json["kvs"].as_array().unwrap().iter().map(|kv| kv["value"].as_str().unwrap_or(""));
    assert!(values.eq(pairs.iter().map(|kv| STANDARD.encode(&kv.value))));
    assert_eq!(json["count"], "8");

    let mut parts = fixture.kv.range_stream(all()).await.unwrap().into_inner();
    let mut streamed = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        streamed.extend(part.range_response.unwrap().kvs);
    }
    assert!(streamed == pairs);
    fixture.server.stop().await;
}

#[apply(bounded_test)]
async fn writes_stream_their_previous_pairs() {
    let mut fixture = Fixture::start().await;
    let pairs = fixture.pairs.clone();
    let key = pairs[2].key.clone();
    let value = pairs[2].value.clone();
    let put = pb::PutRequest { key, value: value.clone(), prev_kv: true, ..Default::default() };
    let done = fixture.kv.put(put.clone()).await.unwrap().into_inner();
    assert!(done.prev_kv.as_ref() == Some(&pairs[2]));
    let before = fixture.kv.range(all()).await.unwrap().into_inner().kvs;
    let key = pairs[3].key.clone();
    let range_end = "l".into();
    let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
    let nested = txn_request([Op::RequestPut(put), Op::RequestDeleteRange(delete)]);
    let writes = txn_request([Op::RequestRange(all()), Op::RequestTxn(nested)]);
    let done = read_message(call(&fixture.server, "Txn", &writes, false).await).await;
    assert!(pairs_of(done) == [&before[..], &before[2..]].concat());
    let before = fixture.kv.range(all()).await.unwrap().into_inner().kvs;
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    let done: pb::DeleteRangeResponse =
        read_message(call(&fixture.server, "DeleteRange", &delete, true).await).await;
    assert!(done.deleted == 3 && done.prev_kvs == before);

    // The election service uses the same read path, so it must handle large values too.
    let grant = pb::LeaseGrantRequest { ttl: 3600, id: 7 };
    pb::lease_client::LeaseClient::new(fixture.channel.clone()).lease_grant(grant).await.unwrap();
    let mut election = ElectionClient::new(fixture.channel.clone());
    let campaign = CampaignRequest { name: "e".into(), lease: 7, value: value.clone() };
    let first = election.campaign(campaign.clone()).await.unwrap().into_inner().leader;
    assert_eq!(election.campaign(campaign).await.unwrap().into_inner().leader, first);
    let leader = election.leader(LeaderRequest { name: "e".into() }).await.unwrap().into_inner();
    assert!(leader.kv.unwrap().value == value);
    fixture.server.stop().await;
}

#[apply(simulated_test)]
async fn a_slow_client_gets_its_revision_after_a_compaction() {
    let mut fixture = Fixture::start().await;
    let stalled = call(&fixture.server, "Range", &all(), false).await;
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let revision =
        fixture.kv.delete_range(delete).await.unwrap().into_inner().header.unwrap().revision;
    let mut kv = fixture.kv.clone();
    let compaction = pb::CompactionRequest { revision, physical: true };
    let mut compacting = tokio::spawn(async move { kv.compact(compaction).await });
    let old = pb::RangeRequest { revision: revision - 1, count_only: true, ..all() };
    soon(async || fixture.kv.range(old.clone()).await.err()).await;
    // The compaction must wait for the stalled response. Only a timeout can show that it is
    // blocked, and a slow machine cannot cause a false failure.
    let early = tokio::time::timeout(Duration::from_millis(500), &mut compacting).await;
    assert!(early.is_err(), "the records were removed while a response needed them");
    assert!(read_message::<pb::RangeResponse>(stalled).await.kvs == fixture.pairs);
    compacting.await.unwrap().unwrap();
    fixture.server.stop().await;
}

/// The watchers receive a revision whose events exceed both one chunk and the `unread-size` limit.
#[apply(simulated_test)]
async fn stalled_json_watchers_do_not_exhaust_the_budget() {
    let mut fixture = Fixture::with_unread_size(8 << 20).await;
    fixture.kv.put(put_request("kz", vec![7; 1_400_000])).await.unwrap();
    let request = br#"{"create_request":{"key":"aw==","range_end":"bA==","prev_kv":true}}"#;
    let mut watchers = Vec::new();
    for _ in 0..3 {
        watchers.push(post(&fixture.server, "/v3/watch", &[], request.into()).await);
    }
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    fixture.kv.delete_range(delete).await.unwrap();
    let mut watcher = watchers.remove(0);
    let mut text = Vec::new();
    let mut line_count = 0;
    while line_count < 2 {
        let data = watcher.data().await.unwrap().unwrap();
        watcher.flow_control().release_capacity(data.len()).unwrap();
        line_count += usize::from(data.ends_with(b"\n"));
        text.extend_from_slice(&data);
    }
    let message = serde_json::Deserializer::from_slice(&text).into_iter::<Value>().nth(1);
    let events = message.unwrap().unwrap()["result"]["events"].take();
    assert_eq!(events.as_array().unwrap().len(), 9);
    assert!(events[2]["prev_kv"]["value"] == STANDARD.encode(&fixture.pairs[2].value));
    drop((watcher, watchers));
    fixture.server.stop().await;
}

#[apply(bounded_test)]
async fn parallel_reads_and_deletions_wait_for_memory() {
    let fixture = Fixture::start().await;
    let read = async |pair: &KeyValue| {
        let range = pb::RangeRequest { key: pair.key.clone(), ..Default::default() };
        let found = fixture.kv.clone().range(range).await.unwrap().into_inner();
        assert!(found.kvs == [pair.clone()]);
    };
    join_all(fixture.pairs.iter().cycle().take(64).map(read)).await;
    // This pair is not deferred, so its reads are repeated after their wait.
    join_all(std::iter::repeat_n(&fixture.pairs[4], 200).map(read)).await;
    let delete = async |pair: &KeyValue| {
        let key = pair.key.clone();
        let delete = pb::DeleteRangeRequest { key, prev_kv: true, ..Default::default() };
        let done = fixture.kv.clone().delete_range(delete).await.unwrap().into_inner();
        assert!(done.prev_kvs == [pair.clone()]);
    };
    join_all(fixture.pairs.iter().map(delete)).await;
    fixture.server.stop().await;
}

#[apply(simulated_test)]
async fn stalled_client_is_disconnected_and_named_when_another_waits() {
    let mut fixture = Fixture::start().await;
    let range = pb::RangeRequest { key: fixture.pairs[0].key.clone(), ..Default::default() };
    let mut stalled = call(&fixture.server, "Range", &range, false).await;
    stalled.data().await.unwrap().unwrap();
    assert!(fixture.kv.range(all()).await.unwrap().into_inner().kvs == fixture.pairs);
    let metrics = http_get(fixture.server.local_addr(), "/metrics").await;
    let series = metrics.lines().find(|line| line.starts_with("kvraft_stalled_client_bytes{"));
    assert!(series.is_some_and(|it| it.contains("127.0.0.1") && it.contains("closed")));
    while stalled.data().await.expect("the response is incomplete").is_ok() {}
    fixture.server.stop().await;
}
