//! The simulator's own record of what each server has written and synced, and of what is committed.
//!
//! A server's own status cannot be trusted, because a server that uses the wrong configuration also
//! reports it. Each configuration is therefore decoded from its entry on append. A server's active
//! configuration is the last one in its log, including unsynced writes.
//!
//! Invariant: truncation needs no code here. Configurations are looked up by position, and a
//! truncated position is no longer in the log.

use std::{collections::BTreeMap, sync::Arc};

use kvraft_base::{Entry, EntryKind, Index, MemberId, Members, Position, Term, Write};
use kvraft_raft::Status;

use super::shadow_log::ShadowLog;
use crate::{model::Model, world::host::server::RecoveredState};

/// An index past the end of every log.
const INDEX_END: Index = Index(u64::MAX);

/// A configuration and the index of its entry. The index is 0 for the bootstrap configuration.
pub(crate) type Configured = (Index, Arc<Members>);

/// A transition from one configuration to the next in some server's log.
#[derive(Clone, Debug)]
pub(crate) struct ConfigStep {
    pub(crate) position: Position,
    /// The index of the entry of `before`.
    pub(crate) before_index: Index,
    pub(crate) before: Arc<Members>,
    pub(crate) next: Arc<Members>,
}

/// One call of `Node::step`.
pub(crate) struct Turn<'a> {
    pub(crate) status: &'a Status,
    pub(crate) term_at_commit: Option<Term>,
    pub(crate) writes: &'a [&'a Write],
    /// The active configuration before and after the call.
    pub(crate) active: [Configured; 2],
    /// The configurations that no server had appended before.
    pub(crate) steps: Vec<ConfigStep>,
}

/// The simulator's view of one server's log.
#[derive(Debug)]
struct ServerLog {
    /// The synced log.
    durable: ShadowLog,
    /// The synced log before the disk was damaged. Its entries were acknowledged, so they still
    /// count toward a commit quorum. Kept until the server has recovered all entries.
    durable_before_damage: Option<ShadowLog>,
    /// The log including writes that are not yet synced. Raft bases its decisions on this log.
    written: ShadowLog,
    /// The configuration that applies if the log contains none.
    bootstrap: Arc<Members>,
    /// Whether the log is permanently lost.
    is_lost: bool,
}

#[derive(Debug)]
pub(crate) struct Ledger {
    /// The committed log. The entry with index 1 is `agreed[0]`.
    agreed: Vec<Entry>,
    /// The total size of its payloads.
    pub(crate) size_bytes: u64,
    /// The state that the committed log implies.
    pub(crate) model: Model,
    committed_members: Configured,
    logs: BTreeMap<MemberId, ServerLog>,
    /// Every configuration entry ever appended. A position identifies an entry: two logs have the
    /// same entry at the same position.
    configurations: BTreeMap<(Index, Term), Arc<Members>>,
    /// Every entry that was appended and is not committed, with the position before it.
    uncommitted: BTreeMap<Position, (Position, Entry)>,
}

impl Ledger {
    pub(in crate::world) fn new(members: Members) -> Self {
        let committed_members = (Index::ZERO, Arc::new(members));
        Self {
            agreed: Vec::new(),
            size_bytes: 0,
            model: Model::default(),
            committed_members,
            logs: BTreeMap::new(),
            configurations: BTreeMap::new(),
            uncommitted: BTreeMap::new(),
        }
    }

    pub(crate) fn agreed(&self) -> &[Entry] {
        &self.agreed
    }

    /// The index of the last committed entry.
    pub(crate) fn end(&self) -> Index {
        Index(self.agreed.len() as u64)
    }

    pub(crate) fn committed_entry(&self, index: Index) -> Option<&Entry> {
        self.agreed.get(usize::try_from(index.0.checked_sub(1)?).ok()?)
    }

    /// Whether the entry at this position is in the committed log.
    pub(crate) fn is_committed_at(&self, position: Position) -> bool {
        self.committed_entry(position.index).is_some_and(|agreed| agreed.term == position.term)
    }

