//! Decides how a member treats the Go client's new stream before it serves or rejects that stream.
//!
//! If a stream ends before gRPC for Go has sent its first request, gRPC can report `io.EOF` instead
//! of the stream's status. etcd's client does not retry after that error, so a member waits for the
//! request.
//!
//! For `KeepAliveOnce`, this can happen on any stream. For a watch, it happens only on a stream
//! that gRPC has reopened after a `GOAWAY` or a refusal. A member cannot recognize such a stream,
//! so it waits on all of them.

use std::time::Duration;

use super::{KEEP_ALIVE_HOLD, Stream};
use crate::lanes::node::Unavailability;

/// The longest wait for a request that the client sends at once. It allows for network and
/// scheduling delays.
const FIRST_REQUEST_WAIT_MAX: Duration = Duration::from_secs(1);

/// A stream that etcd's Go client has just opened.
#[derive(Clone, Copy, Debug)]
pub struct NewStream {
    pub kind: Stream,
    pub needs_leader: bool,
    pub has_token: bool,
    /// Whether the stream belongs to `KeepAlive`, which sends nothing until a renewal is due. It
    /// reopens its stream after any error, so `io.EOF` is harmless.
    pub is_lasting_keep_alive: bool,
}

impl NewStream {
    /// The longest wait for the first request before the member serves or redirects the stream.
    #[must_use]
    pub fn first_request_wait_max(self) -> Duration {
        // A long wait would delay the redirect of `KeepAlive`.
        if self.is_lasting_keep_alive { KEEP_ALIVE_HOLD } else { FIRST_REQUEST_WAIT_MAX }
    }

    /// The longest wait for the first request before the member rejects the stream. `KeepAlive` has
    /// none, because its search for a leader depends on the timing of its rejections.
    #[must_use]
    pub fn rejection_wait_max(self) -> Option<Duration> {
        (!self.is_lasting_keep_alive).then_some(FIRST_REQUEST_WAIT_MAX)
    }
}

/// Chooses HTTP/2's `REFUSED_STREAM` for every second stream that has a token and would be
/// redirected. Each connection has one instance.
///
/// The Go client logs in before each stream, so with two endpoints, its streams would otherwise
/// always reach the same one. gRPC reopens a refused stream on the next endpoint without a login.
#[derive(Debug, Default)]
pub struct StreamRefusals {
    is_last_refused: bool,
}

impl StreamRefusals {
    /// Returns whether the stream is refused. Call this once for each stream.
    pub fn on_new_stream(&mut self, stream: NewStream, cause: Option<Unavailability>) -> bool {
        let is_redirected =
            cause.is_some_and(|cause| stream.kind.is_redirected(cause, stream.needs_leader));
        if !is_redirected || !stream.has_token {
            return false;
        }
        self.is_last_refused = !self.is_last_refused;
        self.is_last_refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CUT_OFF: Option<Unavailability> = Some(Unavailability::CutOff);
    const WATCH: NewStream = NewStream {
        kind: Stream::Watch,
        needs_leader: false,
        has_token: true,
        is_lasting_keep_alive: false,
    };

    #[test]
    fn every_second_redirected_stream_with_a_token_is_refused() {
        let mut refusals = StreamRefusals::default();
        let decisions = [WATCH; 4].map(|stream| refusals.on_new_stream(stream, CUT_OFF));
        assert_eq!(decisions, [true, false, true, false]);
    }

    #[test]
    fn other_streams_are_not_refused_and_do_not_take_a_turn() {
        for (stream, cause) in [
            (WATCH, None),
            (NewStream { has_token: false, ..WATCH }, CUT_OFF),
            (NewStream { needs_leader: true, ..WATCH }, CUT_OFF),
        ] {
            let mut refusals = StreamRefusals::default();
            assert!(!refusals.on_new_stream(stream, cause), "{stream:?}");
            assert!(refusals.on_new_stream(WATCH, CUT_OFF), "{stream:?}");
        }
    }
}
