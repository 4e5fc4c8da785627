//! Records this server's actions for the tracing server, if tracing is enabled.
//!
//! The lanes are unaware of tracing. The edge converts their normal outputs, peer frames and typed
//! events, to actions, and attaches a token to outgoing frames.
//!
//! Invariant: recording never blocks and leaves no gaps, as `kvraft-recorder` guarantees.
//!
//! Heartbeats and the messages that confirm reads are not recorded, since they would dominate the
//! trace.

mod describe;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use kvraft_base::{ClusterId, MemberId, limits};
use kvraft_raft::{Event, Membership};
use kvraft_recorder::{Buffer, Outbox, send_records};
use kvraft_replica::Frame;
use kvraft_tls::TlsSettings;
use kvraft_trace::{action::Action, token::Token};
use tokio::{sync::watch, task::JoinHandle};

pub(crate) use describe::{GetSeen, PutSeen};
pub(crate) use kvraft_recorder::wire;

/// The trace recorder of a server. Cheap to share.
pub(crate) struct Recorder {
    me: MemberId,
    /// The trace for actions that belong to no client's trace.
    own_trace: u64,
    outbox: Arc<Outbox>,
    state: Mutex<State>,
}

/// State for detecting what is new since the last record.
#[derive(Default)]
struct State {
    /// The last token from each peer, for deduplication: a frame that does not fit is offered
    /// again.
    last_tokens: BTreeMap<MemberId, Bytes>,
    /// The last recorded members, initially those at startup.
    first_members: Option<Vec<u64>>,
    /// The match position that this server has reported to each peer, according to the trace.
    told: describe::Matched,
    /// The match position that each peer has reported, according to the trace.
    heard: describe::Matched,
}

/// The first byte of a frame with a token. No other frame starts with it.
const KIND_TRACED: u8 = 0xf5;

impl Recorder {
    /// `own_trace` identifies this run of the server.
    pub(crate) fn new(
        identity: &str,
        cluster: ClusterId,
        me: MemberId,
        own_trace: u64,
    ) -> Arc<Self> {
        let start = Action::ServerStart { server_id: me.0, cluster_id: Some(cluster.0) };
        Self::begin(identity, me, own_trace, &start)
    }

    /// Creates the recorder of a coordinator.
    pub(crate) fn of_coordinator(identity: &str, own_trace: u64) -> Arc<Self> {
        Self::begin(identity, MemberId::ZERO, own_trace, &Action::CoordStart {})
    }

