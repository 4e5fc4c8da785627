//! Converts a server's frames and events to trace actions.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Entry as LogEntry, EntryKind, Index, MemberId, Position, Term};
use kvraft_kv::{Command as KvCommand, Request, RequestOp, SessionOp};
use kvraft_net::recorder::text;
use kvraft_proto::{METADATA_TRACE, METADATA_TRACE_NAME};
use kvraft_raft::{AppendOutcome, Body, Event, Message};
use kvraft_replica::Frame;
use kvraft_trace::{
    action::{
        Action, AppendRequest, AppendResponse, ClientInfo, Command, Entry, VoteRequest,
        VoteResponse,
    },
    clock::is_identity,
    token::Token,
};
use tonic::codegen::http::HeaderMap;

/// The highest term and match index in the traced responses sent to, or received from, each peer.
///
/// A heartbeat response is traced only if it raises the term or match index. Such a response can
/// make the leader commit, so without it the trace would not show why an entry is committed.
#[derive(Debug, Default)]
pub(super) struct Matched(BTreeMap<MemberId, (Term, Index)>);

impl Matched {
    /// Records a peer's term and match index, and returns whether they have advanced.
    fn advance(&mut self, peer: MemberId, term: Term, matched: Position) -> bool {
        let known = self.0.entry(peer).or_default();
        let has_advanced = matched.index > Index::ZERO && (term, matched.index) > *known;
        if has_advanced {
            *known = (term, matched.index);
        }
        has_advanced
    }

    /// Forgets a peer's match index after a response was sent without a trace token, so that the
    /// next response is recorded.
    pub(super) fn forget(&mut self, peer: MemberId) {
        self.0.remove(&peer);
    }
}

/// Returns the actions for an outgoing frame. Empty if the frame is not recorded.
pub(super) fn sent(
    me: MemberId,
    to: MemberId,
    frame: &Bytes,
    sent_matches: &mut Matched,
) -> Vec<Action> {
    let forward = Action::ForwardSent { server_id: me.0, to: to.0 };
    frame_actions(frame, forward, |message| {
        Some(match &message.body {
            // Leave the action's `token` field empty: the trace token is created only after the
            // action is recorded.
            Body::Append { .. } => {
                Action::AppendEntriesRequestSent(append_request(message, Some(String::new()))?)
            }
            Body::AppendAnswer { .. } | Body::HeartbeatAnswer { .. } => {
                Action::AppendEntriesResponseSent(append_response(message, to, None, sent_matches)?)
            }
            Body::TimeoutNow => {
                Action::TimeoutNowSent { server_id: me.0, to: to.0, term: message.term.0 }
            }
            _ => match vote_request(message) {
                Some(request) => Action::VoteRequestSent(request),
                None => Action::VoteResponseSent(vote_response(message)?),
            },
        })
    })
}

/// Returns the actions for an incoming frame.
pub(super) fn received(
    me: MemberId,
    from: MemberId,
    frame: &Bytes,
    token: &Token,
    received_matches: &mut Matched,
) -> Vec<Action> {
    let token = token.to_base64();
    let token = || Some(token.clone());
    let forward = Action::ForwardRecvd { server_id: me.0, from: from.0 };
    frame_actions(frame, forward, |message| {
        Some(match &message.body {
            Body::Append { .. } => {
                Action::AppendEntriesRequestRecvd(append_request(message, token())?)
            }
            Body::AppendAnswer { .. } | Body::HeartbeatAnswer { .. } => {
                Action::AppendEntriesResponseRecvd(append_response(
                    message,
                    from,
                    token(),
                    received_matches,
                )?)
            }
            Body::TimeoutNow => {
                let from = message.from.0;
                let term = message.term.0;
                Action::TimeoutNowRecvd { server_id: me.0, from, term }
            }
            _ => match vote_request(message) {
                Some(request) => Action::VoteRequestRecvd(request),
                None => Action::VoteResponseRecvd(vote_response(message)?),
            },
        })
    })
}

