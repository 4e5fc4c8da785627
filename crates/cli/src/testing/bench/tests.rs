//! Tests of scheduling, reports and the transport. The load itself is measured manually.

use std::{
    num::NonZeroU32,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::Parser as _;
use kvraft_client::proto::etcdserverpb::{PutRequest, PutResponse};
use tokio::net::TcpListener;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, Response};

use super::{
    BenchArgs,
    load::{Schedule, Tally},
    report::Report,
    server::Server,
    wire::Wire,
};

#[derive(clap::Parser)]
struct Line {
    #[command(flatten)]
    args: BenchArgs,
}

fn args(line: &str) -> BenchArgs {
    let words = ["bench"].into_iter().chain(line.split_whitespace());
    Line::try_parse_from(words).map(|line| line.args).unwrap()
}

/// A late client gets its request's due time, not the current time.
#[tokio::test]
async fn latency_counts_from_when_a_request_was_due() {
    let start = Instant::now();
    let (hour, rate) = (Duration::from_secs(3600), NonZeroU32::new(1_000));
    let schedule = Arc::new(Schedule::new(start, hour, rate));
    let pacer = schedule.clone().start().unwrap();
    while schedule.due_count() < 3 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for number in 0..3 {
        let due = schedule.next().await.unwrap();
        assert_eq!(due, start + Duration::from_millis(number));
    }
    assert_eq!(schedule.late_count(), 3, "they were due before anybody asked");
    for _ in 0..100 {
        let due = schedule.next().await.unwrap();
        assert!(due <= Instant::now(), "nothing is sent before it is due");
    }
    schedule.stop();
    assert_eq!(schedule.next().await, None);
    pacer.join().unwrap();
}

/// Tallies are summed, and errors are excluded from percentiles.
#[test]
fn report_sums_clients() {
    let mut first = Tally::new();
    first.writes.saturating_record(1_000);
    first.elapsed = Duration::from_secs(2);
    let mut second = Tally::new();
    second.reads.saturating_record(3_000);
    second.errors.insert("etcdserver: no leader".to_owned(), 4);
    second.elapsed = Duration::from_secs(1);
    let report = Report::new(&args("mixed --rate 7"), vec![first, second], 1);
    let json: serde_json::Value = serde_json::to_value(&report).unwrap();
    assert_eq!(json["operations"], 2);
    assert_eq!(json["operations_per_second"], 1.0);
    assert_eq!(json["latency_us"]["max"].as_u64().unwrap() / 10, 300);
    assert_eq!(json["write_latency_us"]["p50"].as_u64().unwrap() / 10, 100);
    assert_eq!(json["errors"]["etcdserver: no leader"], 4);
    assert_eq!((&json["error_count"], &json["rate"]), (&4.into(), &7.into()));
    assert_eq!(json["late"], 1);
    assert!(report.text().contains("4 × etcdserver: no leader"));
    assert!(report.text().contains("1 of 2 waited for a free client"));
}

/// The connection count matches the client count, up to a limit.
#[test]
fn connections_follow_clients() {
    assert_eq!(args("put").connection_count(), 16);
    assert_eq!(args("put --clients 3").connection_count(), 3);
    assert_eq!(args("put --clients 300").connection_count(), 16);
    assert_eq!(args("put --connections 40").connection_count(), 40);
}

/// Responds to one request, and closes the connection.
async fn serve_one(port: &TcpListener, refusal: Option<&'static str>) {
    let (socket, _) = port.accept().await.unwrap();
    let mut connection = h2::server::handshake(socket).await.unwrap();
    let (_, mut respond) = connection.accept().await.unwrap().unwrap();
    let status = if refusal.is_some() { "14" } else { "0" };
    let ended = HeaderMap::from_iter([
        (HeaderName::from_static("grpc-status"), HeaderValue::from_static(status)),
        (HeaderName::from_static("grpc-message"), HeaderValue::from_static(refusal.unwrap_or(""))),
    ]);
    let mut response = Response::new(());
    if refusal.is_some() {
        *response.headers_mut() = ended;
        respond.send_response(response, true).unwrap();
    } else {
        let mut stream = respond.send_response(response, false).unwrap();
        stream.send_data(Bytes::from_static(&[0; 5]), false).unwrap();
        stream.send_trailers(ended).unwrap();
    }
    connection.graceful_shutdown();
    while connection.accept().await.is_some() {}
}

/// A rejection returns the server's message, and a lost connection is reestablished.
#[tokio::test]
async fn requests_outlive_a_connection() {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = Server::new(&args("put"), &port.local_addr().unwrap().to_string()).unwrap();
    tokio::spawn(async move {
        serve_one(&port, None).await;
        serve_one(&port, Some("no leader")).await;
    });
    let (wire, io) = Wire::open(server).await.unwrap();
    let request = PutRequest::default();
    let put = || wire.call::<PutResponse>("/etcdserverpb.KV/Put", &request);
    let client = async {
        assert_eq!(put().await, Ok(PutResponse::default()));
        // Requests fail with a different error until the connection is reestablished.
        while put().await != Err("no leader".to_owned()) {
            tokio::task::yield_now().await;
        }
    };
    wire.run(io, [client]).await;
}
