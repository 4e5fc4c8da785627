//! Records this server's actions for the tracing server, if tracing is enabled.
//!
//! The replica is unaware of tracing. The server's IO layer converts its normal outputs (peer
//! frames and events) to trace actions, and attaches a tracing token to outgoing frames.
//!
//! Invariant: recording never blocks and leaves no gaps, as `kvraft_net::recorder` guarantees.
//!
//! Heartbeats and the messages that confirm reads are not recorded, since they would dominate the
//! trace.

mod describe;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use kvraft_base::{ClusterId, MemberId, limits};
use kvraft_net::recorder::{Outbox, Sender};
use kvraft_net::tls::TlsSettings;
use kvraft_raft::{Event, Membership};
use kvraft_trace::{action::Action, token::Token};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::os::contain::contain;
pub(crate) use describe::{Caller, TracedGet, TracedPut};

/// The tracer of a server or a coordinator. Cheap to share.
pub(crate) struct Tracer {
    me: MemberId,
    /// The trace for actions that belong to no client's trace.
    pub(crate) own_trace: u64,
    pub(crate) outbox: Arc<Outbox>,
    state: Mutex<State>,
    /// Set after a panic, which ends the tracing of frames, events and requests.
    has_failed: AtomicBool,
}

/// State for detecting changes since the last record.
#[derive(Default)]
struct State {
    /// The last trace token from each peer. It detects a frame that is delivered again because the
    /// inbox was full, so that the frame is recorded only once.
    last_tokens: BTreeMap<MemberId, Bytes>,
    /// The member ids in the last traced membership change, or at startup if there was none.
    last_members: Option<Vec<u64>>,
    /// The highest match index in the traced responses that this server sent to each peer.
    sent_matches: describe::Matched,
    /// The highest match index in the traced responses that this server received from each peer.
    received_matches: describe::Matched,
}

/// The first byte of a frame that carries a trace token. No other frame kind uses this value.
const KIND_TRACED: u8 = 0xf5;

/// The kind and the token's length, which precede the token.
const HEAD_SIZE_BYTES: usize = 3;

impl Tracer {
    /// Creates a server's tracer. `own_trace` is the trace id for this run's actions that belong to
    /// no client.
    pub(crate) fn new(
        identity: &str,
        cluster: ClusterId,
        me: MemberId,
        own_trace: u64,
    ) -> Arc<Self> {
        let start = Action::ServerStart { server_id: me.0, cluster_id: Some(cluster.0) };
        Self::begin(identity, me, own_trace, &start)
    }

    pub(crate) fn of_coordinator(identity: &str, own_trace: u64) -> Arc<Self> {
        Self::begin(identity, MemberId::ZERO, own_trace, &Action::CoordStart {})
    }

    fn begin(identity: &str, me: MemberId, own_trace: u64, first: &Action) -> Arc<Self> {
        let outbox = Arc::new(Outbox::new(identity));
        let state = Mutex::new(State::default());
        let tracer = Arc::new(Self { me, own_trace, outbox, state, has_failed: false.into() });
        tracer.outbox.with(|buffer| {
            buffer.create_trace(own_trace);
            buffer.record(own_trace, first);
        });
        tracer
    }

    /// Starts the task that sends the records to the tracing server.
    pub(crate) fn start_sender(&self, address: String, tls: TlsSettings) -> Sender {
        Sender::start(Arc::clone(&self.outbox), address, tls, &Handle::current())
    }

    /// Runs `record`, unless an earlier call has panicked.
    fn guarded<T>(&self, record: impl FnOnce() -> T) -> Option<T> {
        if self.has_failed.load(Ordering::Relaxed) {
            return None;
        }
        let result = contain("tracing", record);
        self.has_failed.fetch_or(result.is_none(), Ordering::Relaxed);
        result
    }

    /// Records an outgoing frame, and returns the frame to send, with a token if it was recorded.
    pub(crate) fn on_frame_sent(&self, to: MemberId, frame: Bytes) -> Bytes {
        self.guarded(|| self.record_sent(to, frame.clone())).unwrap_or(frame)
    }

    fn record_sent(&self, to: MemberId, frame: Bytes) -> Bytes {
        let actions = describe::sent(self.me, to, &frame, &mut self.state.lock().sent_matches);
        if actions.is_empty() {
            return frame;
        }
        let token = self.outbox.with(|buffer| {
            actions.iter().for_each(|action| buffer.record(self.own_trace, action));
            buffer.token(self.own_trace)
        });
        match token {
            Some(token) => wrap(&token.encode(), frame),
            None => {
                self.state.lock().sent_matches.forget(to);
                frame
            }
        }
    }