/// Describes each Raft message of a frame, or returns `forward` for a forwarded request.
fn frame_actions(
    frame: &Bytes,
    forward: Action,
    describe: impl FnMut(&Message) -> Option<Action>,
) -> Vec<Action> {
    match Frame::decode(frame.clone()) {
        Ok(Frame::Raft(messages)) => messages.iter().filter_map(describe).collect(),
        Ok(Frame::Forward { .. } | Frame::ForwardChange { .. }) => vec![forward],
        _ => Vec::new(),
    }
}

/// Maximum entries shown for one Append, so that a record always fits into a frame, even if
/// escaping turns each byte of a key into six.
const ENTRIES_MAX: usize = 512;

fn append_request(message: &Message, token: Option<String>) -> Option<AppendRequest> {
    let Body::Append { prev, commit, entries } = &message.body else { return None };
    Some(AppendRequest {
        term: message.term.0,
        leader_id: message.from.0,
        prev_log_index: prev.index.0,
        prev_log_term: prev.term.0,
        entries: entries.iter().take(ENTRIES_MAX).map(entry).collect(),
        leader_commit: commit.0,
        token,
        to: Some(message.to.0),
    })
}

/// Describes an Append response, or a heartbeat response that advances the match index.
fn append_response(
    message: &Message,
    peer: MemberId,
    token: Option<String>,
    known: &mut Matched,
) -> Option<AppendResponse> {
    let match_index = match &message.body {
        Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } } => {
            known.advance(peer, message.term, *matched);
            Some(matched.index.0)
        }
        Body::HeartbeatAnswer { matched, .. } if known.advance(peer, message.term, *matched) => {
            Some(matched.index.0)
        }
        Body::AppendAnswer { outcome: AppendOutcome::Conflict { .. } } => None,
        _ => return None,
    };
    Some(AppendResponse {
        term: message.term.0,
        success: match_index.is_some(),
        token,
        match_index,
        follower_id: Some(message.from.0),
    })
}

fn vote_request(message: &Message) -> Option<VoteRequest> {
    let (term, last, pre_vote) = match &message.body {
        Body::PreVoteRequest { campaign, last } => (*campaign, last, true),
        Body::VoteRequest { last, .. } => (message.term, last, false),
        _ => return None,
    };
    Some(VoteRequest {
        term: term.0,
        candidate_id: message.from.0,
        last_log_index: last.index.0,
        last_log_term: last.term.0,
        pre_vote,
        to: message.to.0,
    })
}

fn vote_response(message: &Message) -> Option<VoteResponse> {
    let (term, granted, pre_vote) = match &message.body {
        Body::PreVoteAnswer { campaign, granted } => (*campaign, *granted, true),
        Body::VoteAnswer { granted } => (message.term, *granted, false),
        _ => return None,
    };
    Some(VoteResponse { term: term.0, voter_id: message.from.0, granted, pre_vote })
}

fn entry(entry: &LogEntry) -> Entry {
    let command = match entry.kind {
        EntryKind::Noop => Command::default(),
        EntryKind::Config => Command { kind: "Members".into(), ..Command::default() },
        EntryKind::Command => command(&entry.payload),
    };
    Entry { term: entry.term.0, command, index: entry.index.0 }
}

fn command(payload: &Bytes) -> Command {
    let Ok(decoded) = KvCommand::decode(payload.clone()) else {
        return Command { kind: "Undecodable".into(), ..Command::default() };
    };
    let described = || Command::described(text(kvraft_kv::describe(payload).as_bytes()));
    let keyed = |kind: &str, key, val| Command {
        kind: kind.into(),
        key: text(key),
        val,
        ..Command::default()
    };
    let command = match &decoded.request {
        Request::Put(put) => keyed("Put", &put.key, text(&put.value)),
        Request::DeleteRange(delete) => keyed("Delete", &delete.key, described().val),
        Request::Txn(txn) => match (&txn.compare[..], &txn.success[..], &txn.failure[..]) {
            // `replicate-reads` appends a get in this form.
            ([], [RequestOp::Range(range)], []) if range.range_end.is_empty() => {
                keyed("Get", &range.key, String::new())
            }
            _ => described(),
        },
        _ => described(),
    };
    let client_info = |session: SessionOp| ClientInfo {
        session: Some(session.client.0),
        op_id: session.op.0,
        ..ClientInfo::default()
    };
    Command { client_info: decoded.session.map(client_info).unwrap_or_default(), ..command }
}

