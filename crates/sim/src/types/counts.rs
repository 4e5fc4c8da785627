//! The values of the counters, for one run or for many.

use std::{collections::BTreeMap, fmt, ops::Index};

use kvraft_history::{History, HistoryEvent, Outcome};
use kvraft_raft::Event;
use kvraft_replica::{IntegrityEvent, TransientState};
use kvraft_store::Note;

use super::{Counter, RequestKind};

/// The name of a case in which a check is relaxed. `checks::exemptions` lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Exemption(pub(crate) &'static str);

/// An event that a run counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Counted {
    Coverage(Counter),
    Exemption(Exemption),
    /// A request has reached a server in a transient state.
    Pair(TransientState, RequestKind),
}

impl From<Counter> for Counted {
    fn from(counter: Counter) -> Self {
        Self::Coverage(counter)
    }
}

impl From<Exemption> for Counted {
    fn from(exemption: Exemption) -> Self {
        Self::Exemption(exemption)
    }
}

/// The number of times that each event has occurred. Index it with a [`Counter`].
#[derive(Clone, PartialEq, Eq)]
pub struct Counts {
    /// An array, because checks update some of these counters on every event.
    coverage: [u64; Counter::ALL.len()],
    /// The nonzero counts of all other events.
    others: BTreeMap<Counted, u64>,
}

impl Default for Counts {
    fn default() -> Self {
        Self { coverage: [0; Counter::ALL.len()], others: BTreeMap::new() }
    }
}

impl Index<Counter> for Counts {
    type Output = u64;

    fn index(&self, counter: Counter) -> &u64 {
        &self.coverage[counter as usize]
    }
}

/// Shows the nonzero coverage counters.
impl fmt::Debug for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.rows().filter(|(_, count)| *count > 0)).finish()
    }
}

impl Counts {
    /// Returns the name and value of each coverage counter, in a fixed order.
    pub fn rows(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Counter::ALL.iter().map(|counter| (counter.name(), self[*counter]))
    }

    /// Returns the value of a coverage counter, or `None` if no counter has this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<u64> {
        Counter::named(name).map(|counter| self[counter])
    }

    /// Adds the counts of another run.
    pub fn add_all(&mut self, other: &Self) {
        for counter in Counter::ALL {
            self.add(*counter, other[*counter]);
        }
        for (event, count) in &other.others {
            self.add(*event, *count);
        }
    }

    pub(crate) fn add(&mut self, event: impl Into<Counted>, count: u64) {
        match event.into() {
            Counted::Coverage(counter) => self.coverage[counter as usize] += count,
            other if count > 0 => *self.others.entry(other).or_default() += count,
            _ => {}
        }
    }

    /// Counts the event once if `applies`, and returns `applies`.
    pub(crate) fn add_if(&mut self, event: impl Into<Counted>, applies: bool) -> bool {
        self.add(event, applies.into());
        applies
    }

    pub(crate) fn get(&self, event: impl Into<Counted>) -> u64 {
        match event.into() {
            Counted::Coverage(counter) => self[counter],
            other => self.others.get(&other).copied().unwrap_or(0),
        }
    }

    pub(crate) fn on_event(&mut self, event: &Event) {
        match event {
            Event::BecameLeader { .. } => self.add(Counter::LeaderElected, 1),
            Event::QuorumLost { .. } => self.add(Counter::QuorumLost, 1),
            Event::DiskHangs { .. } => self.add(Counter::HungLeaders, 1),
            Event::ConflictFound { .. } => self.add(Counter::ConflictFound, 1),
            Event::LogTruncated { .. } => self.add(Counter::LogTruncated, 1),
            Event::AppendLost { .. } => self.add(Counter::AppendLost, 1),
            Event::SnapshotNeeded { .. } => self.add(Counter::SnapshotNeeded, 1),
            Event::SnapshotInstalled { .. } => self.add(Counter::SnapshotInstalled, 1),
            Event::LearnerPromoted { .. } => self.add(Counter::LearnerPromoted, 1),
            Event::TransferDone { .. } => self.add(Counter::TransferDone, 1),
            Event::TransferFailed { .. } => self.add(Counter::TransferFailed, 1),
            _ => {}
        }
    }

    pub(crate) fn on_notes(&mut self, notes: &[Note]) {
        for note in notes {
            match note {
                Note::TableSetAside { .. } => self.add(Counter::TableSetAside, 1),
                Note::StateMissing { .. } => self.add(Counter::StartWithoutState, 1),
                Note::LogIncomplete { .. } | Note::TailLost { .. } => {
                    self.add(Counter::StartWithIncompleteLog, 1)
                }
                Note::JournalCut { .. } => self.add(Counter::JournalDiscarded, 1),
                Note::InstallRolledForward { .. } => self.add(Counter::InstallCompleted, 1),
                _ => {}
            }
        }
    }

    pub(crate) fn on_integrity(&mut self, event: &IntegrityEvent) {
        match *event {
            IntegrityEvent::PassFinished { .. } => self.add(Counter::ScrubPasses, 1),
            IntegrityEvent::Found { count, .. } => self.add(Counter::DamageFound, count),
            IntegrityEvent::Repaired { count, from, .. } => {
                self.add(Counter::RecordsFetched, from.map_or(0, |_| count))
            }
            IntegrityEvent::Rebuilding { .. } => self.add(Counter::Rebuilds, 1),
            IntegrityEvent::Compared(_) => self.add(Counter::HashesCompared, 1),
            _ => {}
        }
    }

    /// Counts how the operations of a finished run ended.
    pub(crate) fn on_history(&mut self, history: &History) {
        for event in history.events() {
            match event {
                HistoryEvent::Completed { outcome: Outcome::Ok(_), .. } => {
                    self.add(Counter::Answered, 1)
                }
                HistoryEvent::Completed { outcome: Outcome::Failed(_), .. } => {
                    self.add(Counter::Failed, 1)
                }
                HistoryEvent::Completed { outcome: Outcome::Unknown(_), .. } => {
                    self.add(Counter::Unknown, 1)
                }
                HistoryEvent::Invoked { .. } | HistoryEvent::Placed { .. } => {}
            }
        }
    }
}