    /// Records an incoming frame, if it has a token.
    pub(crate) fn on_frame_received(&self, from: MemberId, token: Option<Bytes>, frame: &Bytes) {
        if let Some(token) = token {
            self.guarded(|| self.record_received(from, token, frame));
        }
    }

    fn record_received(&self, from: MemberId, token: Bytes, frame: &Bytes) {
        // Peer input is untrusted too, so an invalid token is ignored.
        let Ok(read) = Token::decode(&token) else { return };
        let mut state = self.state.lock();
        let is_redelivered = state.last_tokens.insert(from, token.clone()) == Some(token);
        if is_redelivered {
            return;
        }
        self.outbox.with(|buffer| {
            buffer.receive(&read);
            for action in
                describe::received(self.me, from, frame, &read, &mut state.received_matches)
            {
                buffer.record(read.trace_id, &action);
            }
        });
    }

    pub(crate) fn on_event(&self, event: &Event) {
        self.guarded(|| {
            for action in describe::event(self.me, event) {
                self.outbox.record(self.own_trace, &action);
            }
        });
    }

    /// Records a membership change. The first call only sets the baseline.
    pub(crate) fn on_members(&self, membership: &Membership) {
        let members: Vec<u64> = membership.members.ids().into_iter().map(|id| id.0).collect();
        let server_id = self.me.0;
        let index = membership.index.0;
        let mut state = self.state.lock();
        let last = state.last_members.get_or_insert_with(|| members.clone());
        if *last != members {
            last.clone_from(&members);
            let action = Action::MembersChanged { server_id, index, members };
            self.guarded(|| self.outbox.record(self.own_trace, &action));
        }
    }

    /// Records a client request, with its base64 token if the client traces. Returns the trace that
    /// it belongs to.
    pub(crate) fn on_request(&self, token: Option<&str>, action: &Action) -> u64 {
        self.guarded(|| self.record_request(token, action)).unwrap_or(self.own_trace)
    }

    fn record_request(&self, token: Option<&str>, action: &Action) -> u64 {
        let token = token.and_then(|token| Token::from_base64(token).ok());
        self.outbox.with(|buffer| {
            if let Some(token) = &token {
                buffer.receive(token);
            }
            let trace = token.map_or(self.own_trace, |token| token.trace_id);
            buffer.record(trace, action);
            trace
        })
    }

    /// Records a response, and returns the base64 trace token to attach to it.
    pub(crate) fn on_response(&self, trace: u64, action: &Action) -> Option<String> {
        self.guarded(|| self.record_response(trace, action))?
    }

    fn record_response(&self, trace: u64, action: &Action) -> Option<String> {
        self.outbox.with(|buffer| {
            buffer.record(trace, action);
            // Return a trace token only if the client sent one, in which case `trace` is the
            // client's trace.
            if trace == self.own_trace {
                return None;
            }
            Some(buffer.token(trace)?.to_base64())
        })
    }
}

/// Prepends a trace token to a frame, unless the result would be too large.
fn wrap(token: &[u8], frame: Bytes) -> Bytes {
    match u16::try_from(token.len()) {
        Ok(size) if HEAD_SIZE_BYTES + token.len() + frame.len() <= limits::FRAME_SIZE_BYTES_MAX => {
            [&[KIND_TRACED][..], &size.to_le_bytes(), token, &frame].concat().into()
        }
        _ => frame,
    }
}

/// Splits the token from a frame, if it has one. Needed even with tracing disabled, because the
/// sender may trace.
pub(crate) fn unwrap(frame: Bytes) -> (Option<Bytes>, Bytes) {
    let Some(rest) = frame.strip_prefix(&[KIND_TRACED]) else { return (None, frame) };
    match rest.first_chunk().map(|size| HEAD_SIZE_BYTES + usize::from(u16::from_le_bytes(*size))) {
        Some(end) if end <= frame.len() => {
            (Some(frame.slice(HEAD_SIZE_BYTES..end)), frame.slice(end..))
        }
        // The token is truncated. Return an empty frame, which the decoder rejects.
        _ => (None, Bytes::new()),
    }
}

#[cfg(test)]
mod tests;
