//! Tests that a slow or paused client keeps its connection.

use std::time::Duration;

use kvraft_proto::etcdserverpb::{
    SnapshotRequest, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use kvraft_server::Server;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::mpsc,
    time::{sleep, timeout},
};

use super::{
    apply, connect, http_get, large_responses, put_request, range_request, run_with,
    simulated_test, single_config, start_single, until,
};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PING: u8 = 6;
const END_HEADERS: u8 = 4;

/// An HTTP/2 client that has begun a put, and never acknowledges a ping.
struct Upload {
    writer: tokio::net::tcp::OwnedWriteHalf,
    /// Has one message for each ping of the server.
    pings: mpsc::UnboundedReceiver<()>,
}

impl Upload {
    async fn begin(server: &Server) -> Self {
        let socket = TcpStream::connect(server.local_addr()).await.unwrap();
        let (mut reader, mut writer) = socket.into_split();
        // The preface, and an empty SETTINGS frame.
        writer.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        let (sender, pings) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut head = [0; 9];
            while reader.read_exact(&mut head).await.is_ok() {
                let [_, high, low, kind, ..] = head;
                let mut payload = vec![0; u16::from_be_bytes([high, low]).into()];
                reader.read_exact(&mut payload).await.unwrap();
                if kind == PING && sender.send(()).is_err() {
                    return;
                }
            }
        });
        let mut upload = Self { writer, pings };
        let headers = b"\x83\x86\x04\x14/etcdserverpb.KV/Put\x0f\x10\x10application/grpc";
        upload.send(HEADERS, END_HEADERS, headers).await;
        // The prefix of a message of 1 MiB.
        upload.send(DATA, 0, &[0, 0, 16, 0, 0]).await;
        upload
    }

    async fn send(&mut self, kind: u8, flags: u8, payload: &[u8]) {
        let [high, low] = u16::try_from(payload.len()).unwrap().to_be_bytes();
        let head = [0, high, low, kind, flags, 0, 0, 0, 1];
        self.writer.write_all(&[&head, payload].concat()).await.unwrap();
    }
}

async fn start_with_pings(interval: &str) -> (Server, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let options = [("grpc-keepalive-interval", interval), ("grpc-keepalive-timeout", "1h")];
    (run_with(&single_config(directory.path()), &options).await, directory)
}

#[apply(simulated_test)]
async fn request_data_counts_as_the_answer_to_a_ping() {
    let (server, _directory) = start_with_pings("1s").await;
    let mut upload = Upload::begin(&server).await;
    // The server sends the next ping only if it no longer waits for the previous one.
    for _ in 0..3 {
        let ping = timeout(Duration::from_secs(60), upload.pings.recv()).await;
        assert_eq!(ping, Ok(Some(())));
        upload.send(DATA, 0, &[0]).await;
    }
    drop(upload);
    server.stop().await;
}

/// The client's own ping would queue behind its data, so it needs other frames.
#[apply(simulated_test)]
async fn server_keeps_sending_frames_during_a_slow_upload() {
    let (server, _directory) = start_with_pings("0").await;
    let mut upload = Upload::begin(&server).await;
    for sent_count in 0.. {
        if upload.pings.len() >= 3 {
            break;
        }
        assert!(sent_count < 600, "the server is silent");
        upload.send(DATA, 0, &[0; 100]).await;
        // The pause makes the upload slow.
        sleep(Duration::from_millis(100)).await;
    }
    drop(upload);
    server.stop().await;
}

#[apply(simulated_test)]
async fn paused_backup_outlasts_stalled_clients_that_fill_the_pool() {
    let (server, _, _directory) = start_single(|it| it.limits.unread_size = 2 << 20).await;
    let mut kv = KvClient::new(connect(&server));
    for number in 0..10 {
        kv.put(put_request(&format!("k{number}"), vec![7; 900_000])).await.unwrap();
    }
    let mut backup = MaintenanceClient::new(connect(&server));
    let mut parts = backup.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let metrics = async || http_get(server.local_addr(), "/metrics").await;
    until(async || metrics().await.contains("\nkvraft_stalled_client_bytes{")).await;

    // Two unread values leave no room for a third.
    let mut unread = Vec::new();
    for _ in 0..2 {
        let mut body = large_responses::call(&server, "Range", &range_request("k0"), false).await;
        body.data().await.unwrap().unwrap();
        unread.push(body);
    }
    assert_eq!(kv.range(range_request("k1")).await.unwrap().into_inner().kvs.len(), 1);
    assert!(metrics().await.contains("connection=\"closed\""));

    let mut size_bytes = 0;
    while let Some(part) = parts.message().await.unwrap() {
        size_bytes += part.blob.len();
    }
    assert!(size_bytes > 9_000_000);
    drop(unread);
    server.stop().await;
}

#[apply(simulated_test)]
async fn read_fails_with_a_retryable_error_if_too_many_wait_for_memory() {
    let (server, _, _directory) = start_single(|config| {
        config.limits.unread_size = 256 << 10;
        config.limits.waiting_size = 1 << 20;
    })
    .await;
    let kv = KvClient::new(connect(&server));
    kv.clone().put(put_request("k", vec![7; 200_000])).await.unwrap();
    let unread = large_responses::call(&server, "Range", &range_request("k"), false).await;
    let reads = (0..150).map(async |_| kv.clone().range(range_request("k")).await.err());
    let status = futures::future::select_all(reads.map(Box::pin)).await.0.unwrap();
    assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
    assert!(status.message().contains("limits.unread-size"), "{status}");
    drop(unread);
    server.stop().await;
}