    /// The log that ends at `last`: its committed prefix, and the other entries. `None` if no server
    /// has appended that entry.
    pub(crate) fn log_upto(&self, mut last: Position) -> Option<(&[Entry], Vec<&Entry>)> {
        let mut rest = Vec::new();
        while last.index > Index::ZERO && !self.is_committed_at(last) {
            let (previous, entry) = self.uncommitted.get(&last)?;
            rest.push(entry);
            last = *previous;
        }
        rest.reverse();
        Some((self.agreed.get(..usize::try_from(last.index.0).ok()?)?, rest))
    }

    /// The entries after `index` in a server's written log, last first.
    pub(crate) fn entries_after(
        &self,
        server: MemberId,
        index: Index,
    ) -> impl Iterator<Item = &Entry> {
        let (committed, rest) = self.log_upto(self.written(server).last()).unwrap_or_default();
        committed.iter().chain(rest).rev().take_while(move |entry| entry.index > index)
    }

    pub(crate) fn committed_members(&self) -> Configured {
        self.committed_members.clone()
    }

    pub(crate) fn configuration_at(&self, position: Position) -> Option<&Members> {
        self.configurations.get(&(position.index, position.term)).map(Arc::as_ref)
    }

    fn logs(&self, server: MemberId) -> &ServerLog {
        self.logs.get(&server).expect("every server is added before it starts")
    }

    fn logs_mut(&mut self, server: MemberId) -> &mut ServerLog {
        self.logs.get_mut(&server).expect("every server is added before it starts")
    }

    /// Whether a server has ever made an entry durable.
    pub(crate) fn has_log(&self, server: MemberId) -> bool {
        self.logs.get(&server).is_some_and(|logs| logs.durable.last() > Position::ZERO)
    }

    pub(crate) fn durable(&self, server: MemberId) -> &ShadowLog {
        &self.logs(server).durable
    }

    pub(crate) fn written(&self, server: MemberId) -> &ShadowLog {
        &self.logs(server).written
    }

    /// Whether a server has synced this entry, even if its disk was damaged since.
    pub(crate) fn has_synced(&self, server: MemberId, position: Position) -> bool {
        self.logs.get(&server).is_some_and(|logs| {
            let once = logs.durable_before_damage.as_ref();
            logs.durable.holds(position) || once.is_some_and(|once| once.holds(position))
        })
    }

    /// Whether the durable log of `server` is at least as up to date as both the durable log and
    /// the unsynced log of `other`.
    pub(crate) fn is_as_up_to_date(&self, server: MemberId, other: MemberId) -> bool {
        let of = |id| self.logs.get(&id);
        of(server).zip(of(other)).is_some_and(|(server, other)| {
            other.written.last().max(other.durable.last()) <= server.durable.last()
        })
    }

    /// Every configuration that is or may become active: the last committed one, and all later ones
    /// in any log.
    pub(crate) fn possible_members(&self) -> Vec<Arc<Members>> {
        let (agreed, members) = self.committed_members();
        let after = self.configurations.range((agreed.next(), Term::ZERO)..);
        let base = self.committed_entry(agreed).map(Entry::position);
        let logs = after.filter(|((index, term), _)| {
            let position = Position::new(*term, *index);
            // Ignore logs that lack the committed configuration: their servers cannot become
            // leader.
            let has = |log: &ShadowLog| {
                log.has_entry(position) && base.is_none_or(|base| log.holds(base))
            };
            let mut logs = self.logs.values().filter(|logs| !logs.is_lost);
            logs.any(|logs| has(&logs.durable) || has(&logs.written))
        });
        std::iter::once(members).chain(logs.map(|(_, members)| Arc::clone(members))).collect()
    }

    /// The active configuration in a server's written log.
    pub(crate) fn members_of(&self, server: MemberId) -> Configured {
        self.configuration_before(server, INDEX_END)
    }

