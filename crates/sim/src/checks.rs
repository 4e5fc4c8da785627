//! Raft's safety properties, checked on every event against the actual disk contents.
//!
//! Quorums are counted under the active configuration, which `members` reads from the log entries.

pub(crate) mod backups;
pub(crate) mod change_requests;
pub(crate) mod crash_trials;
pub(crate) mod fair_shares;
pub(crate) mod history;
pub(crate) mod idle;
pub(crate) mod placement;
pub(crate) mod prefix_quotas;
pub(crate) mod space;
pub(crate) mod states;
pub(crate) mod syncing;
pub(crate) mod table_trials;
pub(crate) mod versions;

mod members;
mod steps;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, Index, MemberId, Members, Position, Term, Write};
use kvraft_kv::{Command, Request};
use kvraft_raft::{AppendOutcome, Body, Message};
use kvraft_store::Note;

use crate::{
    checks::syncing::Syncing,
    types::violation::{Check, Violation},
    world::{server::Found, shadow_log::ShadowLog},
};

/// An entry of the cluster's committed log.
#[derive(Clone, Debug)]
pub(crate) struct CommittedEntry {
    pub(crate) term: Term,
    pub(crate) kind: EntryKind,
    pub(crate) payload: Bytes,
    checksum: u32,
    /// The current term of the first server that reported the entry as committed. The commit
    /// happened in this term or earlier.
    committed_in: Term,
}

impl CommittedEntry {
    pub(crate) fn new(entry: &Entry, committed_in: Term) -> Self {
        let Entry { term, kind, payload, checksum, .. } = entry.clone();
        Self { term, kind, payload, checksum, committed_in }
    }

    /// Converts this committed entry to an `Entry` with the given log index.
    pub(crate) fn at(&self, index: Index) -> Entry {
        Entry::new(self.term, index, self.kind, self.payload.clone())
    }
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
pub(crate) struct VersionRaise {
    pub(crate) index: Index,
    pub(crate) version: u32,
    /// The active configuration at that index.
    pub(crate) members: Arc<Members>,
}

/// Cluster-wide observations since the start of the run.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    leaders: BTreeMap<Term, MemberId>,
    votes: BTreeMap<(MemberId, Term), MemberId>,
    /// The committed log. The entry with index 1 is `agreed[0]`.
    agreed: Vec<CommittedEntry>,
    logs: BTreeMap<MemberId, ServerLog>,
    /// Every configuration entry ever appended. A position identifies an entry: two logs have the
    /// same entry at the same position.
    configurations: BTreeMap<(Index, Term), Arc<Members>>,
    /// The term and last observed commit index of each leader.
    commits: BTreeMap<MemberId, (Term, Index)>,
    /// The highest commit index whose entry was checked to be durable on a quorum.
    commit_max: Index,
    /// Terms whose leader has committed an entry of its own.
    settled_terms: BTreeSet<Term>,
    /// Coverage counters of the checks. A check that never runs cannot find bugs.
    pub(crate) counts: crate::Sometimes,
    /// The cluster version according to the committed log.
    cluster_version: u32,
    /// Entries that raised the cluster version and have not been checked yet.
    raises: Vec<VersionRaise>,
    violations: Vec<Violation>,
    pub(crate) syncing: Syncing,
}

impl Checks {
    pub(crate) fn add_server(&mut self, id: MemberId, bootstrap: Members) {
        let (durable, written) = (ShadowLog::default(), ShadowLog::default());
        let (bootstrap, is_lost) = (Arc::new(bootstrap), false);
        let logs = ServerLog { durable, durable_before_damage: None, written, bootstrap, is_lost };
        let before = self.logs.insert(id, logs);
        assert!(before.is_none(), "member ids are unique");
    }

    /// Records the permanent loss of a server's disk. Its entries still count toward commits in
    /// progress, because a quorum tolerates the loss of a minority.
    pub(crate) fn on_destroyed(&mut self, id: MemberId) {
        self.log_mut(id).is_lost = true;
    }

    pub(crate) fn agreed(&self) -> &[CommittedEntry] {
        &self.agreed
    }

    pub(crate) fn leader_count(&self) -> usize {
        self.leaders.len()
    }

    fn logs(&self, server: MemberId) -> &ServerLog {
        self.logs.get(&server).expect("every server is added before it starts")
    }

    fn log_mut(&mut self, server: MemberId) -> &mut ServerLog {
        self.logs.get_mut(&server).expect("every server is added before it starts")
    }

