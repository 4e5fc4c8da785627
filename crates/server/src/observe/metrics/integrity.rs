//! Metrics and log lines of scrubbing, repair and hash comparison.

use std::{
    sync::atomic::AtomicU64,
    time::{Duration, Instant},
};

use kvraft_base::{Index, MemberId};
use kvraft_kv::{LostRecord, LostRecords, Request};
use kvraft_raft::Status;
use kvraft_replica::{DamageStatus, HashKind, IntegrityEvent, StoredPart};
use kvraft_store::Note;
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::{TypedMetric, counter::Counter, gauge::Gauge};

use super::Registry;
use crate::observe::logs::hex;

/// How long damage counts as recent, even after its repair.
const RECENT_DAMAGE_TIME: Duration = Duration::from_hours(1);

/// The most lost records that are logged at a time. The others follow as these are removed.
const LOGGED_COUNT_MAX: usize = 100;

/// One series for each of [`StoredPart::ALL`].
type PerPart<M> = [M; StoredPart::ALL.len()];

/// The damage that a start has found, and that is counted as repaired once its data is restored.
#[derive(Default)]
struct Unrestored {
    journal_count: u64,
    table_count: u64,
    /// The commit index at the start. A table that is rebuilt from the journal must reach it.
    commit: Option<Index>,
}

pub(crate) struct Integrity {
    damaged: PerPart<Gauge<u64, AtomicU64>>,
    found: PerPart<Counter>,
    last_found_at: Mutex<Option<Instant>>,
    repaired: PerPart<Counter>,
    unrestored: Mutex<Unrestored>,
    lost_records: Gauge<u64, AtomicU64>,
    lost: RwLock<LostRecords>,
    first_lost_revision: Gauge,
    removed: Counter,
    scrubbed_bytes: Counter,
    passes: Counter,
    comparisons: Counter,
    mismatches: Counter,
}

fn per_part<M>(r: &mut Registry, name: &str, help: &str) -> PerPart<M>
where
    M: prometheus_client::registry::Metric + TypedMetric + Clone + Default,
{
    let metrics = StoredPart::ALL.map(|_| M::default());
    let labels = StoredPart::ALL.map(|part| vec![("part", part.name().to_owned())]);
    r.family(name, help, labels.into_iter().zip(metrics.clone()));
    metrics
}

impl Integrity {
    pub(super) fn new(r: &mut Registry) -> Self {
        Self {
            damaged: per_part(r, "kvraft_damaged_pieces", "Damaged records, blocks or segments"),
            found: per_part(r, "kvraft_damage_found_total", "Damaged pieces found"),
            last_found_at: Mutex::default(),
            repaired: per_part(r, "kvraft_damage_repaired_total", "Damaged pieces repaired"),
            unrestored: Mutex::default(),
            lost_records: r
                .create("kvraft_lost_records", "Damaged records that no peer has supplied"),
            lost: RwLock::default(),
            first_lost_revision: r.create(
                "kvraft_first_lost_revision",
                "The revision of the oldest lost record, or 0",
            ),
            removed: r.create(
                "kvraft_damage_removed_total",
                "Damaged records that a compaction removed before any repair",
            ),
            scrubbed_bytes: r.create("kvraft_scrubbed_bytes_total", "Bytes verified on the disk"),
            passes: r.create("kvraft_scrub_passes_total", "Complete passes over all stored data"),
            comparisons: r.create(
                "kvraft_hash_comparisons_total",
                "Comparisons on this leader in which a majority had the same hash",
            ),
            mismatches: r
                .create("kvraft_hash_mismatches_total", "Divergences that this leader has found"),
        }
    }

    pub(super) fn collect(&self, scrape: &mut Registry, raft: &Status) {
        let help = "1 while this server has no table, and waits for a snapshot";
        scrape.flag("kvraft_state_missing", help, raft.state_missing);
        let last_found_at = *self.last_found_at.lock();
        let is_recent = last_found_at.is_some_and(|at| at.elapsed() < RECENT_DAMAGE_TIME);
        scrape.flag("kvraft_recent_damage", "1 if damage was found in the last hour", is_recent);
    }

    fn count_found(&self, part: StoredPart, count: u64) {
        self.found[part as usize].inc_by(count);
        *self.last_found_at.lock() = Some(Instant::now());
    }

    /// Describes the damaged records that no peer has supplied, if there are any.
    pub(crate) fn data_loss(&self) -> Option<String> {
        let count = self.lost_records.get();
        (count > 0).then(|| format!("no intact copy found for {count} of the stored records"))
    }

    /// Whether applying `request` may have to wait for a lost record.
    pub(crate) fn needs_lost_record(&self, request: &Request) -> bool {
        self.lost.read().are_needed_by(request)
    }

    pub(crate) fn has_damaged_records(&self) -> bool {
        self.damaged[StoredPart::Records as usize].get() > 0
    }

