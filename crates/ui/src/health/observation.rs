//! The status and metrics of one member at one time.

use std::sync::Arc;

use kvraft_base::Escaped;
use kvraft_client::proto::etcdserverpb::{Member, StatusResponse};

use crate::health::Metrics;

/// The responses of one member.
#[derive(Clone, Debug)]
pub struct Observation {
    pub(crate) member: Member,
    pub(crate) status: Option<StatusResponse>,
    pub(crate) metrics: Option<Arc<Metrics>>,
    /// Whether the server responded, even with a rejection.
    pub(crate) is_reachable: bool,
    /// The reason why the status or the metrics are missing.
    pub(crate) failure: Option<String>,
}

impl Observation {
    /// A member that returned its status.
    #[must_use]
    pub fn new(
        member: Member,
        status: StatusResponse,
        metrics: Result<Arc<Metrics>, String>,
    ) -> Self {
        let id = format!("{:x}", member.id);
        let metrics = metrics.and_then(|it| match it.find("etcd_server_id", "server_id", &id) {
            Some(_) => Ok(it),
            None => Err("a proxy or another member responded".to_owned()),
        });
        let failure = metrics.as_ref().err().map(|cause| format!("cannot read /metrics: {cause}"));
        Self { member, status: Some(status), metrics: metrics.ok(), is_reachable: true, failure }
    }

    /// A member that did not respond to the status request or, with `is_rejected`, rejected it.
    #[must_use]
    pub fn failed(member: Member, cause: &str, is_rejected: bool) -> Self {
        let failure = Some(cause.to_owned());
        Self { member, status: None, metrics: None, is_reachable: is_rejected, failure }
    }

    /// The member id in hexadecimal, as in the labels of metrics.
    pub(crate) fn id(&self) -> String {
        format!("{:x}", self.member.id)
    }

    /// The name to display. A member has none until its server starts.
    pub(crate) fn name(&self) -> String {
        match &*self.member.name {
            "" => format!("member {}", self.id()),
            name => Escaped(name.as_bytes()).to_string(),
        }
    }

    pub(crate) fn is_voter(&self) -> bool {
        !self.member.is_learner
    }

    pub(crate) fn is_etcd(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.kvraft_version.is_empty())
    }

    pub(crate) fn gauge(&self, name: &str) -> Option<f64> {
        self.metrics.as_ref()?.sum(name)
    }

    pub(crate) fn is_set(&self, gauge: &str) -> bool {
        self.gauge(gauge).is_some_and(|value| value > 0.0)
    }

    pub(crate) fn errors(&self) -> impl Iterator<Item = &str> {
        self.status.iter().flat_map(|status| &status.errors).map(|text| text.trim())
    }

    /// The cause of the server's stall.
    pub(crate) fn stall(&self) -> Option<&str> {
        self.errors().find_map(|text| text.strip_prefix("kvraft: stalled: "))
    }

    /// Prefers the metrics, which are newer than the status.
    pub(crate) fn lacks_leader(&self) -> bool {
        match self.gauge("etcd_server_has_leader") {
            Some(value) => value == 0.0,
            None => self.status.as_ref().is_some_and(|status| status.leader == 0),
        }
    }

    /// Whether damage restricts the server's votes.
    pub(crate) fn has_damaged_log(&self) -> bool {
        self.is_set("kvraft_log_incomplete")
    }

    /// Whether the server waits for a snapshot to replace its table.
    pub(crate) fn lacks_table(&self) -> bool {
        self.is_set("kvraft_state_missing")
    }

    pub(crate) fn applied(&self) -> Option<f64> {
        self.gauge("etcd_server_proposals_applied_total")
    }

    pub(crate) fn committed(&self) -> Option<f64> {
        self.gauge("etcd_server_proposals_committed_total")
    }
}