    /// Whether a server has ever made an entry durable.
    pub(crate) fn has_log(&self, server: MemberId) -> bool {
        self.logs.get(&server).is_some_and(|logs| logs.durable.last() > Position::ZERO)
    }

    pub(crate) fn durable(&self, server: MemberId) -> &ShadowLog {
        &self.logs(server).durable
    }

    /// Whether the durable log of `server` is at least as up to date as both the durable log and
    /// the unsynced log of `other`.
    pub(crate) fn is_as_up_to_date(&self, server: MemberId, other: MemberId) -> bool {
        let of = |id| self.logs.get(&id);
        of(server).zip(of(other)).is_some_and(|(server, other)| {
            other.written.last().max(other.durable.last()) <= server.durable.last()
        })
    }

    pub(crate) fn on_synced(&mut self, server: MemberId, write: &Write) {
        self.log_mut(server).durable.on_synced(write);
    }

    /// Records a journal reset after a snapshot.
    pub(crate) fn on_reset(&mut self, server: MemberId, position: Position) {
        let logs = self.log_mut(server);
        logs.durable.on_reset(position);
        logs.written.on_reset(position);
    }

    /// Checks a server's recovered state. `may_miss` allows entries to be missing, because the disk
    /// was damaged and recovery reported the loss.
    pub(crate) fn on_recovered(&mut self, server: MemberId, found: &Found, may_miss: bool) {
        let logs = self.log_mut(server);
        if may_miss && logs.durable_before_damage.is_none() {
            logs.durable_before_damage = Some(logs.durable.clone());
        }
        let recovered = logs.durable.on_found(found, may_miss);
        logs.written = logs.durable.clone();
        self.counts.recoveries_checked += 1;
        if let Err(detail) = recovered {
            self.fail(Check::SyncedSurvives, format!("server {server}: {detail}"));
        }
    }

    /// Checks that a server with an undamaged disk reports no data loss.
    pub(crate) fn on_notes(&mut self, server: MemberId, notes: &[Note]) {
        if let Some(note) = Self::loss(notes) {
            let detail = format!("server {server} reports data loss on an undamaged disk: {note}");
            self.fail(Check::SyncedSurvives, detail);
        }
    }

    /// The first recovery note that indicates data loss.
    pub(crate) fn loss(notes: &[Note]) -> Option<&Note> {
        let is_loss = |note: &&Note| match note {
            Note::TableSetAside { .. }
            | Note::StateMissing { .. }
            | Note::LogIncomplete { .. }
            | Note::JournalCut { .. }
            | Note::EndLost { .. }
            | Note::Damaged { .. } => true,
            Note::TornTail { .. }
            | Note::InstallRolledForward { .. }
            | Note::NewCluster { .. }
            | Note::LeftoverRemoved { .. } => false,
        };
        notes.iter().find(is_loss)
    }

    pub(crate) fn fail(&mut self, check: Check, detail: String) {
        self.violations.push(Violation::new(check, detail));
    }

    pub(crate) fn report(&mut self, result: Result<(), Violation>) {
        self.violations.extend(result.err());
    }

    pub(crate) fn first_violation(&mut self) -> Option<Violation> {
        (!self.violations.is_empty()).then(|| self.violations.swap_remove(0))
    }

    fn committed_at_index(&self, index: Index) -> Option<&CommittedEntry> {
        let slot = usize::try_from(index.0.checked_sub(1)?).ok()?;
        self.agreed.get(slot)
    }

    /// Checks a server that reports becoming leader. `last` is the position of its last log entry,
    /// or `None` if it lost leadership again in the same call of `step`, which may have truncated
    /// its log.
    pub(crate) fn on_leader(&mut self, server: MemberId, term: Term, last: Option<Position>) {
        let first = *self.leaders.entry(term).or_insert(server);
        if first != server {
            let detail = format!("servers {first} and {server} both lead in term {term}");
            self.fail(Check::OneLeaderPerTerm, detail);
        }
        let Some(last) = last else { return };
        self.check_election(server, term);
        // A leader may win its election after a later term has already committed entries, so it
        // only needs the entries committed in terms before its own. By the log matching property,
        // checking the last of those entries suffices. Both index and term must match, because a
        // log with uncommitted entries from an old term can reach the same index.
        let earlier = self.agreed.iter().rposition(|agreed| agreed.committed_in < term);
        let Some(slot) = earlier else { return };
        let committed = Position::new(self.agreed[slot].term, Index(slot as u64 + 1));
        if !self.logs(server).written.holds(committed) {
            let detail = format!(
                "leader {server} of term {term} with a log up to {last} lacks committed \
                     entry {committed}"
            );
            self.fail(Check::LeaderCompleteness, detail);
        }
    }

