//! Notes on the items of a plan that were not carried out as written.
//!
//! A clean run proves nothing about a fault that never happened, so the author of a plan must learn
//! of it.

use std::collections::BTreeMap;

use crate::plan::{Plan, TimedFault};

/// The item of a fault that has no line of its own in the plan. It gets no notes.
pub(crate) const UNPLANNED: usize = usize::MAX;

#[derive(Debug, Default)]
pub(crate) struct PlanNotes {
    /// The first note on each fault, by its index in the plan.
    faults: BTreeMap<usize, String>,
    /// Notes on other lines, by their subject.
    others: BTreeMap<(&'static str, u64), String>,
    /// The injected faults that have no `at` line.
    pub(crate) unplanned: Vec<TimedFault>,
}

impl PlanNotes {
    /// Records a note on a fault, unless it already has one. `note` is printed after the fault, so
    /// it starts with a verb, as in "had no effect".
    pub(crate) fn add(&mut self, item: usize, note: impl Into<String>) {
        if item != UNPLANNED {
            self.faults.entry(item).or_insert_with(|| note.into());
        }
    }

    pub(crate) fn add_error(&mut self, item: usize, result: Result<(), &str>) {
        if let Err(note) = result {
            self.add(item, note);
        }
    }

    /// Sets or removes the note on a subject, which is a topic and a number.
    pub(crate) fn set(&mut self, subject: (&'static str, u64), note: Option<String>) {
        self.others.remove(&subject);
        self.others.extend(note.map(|note| (subject, note)));
    }

    /// The indexes of the faults that have a note.
    pub(crate) fn noted_faults(&self) -> impl Iterator<Item = usize> {
        self.faults.keys().copied()
    }

    /// Returns all notes: those on faults in the order of the plan, then the others.
    pub(crate) fn finish(&self, plan: &Plan) -> Vec<String> {
        let faults =
            self.faults.iter().map(|(item, note)| format!("\"{}\" {note}", plan.faults()[*item]));
        faults.chain(self.others.values().cloned()).collect()
    }
}
