//! Named counters, which workloads, faults and checks declare in their own files.

use std::collections::BTreeMap;

/// The nonzero counters of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counts(pub(crate) BTreeMap<&'static str, u64>);

impl Counts {
    pub(crate) fn add(&mut self, name: &'static str, count: u64) {
        if count > 0 {
            *self.0.entry(name).or_default() += count;
        }
    }

    /// Counts one use of `name` if `applies`, and returns `applies`.
    pub(crate) fn add_if(&mut self, name: &'static str, applies: bool) -> bool {
        self.add(name, applies.into());
        applies
    }

    pub(crate) fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }
}
