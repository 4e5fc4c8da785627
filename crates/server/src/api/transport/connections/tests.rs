//! The idle timeout of HTTP/1.1 connections.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use hyper::rt::{Sleep, Timer};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// A timer that records the requested durations and never fires.
#[derive(Clone, Default)]
struct Clock(Arc<Mutex<Vec<Duration>>>);

struct Never;

impl Timer for Clock {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.0.lock().push(duration);
        Box::pin(Never)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline - Instant::now())
    }
}

impl Sleep for Never {}

impl Future for Never {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

/// Clients pool connections, and notice a closed one only on their next request.
#[tokio::test]
async fn idle_connections_are_kept_for_minutes() {
    let (mut client, server) = tokio::io::duplex(1024);
    let answer =
        |_: Request<Incoming>| async { Ok::<_, hyper::Error>(Response::new(Body::empty())) };
    let clock = Clock::default();
    let serving =
        http1_settings(clock.clone()).serve_connection(TokioIo::new(server), service_fn(answer));
    let ask = async {
        client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        client.read_u8().await.unwrap();
    };
    tokio::select! {
        ended = serving => panic!("{ended:?}"),
        () = ask => {}
    }
    let waits = clock.0.lock();
    assert!(!waits.is_empty(), "headers have a time limit");
    assert!(waits.iter().all(|wait| *wait > Duration::from_secs(60)), "{waits:?}");
}
