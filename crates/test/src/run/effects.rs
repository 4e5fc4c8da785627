//! The faults, judgements and options that took effect in one or more runs.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_chaos::{CUT_SHORT_NOTE, Ending, Options, Report};
use serde::{Deserialize, Serialize};

use super::advice::{describe_coverage, translate_note};

/// The argument of `allow`, `allow_writes` or `allow_panic`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Allowance {
    Finding(String),
    Writes(String),
    Panic(String),
}

/// The number of seeds for each name.
pub(crate) type SeedCounts = BTreeMap<String, u64>;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Effects {
    /// The kinds of faults.
    pub(crate) injected: SeedCounts,
    /// The mistakes and checks.
    pub(crate) judged: SeedCounts,
    pub(crate) notes: SeedCounts,
    /// The progress and description of the run that came closest to judging each mistake.
    pub(crate) coverage: BTreeMap<String, (u8, String)>,
    /// The lines of the request faults that fired.
    pub(crate) fired: BTreeSet<String>,
    pub(crate) used: BTreeSet<Allowance>,
    /// The reasons to doubt a pass.
    pub(crate) warnings: BTreeSet<String>,
    /// Whether the program ran until it was stopped.
    pub(crate) was_stopped: bool,
    pub(crate) has_cluster_fault: bool,
}

impl Effects {
    pub(super) fn of(report: &Report, options: &Options) -> Self {
        let once = |name: &str| (name.to_owned(), 1);
        let mut effects = Self {
            injected: report.injected_kinds().into_iter().map(once).collect(),
            notes: report.notes.iter().map(|note| once(note)).collect(),
            fired: report.fired_requests().map(ToString::to_string).collect(),
            was_stopped: report.command.as_ref().is_some_and(|it| it.ending == Ending::Stopped),
            has_cluster_fault: report.has_cluster_fault(),
            ..Self::default()
        };
        let cut_short = translate_note(CUT_SHORT_NOTE);
        if report.notes.iter().any(|note| translate_note(note) == cut_short) {
            effects.warnings.insert(cut_short);
        }
        for coverage in &report.coverage {
            let closest = (coverage.progress, describe_coverage(coverage));
            effects.coverage.insert(coverage.mistake.to_owned(), closest);
            if coverage.is_judged {
                effects.judged.insert(coverage.mistake.to_owned(), 1);
            }
        }
        if report.check.is_some() {
            effects.judged.insert("`check`".to_owned(), 1);
        }
        if report.test.is_some() {
            effects.judged.extend(["linearizability", "watches", "leases"].map(once));
        }
        let waivers = report.used_waivers().iter().map(ToString::to_string);
        effects.used.extend(waivers.map(Allowance::Finding));
        let prefixes = options.requests.writable_prefixes.iter();
        let written = prefixes.filter(|prefix| report.has_rewritten(prefix));
        effects.used.extend(written.cloned().map(Allowance::Writes));
        effects
    }

    /// Adds another run. The result does not depend on the order of the runs.
    pub(crate) fn add(&mut self, other: Self) {
        add_counts(&mut self.injected, other.injected);
        add_counts(&mut self.judged, other.judged);
        add_counts(&mut self.notes, other.notes);
        for (mistake, coverage) in other.coverage {
            let closest = self.coverage.entry(mistake).or_default();
            if coverage > *closest {
                *closest = coverage;
            }
        }
        self.fired.extend(other.fired);
        self.used.extend(other.used);
        self.warnings.extend(other.warnings);
        self.was_stopped |= other.was_stopped;
        self.has_cluster_fault |= other.has_cluster_fault;
    }
}

fn add_counts(total: &mut SeedCounts, counts: SeedCounts) {
    for (name, count) in counts {
        *total.entry(name).or_default() += count;
    }
}
