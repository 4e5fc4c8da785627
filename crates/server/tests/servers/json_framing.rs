//! Tests that a JSON message arrives in one piece, because some clients parse each HTTP chunk.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::future::join_all;
use kvraft_proto::etcdserverpb::kv_client::KvClient;
use kvraft_server::Server;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    net::TcpStream,
};

use super::{apply, bounded_test, connect, put_request, send_http, simulated_test, start_single};

const VALUE_SIZE_BYTES: usize = 600_000;

/// Starts a server with `count` values under `k`, from revision 2 on.
async fn start(unread_size: u64, count: usize) -> (Server, TempDir) {
    let (server, _, directory) = start_single(|it| it.limits.unread_size = unread_size).await;
    let mut kv = KvClient::new(connect(&server));
    for number in 0..count {
        kv.put(put_request(&format!("k{number}"), vec![7; VALUE_SIZE_BYTES])).await.unwrap();
    }
    (server, directory)
}

/// The body of a response.
struct Pieces {
    reader: BufReader<TcpStream>,
    content_length: Option<usize>,
}

impl Pieces {
    async fn post(server: &Server, path: &str, body: &Value) -> Self {
        let line = format!("POST /v3/{path}");
        let reader = BufReader::new(send_http(server.local_addr(), &line, &body.to_string()).await);
        let mut pieces = Self { reader, content_length: None };
        assert_eq!(pieces.line().await, "HTTP/1.1 200 OK");
        loop {
            let header = pieces.line().await;
            if let Some(length) = header.strip_prefix("content-length: ") {
                pieces.content_length = length.parse().ok();
            } else if header.is_empty() {
                return pieces;
            }
        }
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        self.reader.read_line(&mut line).await.unwrap();
        line.trim_end().to_owned()
    }

    /// The next chunk, or the whole body if it has a length.
    async fn next(&mut self) -> Vec<u8> {
        let size = match self.content_length {
            Some(size) => size,
            None => usize::from_str_radix(&self.line().await, 16).unwrap() + "\r\n".len(),
        };
        let mut piece = vec![0; size];
        self.reader.read_exact(&mut piece).await.unwrap();
        piece.strip_suffix(b"\r\n").unwrap_or(&piece).to_vec()
    }

    async fn document(&mut self) -> Value {
        serde_json::from_slice(&self.next().await).expect("a piece is a whole document")
    }
}

fn all() -> Value {
    json!({ "key": STANDARD.encode("k"), "range_end": STANDARD.encode("l"), "prev_kv": true })
}

fn length_at(document: &Value, pointer: &str) -> usize {
    document.pointer(pointer).and_then(Value::as_array).map_or(0, Vec::len)
}

#[apply(bounded_test)]
async fn responses_and_stream_messages_that_fit_are_not_split() {
    let (server, _directory) = start(16 << 20, 9).await;
    let call = async |path, body| Pieces::post(&server, path, &body).await.document().await;
    assert_eq!(length_at(&call("kv/range", all()).await, "/kvs"), 9);
    let txn = call("kv/txn", json!({ "success": [{ "request_range": all() }] })).await;
    assert_eq!(length_at(&txn, "/responses/0/response_range/kvs"), 9);
    let put = call("kv/put", json!({ "key": STANDARD.encode("k0"), "prev_kv": true })).await;
    assert!(put["prev_kv"]["value"] == STANDARD.encode(vec![7; VALUE_SIZE_BYTES]));

    let mut watch = Pieces::post(&server, "watch", &json!({ "create_request": all() })).await;
    assert_eq!(watch.document().await["result"]["created"], true);
    // Both are read at once, because an unread one would hold the memory that the other needs.
    let (deleted, changes) = tokio::join!(call("kv/deleterange", all()), watch.document());
    assert_eq!(length_at(&deleted, "/prev_kvs"), 9);
    assert_eq!(length_at(&changes, "/result/events"), 9);
    drop(watch);
    server.stop().await;
}

/// The first batches of the waiting responses take all memory for batches.
#[apply(simulated_test)]
async fn concurrent_responses_take_turns_and_are_not_split() {
    let (server, _directory) = start(4 << 20, 2).await;
    let read = async |_| {
        let range = Pieces::post(&server, "kv/range", &all()).await.document().await;
        assert_eq!(length_at(&range, "/kvs"), 2);
    };
    join_all((0..10).map(read)).await;
    server.stop().await;
}

#[apply(bounded_test)]
async fn response_that_exceeds_the_budget_is_streamed() {
    let (server, _directory) = start(2 << 20, 3).await;
    let mut pieces = Pieces::post(&server, "kv/range", &all()).await;
    assert_eq!(pieces.content_length, None);
    let mut text = Vec::new();
    loop {
        let piece = pieces.next().await;
        assert!(piece.len() < VALUE_SIZE_BYTES);
        if piece.is_empty() {
            break;
        }
        text.extend(piece);
    }
    assert_eq!(length_at(&serde_json::from_slice(&text).unwrap(), "/kvs"), 3);
    server.stop().await;
}
