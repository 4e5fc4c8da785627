//! Lets the acknowledgement of a client's ping share a write with the next response.
//!
//! gRPC for Go estimates the bandwidth with a ping after each response. The ping usually arrives
//! with the next request. An immediate acknowledgement would double the writes and the client's
//! wake-ups.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::time::{Sleep, sleep};

/// Far below the keep-alive timeouts of clients, which are seconds.
const DELAY_MAX: Duration = Duration::from_millis(20);

const PAYLOAD_SIZE_BYTES: usize = 8;

/// The frame header: length 8, type PING, flag ACK, stream 0.
const HEADER: [u8; 9] = [0, 0, 8, 6, 1, 0, 0, 0, 0];

/// Whether `output` is exactly one acknowledgement of a ping.
pub(super) fn is_ping_ack(output: &[u8]) -> bool {
    output.strip_prefix(&HEADER).is_some_and(|payload| payload.len() == PAYLOAD_SIZE_BYTES)
}

/// The limit on an acknowledgement's delay. Consecutive acknowledgements share the timer, because
/// setting a short one takes a system call.
#[derive(Default)]
pub(super) struct AckDelay(Option<Pin<Box<Sleep>>>);

impl AckDelay {
    /// Ready when a waiting acknowledgement must be sent.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep(DELAY_MAX)));
        ready!(timer.as_mut().poll(context));
        self.0 = None;
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[test]
    fn only_a_lone_acknowledgement_is_delayed() {
        let ack = b"\0\0\x08\x06\x01\0\0\0\0abcdefgh";
        assert!(is_ping_ack(ack));
        assert!(!is_ping_ack(&ack.repeat(2)));
        assert!(!is_ping_ack(b"\0\0\x08\x06\0\0\0\0\0abcdefgh"), "the server's own ping");
    }

    #[tokio::test]
    async fn delay_ends_and_restarts() {
        let mut delay = AckDelay::default();
        let began = tokio::time::Instant::now();
        for count in 1..=2 {
            poll_fn(|context| delay.poll(context)).await;
            assert!(began.elapsed() >= DELAY_MAX * count);
        }
    }
}
