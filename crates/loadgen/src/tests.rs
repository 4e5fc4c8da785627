//! Tests of scheduling, reports and the transport. The load itself is measured manually.

use std::{
    num::{NonZeroU32, NonZeroU64},
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kvraft_client::proto::etcdserverpb::{PutRequest, PutResponse};
use tokio::net::TcpListener;
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, Response};

use crate::{
    Config, Report, Server, Workload,
    phase::{Phase, Schedule},
    wire::Pool,
};

const HOUR: Duration = Duration::from_secs(3600);

/// If a client takes a request late, its latency still counts from when the request was due.
#[tokio::test]
async fn latency_is_measured_from_the_due_time() {
    let start = Instant::now();
    let schedule = Schedule::start(start, HOUR, NonZeroU32::new(1_000));
    while schedule.due.available_permits() < 3 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for number in 0..3 {
        assert_eq!(schedule.next().await, Some(start + Duration::from_millis(number)));
    }
    assert_eq!(schedule.late_count.load(Ordering::Relaxed), 3, "no client was waiting");
    for _ in 0..100 {
        let due = schedule.next().await.unwrap();
        assert!(due <= Instant::now(), "nothing is sent before it is due");
    }
    schedule.stop();
    assert_eq!(schedule.next().await, None);
}

#[tokio::test]
async fn schedule_without_a_rate_issues_one_request_even_if_its_time_is_over() {
    let schedule = Schedule::start(Instant::now(), Duration::ZERO, None);
    assert!(schedule.next().await.is_some());
    assert_eq!(schedule.next().await, None);
}

/// Otherwise, the end of a short Kubernetes load would start a compaction.
#[tokio::test]
async fn stopped_schedule_issues_no_first_request() {
    let schedule = Schedule::start(Instant::now(), HOUR, None);
    schedule.stop();
    assert_eq!(schedule.next().await, None);
}

#[test]
fn report_sums_connections_and_excludes_errors_from_percentiles() {
    let mut phase = Phase::new(Schedule::start(Instant::now(), HOUR, None), 2);
    phase.schedule.late_count.store(1, Ordering::Relaxed);
    let first = phase.tallies[0].get_mut();
    first.writes.saturating_record(1_000);
    first.elapsed = Duration::from_secs(2);
    let second = phase.tallies[1].get_mut();
    second.reads.saturating_record(3_000);
    second.errors.insert("etcdserver: no leader".to_owned(), 4);
    second.elapsed = Duration::from_secs(1);
    let config = Config {
        workload: Workload::Mixed(50),
        clients: NonZeroU32::MIN,
        duration: HOUR,
        rate: NonZeroU32::new(7),
        timeout: HOUR,
        key_count: NonZeroU64::MIN,
        value_size: 0,
        is_serializable: false,
        seed: 1,
    };
    let report = Report::of_requests(&config, &phase, None);
    let json = serde_json::to_value(&report).unwrap();
    assert_eq!((&json["operation"], &json["operations"]), (&"mixed".into(), &2.into()));
    assert_eq!(json["operations_per_second"], 1.0);
    assert_eq!(json["latency_us"]["max"].as_u64().unwrap() / 10, 300);
    assert_eq!(json["write_latency_us"]["p50"].as_u64().unwrap() / 10, 100);
    assert_eq!(json["errors"]["etcdserver: no leader"], 4);
    assert_eq!((&json["error_count"], &json["rate"]), (&4.into(), &7.into()));
    assert_eq!(json["late"], 1);
    assert!(report.to_string().contains("4 × etcdserver: no leader"));
    assert!(report.to_string().contains("1 of 2 waited for a free client"));
}

/// Responds to one request, and closes the connection.
async fn serve_one(listener: &TcpListener, rejection: Option<&'static str>) {
    let (socket, _) = listener.accept().await.unwrap();
    let mut connection = h2::server::handshake(socket).await.unwrap();
    let (_, mut respond) = connection.accept().await.unwrap().unwrap();
    let status = if rejection.is_some() { "14" } else { "0" };
    let trailers = HeaderMap::from_iter([
        (HeaderName::from_static("grpc-status"), HeaderValue::from_static(status)),
        (
            HeaderName::from_static("grpc-message"),
            HeaderValue::from_static(rejection.unwrap_or("")),
        ),
    ]);
    let mut response = Response::new(());
    if rejection.is_some() {
        *response.headers_mut() = trailers;
        respond.send_response(response, true).unwrap();
    } else {
        let mut stream = respond.send_response(response, false).unwrap();
        stream.send_data(Bytes::from_static(&[0; 5]), false).unwrap();
        stream.send_trailers(trailers).unwrap();
    }
    connection.graceful_shutdown();
    while connection.accept().await.is_some() {}
}

#[tokio::test]
async fn client_reconnects_and_reports_the_server_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = Server::new(&listener.local_addr().unwrap().to_string(), None).unwrap();
    tokio::spawn(async move {
        serve_one(&listener, None).await;
        serve_one(&listener, Some("no leader")).await;
    });
    let pool = Pool::open(&[server], HOUR).await.unwrap();
    let clients = pool.spawn(NonZeroU32::MIN, |_, wire| async move {
        let request = PutRequest::default();
        let put = || wire.call::<PutResponse>("/etcdserverpb.KV/Put", &request);
        assert_eq!(put().await, Ok(PutResponse::default()));
        // Requests fail with a different error until the connection is reestablished.
        while put().await != Err("no leader".to_owned()) {
            tokio::task::yield_now().await;
        }
    });
    assert_eq!(clients.join_all().await, [[()]]);
}
