//! Client-side tracing, enabled if a tracing server is configured.
//!
//! Invariants:
//! - only [`Client::close`] waits for the tracing server, and only briefly;
//! - each operation starts its own trace, which the servers continue;
//! - a request is recorded once, regardless of retries, but each attempt has its own token;
//! - a client without tracing sends no tokens and records nothing.
//!
//! Limitation: only puts and single-key gets are traced.

use std::{
    collections::hash_map::RandomState,
    hash::{BuildHasher as _, Hasher as _},
    sync::Arc,
};

use kvraft_base::{ClientId, OpId};
use kvraft_net::recorder::{Outbox, Sender, text};
use kvraft_net::tls::TlsSettings;
use kvraft_proto::{METADATA_TRACE, METADATA_TRACE_NAME};
use kvraft_trace::action::Action;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::metadata::MetadataMap;

#[derive(Debug)]
pub(crate) struct Tracer {
    /// The client's name in traces.
    identity: String,
    outbox: Arc<Outbox>,
    /// The trace for actions that are not part of an operation.
    trace: u64,
    sender: Mutex<Option<Sender>>,
}

#[derive(Clone, Debug)]
pub(crate) struct TraceContext {
    key: String,
    /// The value of a put; `None` for a get.
    value: Option<String>,
    /// The trace id, or 0 until the operation is recorded.
    trace: u64,
}

/// Returns a random trace id below 2^63.
fn random_trace_id() -> u64 {
    RandomState::new().build_hasher().finish() >> 1
}

impl TraceContext {
    pub(crate) fn put(key: &[u8], value: &[u8]) -> Self {
        Self { key: text(key), value: Some(text(value)), trace: 0 }
    }

    pub(crate) fn get(key: &[u8]) -> Self {
        Self { key: text(key), value: None, trace: 0 }
    }
}

impl Tracer {
    /// Starts tracing as `identity`, and sends the records to `address`.
    pub(crate) fn start(
        identity: &str,
        address: String,
        tls: TlsSettings,
        runtime: &Handle,
    ) -> Self {
        let outbox = Arc::new(Outbox::new(identity));
        let trace = random_trace_id();
        let sender = Sender::start(Arc::clone(&outbox), address, tls, runtime);
        outbox.with(|buffer| buffer.create_trace(trace));
        let identity = identity.to_owned();
        let sender = Mutex::new(Some(sender));
        let tracer = Self { identity, outbox, trace, sender };
        tracer.record(&Action::KvslibStart { client_id: tracer.identity.clone() });
        tracer
    }

    /// Records an action that is not part of an operation.
    fn record(&self, action: &Action) {
        self.outbox.record(self.trace, action);
    }

    /// Records the start of an operation, before its first attempt.
    pub(crate) fn on_begin(&self, context: &mut TraceContext, (client, op): (ClientId, OpId)) {
        let client_id = self.identity.clone();
        let session = Some(client.0);
        let op_id = op.0;
        let key = context.key.clone();
        let action = match context.value.clone() {
            Some(value) => Action::Put { client_id, op_id, key, value, session },
            None => Action::Get { client_id, op_id, key, session },
        };
        context.trace = random_trace_id();
        self.outbox.with(|buffer| {
            buffer.create_trace(context.trace);
            buffer.record(context.trace, &action);
        });
    }

    /// Adds a trace token to an outgoing request. Until the tracing server has reported this
    /// client's vector clock, there is no token, and only the client's name is added.
    pub(crate) fn on_sent(&self, context: &TraceContext, metadata: &mut MetadataMap) {
        if let Some(token) = self.outbox.token(context.trace).and_then(|token| token.parse().ok()) {
            metadata.insert(METADATA_TRACE, token);
        } else if let Ok(name) = self.identity.parse() {
            metadata.insert(METADATA_TRACE_NAME, name);
        }
    }

    /// Records the receipt of a response's trace token. Only servers with tracing enabled send one.
    pub(crate) fn on_response(&self, metadata: &MetadataMap) {
        self.receive_token(metadata.get(METADATA_TRACE).and_then(|value| value.to_str().ok()));
    }

    /// Waits until the tracing server has reported this client's vector clock, so that trace tokens
    /// can be generated.
    pub(crate) async fn wait_for_clock(&self) {
        self.outbox.gives_tokens().await;
    }

    /// Generates a base64 trace token for an outgoing message, or returns `None` until the tracing
    /// server has reported this client's vector clock.
    pub(crate) fn token(&self) -> Option<String> {
        self.outbox.token(self.trace)
    }

    /// Receives a message's base64 token. An invalid token is ignored.
    pub(crate) fn receive_token(&self, token: Option<&str>) {
        self.outbox.receive(token);
    }

    /// Records an operation's result. `value` is the value that was read, if any.
    pub(crate) fn on_result(
        &self,
        context: &TraceContext,
        (client, op): (ClientId, OpId),
        value: Option<&[u8]>,
    ) {
        let client_id = Some(self.identity.clone());
        let session = Some(client.0);
        let op_id = op.0;
        let key = context.key.clone();
        let value = value.map(text).unwrap_or_default();
        let action = match &context.value {
            Some(_) => Action::PutResultRecvd { op_id, key, client_id, session },
            None => Action::GetResultRecvd { op_id, key, value, client_id, session },
        };
        self.outbox.record(context.trace, &action);
    }

    pub(crate) fn on_leader_request(&self) {
        self.record(&Action::LeaderReq { client_id: self.identity.clone() });
    }

    pub(crate) fn on_leader_response(&self, server_id: u64) {
        let client_id = self.identity.clone();
        self.record(&Action::LeaderResRecvd { client_id, server_id });
    }

    pub(crate) fn on_leader_changed(&self, server_id: u64) {
        let client_id = self.identity.clone();
        self.record(&Action::LeaderNodeUpdateRecvd { client_id, server_id });
    }

    /// The number of queued records with this tag.
    #[cfg(test)]
    pub(crate) fn count(&self, tag: &str) -> usize {
        self.outbox.buffer().waiting().filter(|record| *record.tag == *tag).count()
    }

    /// Stops tracing, and flushes the records for at most one second.
    pub(crate) async fn stop(&self) {
        let sender = self.sender.lock().take();
        // The client is already closed.
        let Some(sender) = sender else { return };
        self.record(&Action::KvslibStop { client_id: self.identity.clone() });
        sender.stop().await;
    }
}
