//! The faults and options that had an effect on a run.

use std::collections::BTreeSet;

use super::{InjectedFault, Report};
use crate::{
    findings::Waiver,
    plan::{kind_of, requests::RequestFault},
};

impl Report {
    /// The kinds of the injected faults, by the names that select them.
    #[must_use]
    pub fn injected_kinds(&self) -> BTreeSet<&'static str> {
        let requests = self.fired_requests().filter_map(RequestFault::kind);
        self.faults.iter().filter_map(cluster_kind).chain(requests).collect()
    }

    /// Whether any fault took effect. Repairs do not count.
    #[must_use]
    pub fn has_fault(&self) -> bool {
        !self.injected_kinds().is_empty()
    }

    /// Whether any timed fault took effect.
    #[must_use]
    pub fn has_cluster_fault(&self) -> bool {
        self.faults.iter().any(|fault| cluster_kind(fault).is_some())
    }

    /// The plan's request faults that fired.
    pub fn fired_requests(&self) -> impl Iterator<Item = &RequestFault> {
        self.plan.requests.iter().filter(|fault| {
            let start = format!("{fault}: ");
            self.faults.iter().any(|injected| injected.text.starts_with(&start))
        })
    }

    /// The waivers that suppressed a finding.
    #[must_use]
    pub fn used_waivers(&self) -> &[Waiver] {
        &self.used_waivers
    }

    /// Whether a fault wrote a key with this prefix.
    #[must_use]
    pub fn has_rewritten(&self, prefix: &str) -> bool {
        self.rewritten_keys.iter().any(|key| key.starts_with(prefix.as_bytes()))
    }
}

/// The kind of a cluster fault, unless its note states a failure instead of the affected server.
fn cluster_kind(injected: &InjectedFault) -> Option<&'static str> {
    let fault = injected.text.split(" (server ").next()?;
    kind_of(&fault.parse().ok()?)
}
