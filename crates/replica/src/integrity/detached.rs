//! Reports open files that another program has deleted or replaced, once each.

use kvraft_base::Damage;

use crate::messages::{IntegrityEvent, LaneOutput, StoredPart};

/// The number of such files in one part of the data directory that are not restored yet.
#[derive(Debug, Default)]
pub(crate) struct DetachedFiles(u64);

impl DetachedFiles {
    pub(crate) fn count(&self) -> u64 {
        self.0
    }

    /// Records the files that are detached now, and reports the change.
    pub(crate) fn update(&mut self, part: StoredPart, now: Vec<Damage>, out: &mut Vec<LaneOutput>) {
        let before = std::mem::replace(&mut self.0, now.len() as u64);
        if self.0 < before {
            out.push(IntegrityEvent::Repaired { part, count: before - self.0, from: None }.into());
        } else if let Some(damage) = now.into_iter().next()
            && self.0 > before
        {
            out.push(IntegrityEvent::Found { part, count: self.0 - before, damage }.into());
        }
    }
}