    pub(crate) fn on_message(&mut self, message: &Message) {
        let (from, term) = (message.from, message.term);
        match &message.body {
            Body::VoteRequest { .. } => self.on_vote(from, term, from),
            Body::VoteAnswer { granted: true } => self.on_vote(from, term, message.to),
            Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } }
            | Body::HeartbeatAnswer { matched, .. } => {
                let matched = *matched;
                self.counts.acknowledgements_checked += 1;
                if !self.durable(from).holds(matched) {
                    let durable = self.durable(from).last();
                    let detail = format!(
                        "server {from} acknowledged {matched}, but its log is synced only \
                         up to {durable}"
                    );
                    self.fail(Check::PromiseIsDurable, detail);
                }
            }
            Body::PreVoteRequest { .. }
            | Body::PreVoteAnswer { .. }
            | Body::VoteAnswer { granted: false }
            | Body::Append { .. }
            | Body::AppendAnswer { outcome: AppendOutcome::Conflict { .. } }
            | Body::Heartbeat { .. }
            | Body::CommitNotice { .. }
            | Body::SnapshotWanted
            | Body::ReadRequest { .. }
            | Body::ReadAnswer { .. }
            | Body::TimeoutNow
            | Body::SnapshotNotice { .. } => {}
        }
    }

    fn on_vote(&mut self, voter: MemberId, term: Term, candidate: MemberId) {
        let first = *self.votes.entry((voter, term)).or_insert(candidate);
        if first != candidate {
            let detail = format!("server {voter} voted for {first} and {candidate} in term {term}");
            self.fail(Check::OneVotePerTerm, detail);
        }
        self.counts.votes_checked += 1;
        let durable = self.durable(voter).hard_state();
        let kept = durable.term == term && durable.vote == Some(candidate);
        if durable.term <= term && !kept {
            let detail = format!(
                "server {voter} voted for {candidate} in term {term}, but its synced hard \
                 state is {durable:?}"
            );
            self.fail(Check::PromiseIsDurable, detail);
        }
    }

    pub(crate) fn on_committed(&mut self, server: MemberId, term: Term, entries: &[Entry]) {
        for entry in entries {
            let agreed =
                self.committed_at_index(entry.index).map(|agreed| (agreed.term, agreed.checksum));
            if let Some((was, checksum)) = agreed {
                self.counts.commits_checked += 1;
                if was != entry.term || checksum != entry.checksum {
                    let position = entry.position();
                    let detail = format!(
                        "server {server} commits {position}, which differs from the committed \
                         entry of term {was}"
                    );
                    self.fail(Check::CommittedNeverChanges, detail);
                }
                continue;
            }
            self.on_first_commit(server, term, entry);
        }
    }

    fn on_first_commit(&mut self, server: MemberId, term: Term, entry: &Entry) {
        let expected = Index(self.agreed.len() as u64 + 1);
        if entry.index != expected {
            let detail = format!(
                "server {server} commits {}, but the next index to commit is {expected}",
                entry.position()
            );
            self.fail(Check::CommittedNeverChanges, detail);
            return;
        }
        if self.commit_max < entry.index {
            let (position, commit_max) = (entry.position(), self.commit_max);
            let detail =
                format!("server {server} applies {position} beyond commit index {commit_max}");
            self.fail(Check::CommittedIsDurable, detail);
        }
        if entry.kind == EntryKind::Command
            && let Ok(command) = Command::decode(entry.payload.clone())
            && let Request::RaiseVersion { version } = command.request
            && self.cluster_version < version
        {
            self.cluster_version = version;
            let (_, members) = self.committed_members();
            self.raises.push(VersionRaise { index: entry.index, version, members });
        }
        self.agreed.push(CommittedEntry::new(entry, term));
    }

    /// The cluster version according to the committed log, or 0 if it was never raised.
    pub(crate) fn cluster_version(&self) -> u32 {
        self.cluster_version
    }

    pub(crate) fn take_raises(&mut self) -> Vec<VersionRaise> {
        std::mem::take(&mut self.raises)
    }

    /// Resets the tracked leader term and commit index of a server that restarts.
    pub(crate) fn on_crash(&mut self, server: MemberId) {
        self.commits.remove(&server);
    }
}
