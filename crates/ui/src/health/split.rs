//! The finding that the given endpoints belong to several clusters.
//!
//! It is the only finding of its report, because every rule assumes the members of one cluster.

use kvraft_base::Escaped;

use crate::health::{Finding, Kind, Report};

/// One of the clusters to which the given endpoints belong.
#[derive(Clone, Debug)]
pub struct EndpointGroup {
    /// The cluster id, which two clusters can share.
    pub cluster: u64,
    /// The cluster's revision.
    pub revision: i64,
    /// The endpoints of this cluster.
    pub endpoints: Vec<String>,
}

impl Report {
    /// The report on endpoints of several clusters. `flags` direct a command at one of these.
    #[must_use]
    pub fn of_split(groups: &[EndpointGroup], flags: &str) -> Self {
        let describe = |EndpointGroup { cluster, revision, endpoints }: &EndpointGroup| {
            let endpoints = endpoints.join(", ");
            let endpoints = Escaped(endpoints.as_bytes());
            format!("{endpoints} (cluster id {cluster:x}, revision {revision})")
        };
        let cause = format!(
            "The endpoints belong to {} separate clusters, each with its own data: {}.",
            groups.len(),
            groups.iter().map(describe).collect::<Vec<_>>().join("; ")
        );
        let advice = "If an endpoint is wrong, remove it from all clients. If a cluster was \
                      founded by accident, back up its writes, stop its servers, and add them to \
                      the right cluster with empty data directories. Compare the members first.";
        let command = format!("kvraft member list{flags}");
        let finding = Finding::new(Kind::SeparateClusters, &[], cause, advice, command).critical();
        Self { findings: vec![finding], ..Self::default() }
    }
}
