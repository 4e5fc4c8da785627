//! The setting `log-commands`: logs each client command, its replication and its commit.
//!
//! The lines contain keys and values, but no passwords. Without the setting, no [`CommandLog`]
//! exists, and nothing is decoded or formatted.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, Escaped, MemberId};
use kvraft_kv::{Command, RangeRequest};
use kvraft_raft::{Body, Event, Message};
use kvraft_replica::Frame;

use super::logs::hex;

/// The number of entries that one line shows.
const ENTRY_COUNT_MAX: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct CommandLog {
    is_leader: AtomicBool,
}

impl CommandLog {
    /// Logs a client's command before it is proposed.
    pub(crate) fn on_command(&self, command: &Command) {
        self.log_command(&kvraft_kv::describe(&command.encode()), "");
    }

    /// Logs a read that does not enter the Raft log.
    pub(crate) fn on_read(&self, range: &RangeRequest) {
        let end = if range.range_end.is_empty() { "" } else { ".." };
        let text = format!("Get({}{end}{})", Escaped(&range.key), Escaped(&range.range_end));
        self.log_command(&text, "");
    }

    fn log_command(&self, text: &str, origin: &str) {
        let name = text.split(['(', ' ']).next().unwrap_or_default();
        tracing::info!("({} {name}): received client command={text}{origin}", self.role());
    }

    pub(crate) fn on_frame_sent(to: MemberId, frame: &Bytes) {
        if let Ok(Frame::Raft(messages)) = Frame::decode(frame.clone()) {
            for append in messages.iter().filter_map(describe_append) {
                let to = hex(to);
                tracing::info!(
                    "(Leader AppendEntries): Sending AppendEntries={append} to server {to}"
                );
            }
        }
    }

    pub(crate) fn on_frame_received(&self, from: MemberId, frame: &Bytes) {
        let origin = format!(" from server {}", hex(from));
        match Frame::decode(frame.clone()) {
            Ok(Frame::Raft(messages)) => {
                for append in messages.iter().filter_map(describe_append) {
                    tracing::info!(
                        "(Follower AppendEntries): Received AppendEntries={append}{origin}"
                    );
                }
            }
            Ok(Frame::Forward { command, .. }) => {
                self.log_command(&kvraft_kv::describe(&command), &origin);
            }
            _ => {}
        }
    }

    pub(crate) fn on_event(&self, event: &Event) {
        match event {
            Event::BecameLeader { .. } => self.is_leader.store(true, Ordering::Relaxed),
            Event::BecameFollower { .. }
            | Event::BecamePreCandidate { .. }
            | Event::BecameCandidate { .. } => self.is_leader.store(false, Ordering::Relaxed),
            Event::CommitAdvanced { commit } => {
                tracing::info!("({} Commit): committed up to index {commit}", self.role());
            }
            _ => {}
        }
    }

    fn role(&self) -> &'static str {
        if self.is_leader.load(Ordering::Relaxed) { "Leader" } else { "Follower" }
    }
}

/// Describes an `AppendEntries` request. Returns `None` for a message without entries.
fn describe_append(message: &Message) -> Option<String> {
    let Body::Append { prev, commit, entries } = &message.body else { return None };
    if entries.is_empty() {
        return None;
    }
    let mut shown: Vec<_> = entries.iter().take(ENTRY_COUNT_MAX).map(describe_entry).collect();
    if entries.len() > ENTRY_COUNT_MAX {
        shown.push(format!("and {} more", entries.len() - ENTRY_COUNT_MAX));
    }
    Some(format!(
        "{{Term={}, PrevLogIndex={}, PrevLogTerm={}, Entries=[{}], LeaderCommit={commit}}}",
        message.term,
        prev.index,
        prev.term,
        shown.join(", "),
    ))
}

fn describe_entry(entry: &Entry) -> String {
    let text = match entry.kind {
        EntryKind::Noop => "No-Op".to_owned(),
        EntryKind::Config => "Config".to_owned(),
        EntryKind::Command => kvraft_kv::describe(&entry.payload),
    };
    format!("{}. {text}", entry.index)
}
