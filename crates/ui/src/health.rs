//! Finds what is wrong with a running kvraft or etcd cluster, for `kvraft status` and the page of
//! `kvraft ui`.
//!
//! The caller requests each member's status, reads its metrics with a [`Scraper`], and passes these
//! [`Observation`]s to an [`Examiner`], which applies the rules. `packaging/alerts.yml` has the
//! same rules for Prometheus.
//!
//! Invariants:
//! - a healthy cluster has no finding, so a single slow sync or round trip causes none;
//! - a member that could not be examined is listed in [`Report::unchecked`];
//! - a suggested command is safe to paste into a shell, whatever the names of members and prefixes;
//! - a suggested command acts on the examined cluster, and on no other.

mod examiner;
mod local;
mod metrics;
mod observation;
mod report;
mod rules;
mod scraper;
mod split;
#[cfg(test)]
mod tests;

pub use self::{
    examiner::{ConnectionFlags, Examiner},
    local::LocalCluster,
    metrics::Metrics,
    observation::Observation,
    report::{Finding, Kind, Latency, Report, format_latency},
    scraper::{Scraper, uses_tls},
    split::EndpointGroup,
};
pub(crate) use self::{
    metrics::{Histogram, Series},
    report::Severity,
};