    /// Logs the findings of a start, and counts the damage among them. Damage that ends a process
    /// is visible to alerts only here.
    pub(crate) fn on_recovered(&self, notes: &[Note]) {
        for note in notes {
            tracing::warn!("recovery: {note}");
            let part = match note {
                Note::TableSetAside { .. } => StoredPart::Table,
                Note::Damaged { .. } => StoredPart::Journal,
                _ => continue,
            };
            self.count_found(part, 1);
        }
        let count = |is_match: fn(&Note) -> bool| notes.iter().filter(|it| is_match(it)).count();
        let has_gap = count(|note| matches!(note, Note::LogIncomplete { .. })) > 0;
        let has_lost_tail = count(|note| matches!(note, Note::TailLost { .. })) > 0;
        if has_gap || has_lost_tail {
            tracing::warn!(
                "the log is damaged. If all members run and no leader is elected, follow \
                 'Damaged logs block the election' in docs/guides/operations.md"
            );
        }
        let mut unrestored = self.unrestored.lock();
        unrestored.table_count = count(|note| matches!(note, Note::TableSetAside { .. })) as u64;
        // Only a log with a known end can be shown to be restored. A lost tail ends with the next
        // election, even if no member had a copy of it.
        if has_gap && !has_lost_tail {
            unrestored.journal_count = count(|note| matches!(note, Note::Damaged { .. })) as u64;
        }
    }

    /// Counts the damage that the start has found as repaired, once `raft` has the data again.
    pub(crate) fn count_restored(&self, raft: &Status) {
        let mut unrestored = self.unrestored.lock();
        let commit = *unrestored.commit.get_or_insert(raft.commit);
        let has_state = !raft.state_missing && raft.applied >= commit;
        let Unrestored { journal_count, table_count, .. } = &mut *unrestored;
        for (part, pending, is_restored) in [
            (StoredPart::Journal, journal_count, !raft.log_incomplete),
            (StoredPart::Table, table_count, has_state),
        ] {
            if is_restored && *pending > 0 {
                let count = std::mem::take(pending);
                self.on_event(&IntegrityEvent::Repaired { part, count, from: None });
            }
        }
    }

    pub(crate) fn on_event(&self, event: &IntegrityEvent) {
        match event {
            IntegrityEvent::Scrubbed(size_bytes) => _ = self.scrubbed_bytes.inc_by(*size_bytes),
            IntegrityEvent::PassFinished { size_bytes, took } => {
                self.passes.inc();
                tracing::info!(size_bytes, ?took, "scrub finished");
            }
            IntegrityEvent::Found { part, count, damage } => {
                self.count_found(*part, *count);
                let part = part.name();
                tracing::warn!(part, count, first = %damage, "found damaged data; check the disk");
            }
            IntegrityEvent::Repaired { part, count, from } => {
                self.repaired[*part as usize].inc_by(*count);
                let part = part.name();
                let peer = from.map(hex);
                tracing::info!(part, count, peer, "repaired damaged data");
            }
            IntegrityEvent::Removed(count) => {
                self.removed.inc_by(*count);
                tracing::info!(count, "a compaction has removed damaged records");
            }
            IntegrityEvent::Lost(lost) => self.on_lost(lost),
            IntegrityEvent::Status(status) => self.on_status(status),
            IntegrityEvent::Rebuilding { source } => tracing::warn!(
                source = source.map_or_else(|| "journal".to_owned(), hex),
                "damage cannot be repaired in place; exiting to rebuild the table"
            ),
            IntegrityEvent::Compared(kind) => {
                self.comparisons.inc();
                tracing::debug!(?kind, "a majority has the same hash");
            }
            IntegrityEvent::Diverged { kind, index, member } => {
                self.mismatches.inc();
                log_divergence(*kind, index.0, *member);
            }
        }
    }

    fn on_status(&self, status: &DamageStatus) {
        for (gauge, count) in self.damaged.iter().zip(status.piece_counts) {
            gauge.set(count);
        }
        let count = status.lost_record_count;
        let previous_count = self.lost_records.set(count);
        if previous_count == 0 && count > 0 {
            tracing::error!(
                count,
                "no peer has supplied an intact copy of damaged records; requests that need them \
                 fail. Start or reconnect the other members, if any. Without a copy, follow the \
                 advice in each 'lost record' line. If there is none, stop the server and run \
                 'kvraft export salvaged.db --data-dir DIR --salvage'"
            );
        }
    }

    /// Replaces the list of lost records, and logs those that are new.
    fn on_lost(&self, lost: &LostRecords) {
        let before = std::mem::replace(&mut *self.lost.write(), lost.clone());
        let first = lost.as_slice().iter().map(|record| record.revision.0).min();
        self.first_lost_revision.set(first.unwrap_or(0));
        let was_logged = |record: &LostRecord| {
            before.as_slice().iter().take(LOGGED_COUNT_MAX).any(|logged| logged == record)
        };
        let logged = lost.as_slice().iter().take(LOGGED_COUNT_MAX);
        logged.filter(|record| !was_logged(record)).for_each(log_lost);
    }
}