    fn begin(identity: &str, me: MemberId, own_trace: u64, first: &Action) -> Arc<Self> {
        let (outbox, state) = (Arc::new(Outbox::new(identity)), Mutex::new(State::default()));
        let recorder = Arc::new(Self { me, own_trace, outbox, state });
        recorder.with(|buffer| {
            buffer.create_trace(own_trace);
            buffer.record(own_trace, first);
        });
        recorder
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records atomically.
    fn with<T>(&self, what: impl FnOnce(&mut Buffer) -> T) -> T {
        self.outbox.with(what)
    }

    /// Waits until tokens are available, which requires the tracing server.
    pub(crate) async fn gives_tokens(&self) {
        self.outbox.gives_tokens().await;
    }

    /// Records an action that belongs to no message.
    pub(crate) fn on_action(&self, action: &Action) {
        self.with(|state| state.record(self.own_trace, action));
    }

    /// Returns a base64 token for a message other than a peer frame.
    pub(crate) fn give_token(&self) -> Option<String> {
        Some(self.with(|state| state.token(self.own_trace))?.to_base64())
    }

    /// Records a token from a message other than a peer frame. An invalid token is ignored.
    pub(crate) fn take_token(&self, token: &str) {
        if let Ok(token) = Token::from_base64(token) {
            self.with(|state| state.receive(&token));
        }
    }

    /// Records an outgoing frame, and returns the frame to send, with a token if it was recorded.
    pub(crate) fn on_frame_sent(&self, to: MemberId, frame: Bytes) -> Bytes {
        let actions = describe::sent(self.me, to, &frame, &mut self.state().told);
        if actions.is_empty() {
            return frame;
        }
        let token = self.with(|buffer| {
            actions.iter().for_each(|action| buffer.record(self.own_trace, action));
            buffer.token(self.own_trace)
        });
        match token {
            Some(token) => wrap(&token.encode(), frame),
            None => {
                self.state().told.forget(to);
                frame
            }
        }
    }

    /// Records an incoming frame, if it has a token.
    pub(crate) fn on_frame_received(&self, from: MemberId, token: Option<Bytes>, frame: &Bytes) {
        let Some(token) = token else { return };
        // Peer input is untrusted too, so an invalid token is ignored.
        let Ok(read) = Token::decode(&token) else { return };
        let mut state = self.state();
        if state.last_tokens.insert(from, token.clone()) == Some(token) {
            return;
        }
        self.with(|buffer| {
            buffer.receive(&read);
            for action in describe::received(self.me, from, frame, &read, &mut state.heard) {
                buffer.record(read.trace_id, &action);
            }
        });
    }

    /// Records a Raft event.
    pub(crate) fn on_event(&self, event: &Event) {
        let actions = describe::event(self.me, event);
        if !actions.is_empty() {
            self.with(|buffer| {
                actions.iter().for_each(|action| buffer.record(self.own_trace, action));
            });
        }
    }

    /// Records a membership change. The first call only sets the baseline.
    pub(crate) fn on_members(&self, membership: &Membership) {
        let members: Vec<u64> = membership.members.ids().into_iter().map(|id| id.0).collect();
        let (server_id, index) = (self.me.0, membership.index.0);
        let mut state = self.state();
        let first = state.first_members.get_or_insert_with(|| members.clone());
        if *first != members {
            first.clone_from(&members);
            let action = Action::MembersChanged { server_id, index, members };
            self.with(|buffer| buffer.record(self.own_trace, &action));
        }
    }

    /// Records a client request, with its base64 token if the client traces. Returns the trace that
    /// it belongs to.
    pub(crate) fn on_request(&self, token: Option<&str>, action: &Action) -> u64 {
        let token = token.and_then(|token| Token::from_base64(token).ok());
        self.with(|buffer| {
            if let Some(token) = &token {
                buffer.receive(token);
            }
            let trace = token.map_or(self.own_trace, |token| token.trace_id);
            buffer.record(trace, action);
            trace
        })
    }

    /// Records a response, and returns the base64 token to attach to it.
    pub(crate) fn on_answer(&self, trace: u64, action: &Action) -> Option<String> {
        self.with(|buffer| {
            buffer.record(trace, action);
            // Only a tracing client gets a token.
            let token = (trace != self.own_trace).then(|| buffer.token(trace))??;
            Some(token.to_base64())
        })
    }
}

/// The task that sends records to the tracing server.
#[derive(Debug)]
pub(crate) struct Recording {
    stopping: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Recording {
    pub(crate) fn start(recorder: &Recorder, address: String, tls: TlsSettings) -> Self {
        let stopping = watch::Sender::new(false);
        let outbox = Arc::clone(&recorder.outbox);
        let task = tokio::spawn(send_records(outbox, address, tls, stopping.subscribe()));
        Self { stopping, task }
    }

    /// Sends the remaining records. Called after everything else has stopped.
    pub(crate) async fn stop(self) {
        self.stopping.send_replace(true);
        // The task times out by itself. A panic in it would have ended the process.
        drop(self.task.await);
    }
}

/// Prepends a token to a frame, unless the result would be too large.
fn wrap(token: &[u8], frame: Bytes) -> Bytes {
    let size = 3 + token.len() + frame.len();
    let Some(token_size) =
        u16::try_from(token.len()).ok().filter(|_| size <= limits::FRAME_SIZE_BYTES_MAX)
    else {
        return frame;
    };
    let mut wrapped = Vec::with_capacity(size);
    wrapped.push(KIND_TRACED);
    wrapped.extend_from_slice(&token_size.to_le_bytes());
    wrapped.extend_from_slice(token);
    wrapped.extend_from_slice(&frame);
    wrapped.into()
}

/// Splits the token from a frame, if it has one. Needed even with tracing disabled, because the
/// sender may trace.
pub(crate) fn unwrap(frame: Bytes) -> (Option<Bytes>, Bytes) {
    if frame.first() != Some(&KIND_TRACED) {
        return (None, frame);
    }
    let size = match frame.get(1..3) {
        Some(size) => 3 + usize::from(u16::from_le_bytes([size[0], size[1]])),
        None => return (None, Bytes::new()),
    };
    if frame.len() < size {
        // The decoder rejects an empty frame.
        return (None, Bytes::new());
    }
    (Some(frame.slice(3..size)), frame.slice(size..))
}

/// Decodes a replica frame, ignoring errors.
fn decode(frame: &Bytes) -> Option<Frame> {
    Frame::decode(frame.clone()).ok()
}

#[cfg(test)]
mod tests;