    /// The last configuration before `end` in a server's written log.
    pub(crate) fn configuration_before(&self, server: MemberId, end: Index) -> Configured {
        let ServerLog { written, bootstrap, .. } = self.logs(server);
        let mut earlier = self.configurations.range(..(end, Term::ZERO)).rev();
        let found = earlier.find(|((index, term), _)| match written.base().index < *index {
            true => written.has_entry(Position::new(*term, *index)),
            false => self.is_committed_at(Position::new(*term, *index)),
        });
        let (index, members) =
            found.map_or((Index::ZERO, bootstrap), |(at, members)| (at.0, members));
        (index, Arc::clone(members))
    }

    pub(crate) fn add_server(&mut self, id: MemberId, bootstrap: Members) {
        let durable = ShadowLog::default();
        let written = ShadowLog::default();
        let bootstrap = Arc::new(bootstrap);
        let is_lost = false;
        let logs = ServerLog { durable, durable_before_damage: None, written, bootstrap, is_lost };
        assert!(self.logs.insert(id, logs).is_none(), "member ids are unique");
    }

    /// Records the permanent loss of a server's disk. Its entries still count toward commits in
    /// progress, because a quorum tolerates the loss of a minority.
    pub(in crate::world) fn on_destroyed(&mut self, id: MemberId) {
        self.logs_mut(id).is_lost = true;
    }

    pub(crate) fn on_synced(&mut self, server: MemberId, write: &Write) {
        self.logs_mut(server).durable.on_synced(write);
    }

    /// Records a journal reset after a snapshot.
    pub(in crate::world) fn on_reset(&mut self, server: MemberId, position: Position) {
        let logs = self.logs_mut(server);
        logs.durable.on_reset(position);
        logs.written.on_reset(position);
    }

    /// Adopts a server's recovered log. `may_miss` means that the disk was damaged, and that
    /// recovery has reported the loss of entries.
    pub(in crate::world) fn on_recovered(
        &mut self,
        server: MemberId,
        found: &RecoveredState,
        may_miss: bool,
    ) {
        let logs = self.logs_mut(server);
        if may_miss && logs.durable_before_damage.is_none() {
            logs.durable_before_damage = Some(logs.durable.clone());
        }
        let _reported_by_a_check = logs.durable.on_found(found, may_miss);
        logs.written = logs.durable.clone();
    }

    /// Records a call of `Node::step` that requested `writes`.
    pub(in crate::world) fn on_turn<'a>(
        &mut self,
        status: &'a Status,
        term_at_commit: Option<Term>,
        writes: &'a [&'a Write],
    ) -> Turn<'a> {
        let id = status.id;
        if !status.log_incomplete {
            self.logs_mut(id).durable_before_damage = None;
        }
        let before = self.members_of(id);
        let mut steps = Vec::new();
        for write in writes {
            // The first server to write an entry is its leader, which only appends.
            let mut previous = self.written(id).last();
            for entry in &write.entries {
                if !self.is_committed_at(entry.position()) {
                    self.uncommitted
                        .entry(entry.position())
                        .or_insert_with(|| (previous, entry.clone()));
                }
                previous = entry.position();
            }
            self.logs_mut(id).written.on_synced(write);
            for entry in write.entries.iter().filter(|entry| entry.kind == EntryKind::Config) {
                let position = entry.position();
                if self.configuration_at(position).is_none()
                    && let Ok(next) = Members::decode(entry.payload.clone()).map(Arc::new)
                {
                    self.configurations.insert((entry.index, entry.term), Arc::clone(&next));
                    let (before_index, before) = self.configuration_before(id, entry.index);
                    steps.push(ConfigStep { position, before_index, before, next });
                }
            }
        }
        let after = if writes.is_empty() { before.clone() } else { self.members_of(id) };
        Turn { status, term_at_commit, writes, active: [before, after], steps }
    }

    /// Appends an entry to the committed log. Returns false if it is not the next one.
    pub(in crate::world) fn on_committed(&mut self, entry: &Entry) -> bool {
        if entry.index != self.end().next() {
            return false;
        }
        if let Some(members) = self.configurations.get(&(entry.index, entry.term)) {
            self.committed_members = (entry.index, Arc::clone(members));
        }
        self.uncommitted.remove(&entry.position());
        self.size_bytes += entry.payload.len() as u64;
        self.model.apply(entry);
        self.agreed.push(entry.clone());
        true
    }
}