fn log_lost(record: &LostRecord) {
    let key = record.key.escape_ascii();
    let revision = record.revision.0;
    match record.obsolete_at.map(|at| at.0) {
        None => tracing::error!(
            %key,
            revision,
            "lost record: the current value of a key is damaged. If no member has a copy, \
             overwrite or delete the key without --prev-kv, and run the compaction that is logged \
             next"
        ),
        Some(at) if record.is_tombstone => tracing::error!(
            %key,
            revision,
            "lost record: the deletion of a key is damaged. If no member has a copy, write any \
             key, and delete the older history with 'kvraft compact {at} --physical'"
        ),
        Some(at) => tracing::error!(
            %key,
            revision,
            "lost record: an old value of a key is damaged. If no member has a copy, delete the \
             older history with 'kvraft compact {at} --physical'"
        ),
    }
}

fn log_divergence(kind: HashKind, index: u64, member: MemberId) {
    let hash = match kind {
        HashKind::State => "state",
        HashKind::Records => "HashKV",
    };
    if member == MemberId::ZERO {
        tracing::error!(
            hash,
            index,
            "members have diverged and no majority agrees; raising the CORRUPT alarm. Compare them \
             with 'etcdctl endpoint hashkv --cluster', and replace those that are wrong"
        );
    } else {
        tracing::error!(
            member = %hex(member),
            hash,
            index,
            "member has diverged from the majority; raising the CORRUPT alarm. Replace it with a \
             new member on an empty data directory, then run 'etcdctl alarm disarm'"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kvraft_base::{Members, Position, Term};
    use kvraft_raft::{Membership, RoleName};

    use super::*;
    use crate::observe::logs::tests::capture;

    /// A follower that knows 9 entries to be committed.
    fn status(applied: u64, state_missing: bool, log_incomplete: bool) -> Status {
        let members = Arc::new(Members::new([MemberId(1)]).unwrap());
        Status {
            id: MemberId(1),
            term: Term(1),
            vote: None,
            role: RoleName::Follower,
            leader: None,
            last: Position::new(Term(1), Index(9)),
            commit: Index(9),
            durable: Index(9),
            applied: Index(applied),
            released: Position::ZERO,
            state_missing,
            log_incomplete,
            membership: Membership { index: Index::ZERO, members, committed: true },
            transfer: None,
            lease_until: None,
            peers: Vec::new(),
        }
    }

    /// The number of repairs after each status.
    fn repairs<const N: usize>(notes: &[Note], statuses: [Status; N]) -> [u64; N] {
        let integrity = Integrity::new(&mut Registry::default());
        integrity.on_recovered(notes);
        statuses.map(|status| {
            integrity.count_restored(&status);
            integrity.repaired.iter().map(Counter::get).sum()
        })
    }

    #[test]
    fn table_that_was_set_aside_is_repaired_once_its_state_is_applied_again() {
        let path = String::new();
        let detail = String::new();
        let released = Position::ZERO;
        let notes = [Note::TableSetAside { path, detail, released }];
        let waiting = status(9, true, false);
        let replaying = status(8, false, false);
        let restored = || status(9, false, false);
        assert_eq!(repairs(&notes, [waiting, replaying, restored(), restored()]), [0, 0, 1, 1]);
    }

    #[test]
    fn damaged_log_is_repaired_only_once_it_reaches_its_known_end() {
        let damaged = || Note::Damaged { path: String::new(), offset: 0, detail: String::new() };
        let gap = || Note::LogIncomplete { last: Position::ZERO, attested: Index(9) };
        let tail = || Note::TailLost { last: Position::ZERO, term: Term(1) };
        for (notes, expected) in [
            (vec![damaged(), gap()], [0, 1]),
            (vec![damaged(), gap(), tail()], [0, 0]),
            (vec![damaged(), tail()], [0, 0]),
            (vec![damaged()], [0, 0]),
        ] {
            let statuses = [status(9, false, true), status(9, false, false)];
            assert_eq!(repairs(&notes, statuses), expected, "{notes:?}");
        }
    }

    #[test]
    fn divergence_names_a_member_only_if_a_majority_agrees() {
        let integrity = Integrity::new(&mut Registry::default());
        for (member, text) in [(MemberId(26), "member=1a"), (MemberId::ZERO, "no majority")] {
            let event = IntegrityEvent::Diverged { kind: HashKind::State, index: Index(9), member };
            let log = capture(|| integrity.on_event(&event));
            assert!(log.contains(text), "{log}");
        }
        assert_eq!(integrity.mismatches.get(), 2);
    }
}
