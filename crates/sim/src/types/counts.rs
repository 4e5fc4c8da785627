//! Named counters, which workloads, faults and checks declare in their own files.

use std::collections::BTreeMap;

use kvraft_replica::TransientState;

use super::RequestKind;

/// The nonzero counters of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counts {
    named: BTreeMap<&'static str, u64>,
    /// The requests that have reached a server in a transient state.
    pub(crate) pairs: BTreeMap<(TransientState, RequestKind), u64>,
}

impl Counts {
    pub(crate) fn add(&mut self, name: &'static str, count: u64) {
        if count > 0 {
            *self.named.entry(name).or_default() += count;
        }
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        for (name, count) in &other.named {
            self.add(name, *count);
        }
        for (pair, count) in &other.pairs {
            *self.pairs.entry(*pair).or_default() += count;
        }
    }

    /// Counts one use of `name` if `applies`, and returns `applies`.
    pub(crate) fn add_if(&mut self, name: &'static str, applies: bool) -> bool {
        self.add(name, applies.into());
        applies
    }

    pub(crate) fn get(&self, name: &str) -> u64 {
        self.named.get(name).copied().unwrap_or(0)
    }
}
