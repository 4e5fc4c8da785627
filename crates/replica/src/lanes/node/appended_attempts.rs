//! The forwarding attempts that a leader has appended in its term, so that it drops their
//! [further copies](super::resends).
//!
//! This state needs no disk, because a restarted server never leads its old term again.
//!
//! Invariant: an appended attempt is in `numbers` or below `floor`. Raising the floor is always
//! safe, since a dropped attempt only waits for its client's timeout.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvraft_base::{MemberId, Term};
use serde::{Deserialize, Serialize};

use super::forwards::Remote;
use crate::messages::ForwardScope;

/// The processes of one member that are remembered. The transport closes the connections of a
/// member's process when it accepts the next, so no frame arrives after so many successors.
const PROCESS_COUNT_MAX: usize = 16;

/// Limits the memory for one process to a few megabytes while its oldest attempt stays open.
const NUMBER_COUNT_MAX: usize = 1 << 18;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Process {
    incarnation: u64,
    floor: u64,
    numbers: BTreeSet<u64>,
}

impl Process {
    fn raise_floor(&mut self, floor: u64) {
        self.floor = self.floor.max(floor);
        while self.numbers.first().is_some_and(|number| *number < self.floor) {
            self.numbers.pop_first();
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct AppendedAttempts {
    term: Term,
    /// The processes of each member, oldest first.
    members: BTreeMap<MemberId, VecDeque<Process>>,
}

impl AppendedAttempts {
    /// Whether the attempt must be dropped. This server must lead the term of `scope`.
    pub(super) fn is_duplicate(&mut self, remote: Remote, scope: ForwardScope) -> bool {
        if self.term != scope.term {
            *self = Self { term: scope.term, members: BTreeMap::new() };
        }
        let process = self.process_of(remote);
        process.raise_floor(scope.floor);
        remote.attempt.number < process.floor || process.numbers.contains(&remote.attempt.number)
    }

    pub(super) fn on_appended(&mut self, remote: Remote) {
        let process = self.process_of(remote);
        process.numbers.insert(remote.attempt.number);
        if process.numbers.len() > NUMBER_COUNT_MAX
            && let Some(oldest) = process.numbers.first()
        {
            process.raise_floor(oldest.saturating_add(1));
        }
    }

    fn process_of(&mut self, remote: Remote) -> &mut Process {
        let incarnation = remote.attempt.incarnation;
        let processes = self.members.entry(remote.from).or_default();
        if let Some(at) = processes.iter().rposition(|process| process.incarnation == incarnation) {
            return &mut processes[at];
        }
        if processes.len() == PROCESS_COUNT_MAX {
            processes.pop_front();
        }
        processes.push_back(Process { incarnation, floor: 0, numbers: BTreeSet::new() });
        processes.back_mut().expect("a process was just added")
    }
}