/// Returns the actions for a Raft event.
pub(super) fn event(me: MemberId, event: &Event) -> Vec<Action> {
    let server_id = me.0;
    let term = |term: &Term| Some(term.0);
    vec![match event {
        Event::BecameLeader { term: of } => {
            let leads = Action::BecameLeader { server_id, term: term(of) };
            return vec![Action::NoOpRequest {}, leads];
        }
        Event::BecameFollower { term: of, leader } => {
            let leader_id = leader.map(|leader| leader.0);
            Action::BecameFollower { server_id, term: term(of), leader_id }
        }
        Event::BecamePreCandidate { term } => {
            Action::BecamePreCandidate { server_id, term: term.0 }
        }
        Event::BecameCandidate { term } => Action::BecameCandidate { server_id, term: term.0 },
        Event::QuorumLost { term } => Action::QuorumLost { server_id, term: term.0 },
        Event::CommitAdvanced { commit } => Action::CommitAdvanced { server_id, index: commit.0 },
        Event::LogTruncated { first, .. } => {
            Action::LogTruncated { server_id, first_index: first.0 }
        }
        Event::SnapshotInstalled { position } => {
            let index = position.index.0;
            let term = position.term.0;
            Action::SnapshotInstalled { server_id, index, term }
        }
        _ => return Vec::new(),
    }]
}

/// The client and the operation of a request.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// The client's name. Empty unless the client traces.
    client_id: String,
    /// 0 if the request has no session.
    session: Option<u64>,
    op_id: u64,
}

impl Caller {
    pub(crate) fn new(metadata: &HeaderMap, session: Option<SessionOp>) -> Self {
        let text_of = |key| str::from_utf8(metadata.get(key)?.as_bytes()).ok();
        let token = text_of(METADATA_TRACE).and_then(|token| Token::from_base64(token).ok());
        let name =
            token.as_ref().map(|token| &*token.sender).or_else(|| text_of(METADATA_TRACE_NAME));
        Self {
            client_id: name.filter(|name| is_identity(name)).unwrap_or_default().to_owned(),
            session: Some(session.map_or(0, |session| session.client.0)),
            op_id: session.map_or(0, |session| session.op.0),
        }
    }
}

/// The trace fields of a client's put.
#[derive(Clone, Debug)]
pub(crate) struct TracedPut {
    caller: Caller,
    key: String,
    value: String,
}

impl TracedPut {
    pub(crate) fn new(caller: Caller, key: &[u8], value: &[u8]) -> Self {
        Self { caller, key: text(key), value: text(value) }
    }

    pub(crate) fn received(&self) -> Action {
        let Self { caller: Caller { client_id, session, op_id }, key, value } = self.clone();
        Action::PutRecvd { client_id, op_id, key, value, session }
    }

    pub(crate) fn committed(self, revision: i64) -> Action {
        let Self { caller: Caller { client_id, session, op_id }, key, value } = self;
        Action::PutCommitted { client_id, op_id, key, value, revision: Some(revision), session }
    }
}

/// The trace fields of a client's single-key get.
#[derive(Clone, Debug)]
pub(crate) struct TracedGet {
    caller: Caller,
    key: String,
}

impl TracedGet {
    pub(crate) fn new(caller: Caller, key: &[u8]) -> Self {
        Self { caller, key: text(key) }
    }

    pub(crate) fn received(&self) -> Action {
        let Self { caller: Caller { client_id, session, op_id }, key } = self.clone();
        Action::GetRecvd { client_id, op_id, key, session }
    }

    /// Returns the action for the get's result. A missing value is recorded as an empty string.
    pub(crate) fn answered(self, value: Option<&[u8]>) -> Action {
        let Self { caller: Caller { client_id, session, op_id }, key } = self;
        let value = value.map(text).unwrap_or_default();
        Action::GetCommitted { client_id, op_id, key, value, session }
    }
}
