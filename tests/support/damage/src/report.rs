//! The result of one case.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A requirement that a case can violate. This crate's README describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Violation {
    WrongValue,
    LostWrite,
    Crash,
    NoCause,
    NoAnswer,
    IntactValueRefused,
    FilesChanged,
    ForeignFileAccepted,
    UsersFileLost,
    SalvageReduced,
    PutBackFails,
    NoAdvice,
    AdviceFails,
    /// The case could not be carried out, or a command hung or panicked.
    Aborted,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The first occurrence of each violation.
    pub(crate) violations: BTreeMap<Violation, String>,
    /// The outcomes, steps and exemptions that occurred.
    pub(crate) events: BTreeSet<String>,
}

impl Report {
    pub(crate) fn fail(&mut self, violation: Violation, detail: String) {
        eprintln!("VIOLATION {violation:?}: {detail}");
        self.violations.entry(violation).or_insert(detail);
    }

    pub(crate) fn count(&mut self, event: impl Into<String>) {
        let event = event.into();
        eprintln!("{event}");
        self.events.insert(event);
    }
}
