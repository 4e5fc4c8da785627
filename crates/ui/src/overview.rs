//! Combines the responses of all servers into the data of the page's Cluster tab.

use std::{collections::BTreeMap, time::Duration};

use crate::health::{Finding, Latency, Report};
use bytes::Bytes;
use kvraft_client::{
    diagnosis::without_scheme,
    proto::{
        etcdserverpb::Member,
        kvraft::v1::{Busy, TopResponse},
    },
};
use kvraft_net::control::ClusterStatus;
use serde::Serialize;

use crate::{
    data::Base64,
    metrics::{Load, gauges, p99},
    probe::{NO_ADDRESS, Probe},
};

const TOP_ROW_COUNT: usize = 8;

#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Overview {
    members: Vec<MemberRow>,
    /// The name of the member that leads the highest term in which a leader is known.
    leader: Option<String>,
    term: u64,
    revision: i64,
    findings: Vec<Finding>,
    unchecked: Vec<String>,
    /// The busiest prefixes and clients. `None` for etcd, which does not report them.
    top: Option<Top>,
    /// The reason why no server's metrics could be read.
    metrics_error: Option<String>,
    pub(crate) points: Vec<Point>,
    pub(crate) local: Option<ClusterStatus>,
}

#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct MemberRow {
    /// In hexadecimal. Empty for an endpoint that matches no member.
    id: String,
    name: String,
    address: String,
    /// `leader`, `follower`, `learner`, `unreachable`, or `responding` if the status was refused.
    role: &'static str,
    is_voter: bool,
    error: Option<String>,
    status: Option<MemberStatus>,
    /// The number of entries by which the member is behind the leader.
    lag: Option<f64>,
    latency: Latency,
    gauges: BTreeMap<&'static str, f64>,
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct MemberStatus {
    version: String,
    term: u64,
    applied: u64,
    has_leader: bool,
    size_bytes: i64,
    used_bytes: i64,
    /// 0 if there is none.
    quota_bytes: i64,
}

#[derive(Clone, Default, Serialize)]
struct Top {
    prefixes: Vec<Rate>,
    clients: Vec<Rate>,
    error: Option<String>,
}

/// The requests per second of a prefix or a client.
#[derive(Clone, Default, Serialize)]
struct Rate {
    name: Base64,
    reads: f64,
    writes: f64,
    bytes: f64,
}

/// One point of the plots. Rates are per second, and latencies in seconds.
#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Point {
    /// Seconds since the Unix epoch.
    pub(crate) time: f64,
    term: u64,
    leader: Option<String>,
    reads: Option<f64>,
    writes: Option<f64>,
    read_latency: Option<f64>,
    write_latency: Option<f64>,
    sync_latency: Option<f64>,
}

impl Point {
    pub(crate) fn new(time: f64, load: Option<(&Load, Duration)>, overview: &Overview) -> Self {
        Self {
            time,
            term: overview.term,
            leader: overview.leader.clone(),
            reads: load.map(|(load, interval)| load.reads / interval.as_secs_f64()),
            writes: load.map(|(load, interval)| load.writes / interval.as_secs_f64()),
            read_latency: load.and_then(|(load, _)| p99(&load.read_latency)),
            write_latency: load.and_then(|(load, _)| p99(&load.write_latency)),
            sync_latency: load.and_then(|(load, _)| p99(&load.sync_latency)),
        }
    }
}

impl Overview {
    /// `ids` holds the member id that each address has last reported, and `commits` the commit
    /// index that each member has last reported.
    pub(crate) fn new(
        members: &[Member],
        ids: &BTreeMap<String, u64>,
        commits: &BTreeMap<u64, u64>,
        probes: &[Probe],
        report: Report,
    ) -> Self {
        let statuses = || probes.iter().filter_map(|probe| probe.status.as_ref().ok());
        // A deposed leader may still report itself as leader, in a lower term.
        let newest = statuses().filter(|it| it.leader != 0).max_by_key(|it| it.raft_term);
        let leader_id = newest.map(|status| status.leader);
        let leader = probes.iter().find(|it| it.ids().is_some_and(|(_, id)| Some(id) == leader_id));

        let mut rows = Vec::new();
        let mut member_probes = Vec::new();
        for member in members {
            let probe = probe_of(member, ids, probes);
            member_probes.extend(probe);
            let mut row = MemberRow::new(Some(member), probe);
            row.lag = leader.and_then(|leader| lag(leader, member.id, commits.get(&member.id)));
            row.latency = report.latencies.get(&member.id).copied().unwrap_or_default();
            rows.push(row);
        }
        rows.sort_by(|left, right| left.name.cmp(&right.name));
        // An endpoint that leads to no member gets a row of its own.
        let strays =
            probes.iter().filter(|it| !members.iter().any(|member| leads_to(it, member, ids)));
        rows.extend(strays.map(|probe| MemberRow::new(None, Some(probe))));

        let leader = leader_id.map(|id| {
            let row = rows.iter().find(|row| row.id == format!("{id:x}"));
            row.map_or_else(|| format!("{id:x}"), |row| row.name.clone())
        });
        let mut metrics = probes.iter().filter(|it| it.status.is_ok()).map(|it| &it.metrics);
        let has_metrics = metrics.clone().any(Result::is_ok);
        let metrics_error =
            if has_metrics { None } else { metrics.find_map(|it| it.as_ref().err().cloned()) };
        let highest_term = statuses().map(|it| it.raft_term).max().unwrap_or(0);
        let revisions = statuses().filter_map(|it| Some(it.header.as_ref()?.revision));
        Self {
            members: rows,
            leader,
            term: newest.map_or(highest_term, |it| it.raft_term),
            revision: revisions.max().unwrap_or(0),
            findings: report.findings,
            unchecked: report.unchecked,
            top: Top::new(&member_probes),
            metrics_error,
            ..Self::default()
        }
    }
}

impl MemberRow {
    fn new(member: Option<&Member>, probe: Option<&Probe>) -> Self {
        let address = probe.map_or("", |probe| without_scheme(&probe.address)).to_owned();
        let id = member.map(|member| member.id).or_else(|| Some(probe?.ids()?.1));
        let hex = id.map(|id| format!("{id:x}")).unwrap_or_default();
        let names = [member.map_or("", |member| &member.name), &address, &hex];
        let name = names.into_iter().find(|name| !name.is_empty()).unwrap_or_default().to_owned();
        let is_voter = member.is_some_and(|member| !member.is_learner);
        let mut row =
            Self { id: hex, name, address, is_voter, role: "unreachable", ..Self::default() };
        let status = match probe.map(|probe| &probe.status) {
            Some(Ok(status)) => status,
            Some(Err(failure)) => {
                let role = if failure.is_rejected { "responding" } else { row.role };
                return Self { role, error: Some(failure.cause.clone()), ..row };
            }
            None => return Self { error: Some(NO_ADDRESS.to_owned()), ..row },
        };
        row.role = match status.is_learner {
            true => "learner",
            false if id == Some(status.leader) => "leader",
            false => "follower",
        };
        let metrics = probe.and_then(|probe| probe.metrics.as_ref().ok());
        row.gauges = metrics.map(|metrics| gauges(metrics)).unwrap_or_default();
        row.status = Some(MemberStatus {
            version: match &*status.kvraft_version {
                "" => format!("etcd {}", status.version),
                version => format!("kvraft {version}"),
            },
            term: status.raft_term,
            applied: status.raft_applied_index,
            has_leader: status.leader != 0,
            size_bytes: status.db_size,
            used_bytes: status.db_size_in_use,
            quota_bytes: status.db_size_quota,
        });
        row
    }
}

/// Estimates the entries that a member lacks: the smaller of the leader's count, which etcd does
/// not report, and the difference between the commit indexes. Each can be too high. A new leader
/// counts its whole log until the member responds, and the indexes were read at different times.
fn lag(leader: &Probe, id: u64, commit: Option<&u64>) -> Option<f64> {
    let committed = leader.status.as_ref().ok()?.raft_index;
    let metrics = leader.metrics.as_ref().ok();
    let counted =
        metrics.and_then(|it| it.find("kvraft_follower_behind_entries", "To", &format!("{id:x}")));
    let counted = counted.filter(|count| *count < committed as f64);
    let difference = commit.map(|commit| committed.saturating_sub(*commit) as f64);
    counted.into_iter().chain(difference).reduce(f64::min)
}

/// Whether the probed address is the member's: by the id that it has reported, or else by its URL.
fn leads_to(probe: &Probe, member: &Member, ids: &BTreeMap<String, u64>) -> bool {
    match ids.get(&probe.address) {
        Some(id) => *id == member.id,
        None => {
            let address = without_scheme(&probe.address);
            member.client_ur_ls.iter().any(|url| without_scheme(url) == address)
        }
    }
}

/// Returns a member's probe, preferring an address that has responded.
pub(crate) fn probe_of<'a>(
    member: &Member,
    ids: &BTreeMap<String, u64>,
    probes: &'a [Probe],
) -> Option<&'a Probe> {
    let own = probes.iter().filter(|probe| leads_to(probe, member, ids));
    own.min_by_key(|probe| probe.status.is_err())
}

impl Top {
    fn new(probes: &[&Probe]) -> Option<Self> {
        let results: Vec<_> = probes.iter().filter_map(|probe| probe.top.as_ref()).collect();
        let responses: Vec<&TopResponse> = results.iter().copied().flatten().collect();
        let first = results.first()?;
        let error = if responses.is_empty() { first.as_ref().err() } else { None };
        Some(Self {
            prefixes: busiest(&responses, |response| &response.folders),
            clients: busiest(&responses, |response| &response.clients),
            error: error.map(|failure| failure.cause.clone()),
        })
    }
}

/// Sums the rates of all servers, and ranks them as `kvraft top` does.
fn busiest(responses: &[&TopResponse], rows: impl Fn(&TopResponse) -> &Vec<Busy>) -> Vec<Rate> {
    let mut sums = BTreeMap::<&Bytes, Rate>::new();
    for response in responses {
        let seconds = Duration::from_millis(response.period_ms.max(1)).as_secs_f64();
        for row in rows(response) {
            let sum = sums.entry(&row.name).or_default();
            sum.name = Base64(row.name.clone());
            sum.reads += row.reads as f64 / seconds;
            sum.writes += row.writes as f64 / seconds;
            sum.bytes += row.size_bytes as f64 / seconds;
        }
    }
    let mut rates: Vec<Rate> = sums.into_values().collect();
    let requests: f64 = rates.iter().map(|rate| rate.reads + rate.writes).sum();
    let bytes: f64 = rates.iter().map(|rate| rate.bytes).sum();
    let rank = |rate: &Rate| (rate.reads + rate.writes) / requests + rate.bytes / bytes.max(1.0);
    rates.sort_by(|left, right| rank(right).total_cmp(&rank(left)));
    rates.truncate(TOP_ROW_COUNT);
    rates
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::health::Metrics;
    use kvraft_client::proto::etcdserverpb::{ResponseHeader, StatusResponse};

    use super::*;
    use crate::probe::Failure;

    fn probe(member_id: u64, leader: u64, raft_term: u64, raft_index: u64) -> Probe {
        let header = Some(ResponseHeader { member_id, ..ResponseHeader::default() });
        let status =
            Ok(StatusResponse { header, leader, raft_term, raft_index, ..Default::default() });
        let address = format!("host:{member_id}");
        Probe { address, status, discovery: None, metrics: Ok(Arc::default()), top: None }
    }

    #[test]
    fn newest_term_names_the_leader_and_lag_is_the_lower_estimate() {
        let member = |id: u64| {
            let client_ur_ls = vec![format!("http://host:{id}")];
            Member { id, name: format!("s{id}"), client_ur_ls, ..Member::default() }
        };
        let status = Err(Failure { cause: "refused".to_owned(), is_rejected: false });
        let down = Probe { status, ..probe(4, 0, 0, 0) };
        // Members 1 and 4 have not responded to the new leader, so it reports them as lagging by
        // its whole log.
        let behind = [(1, 100), (3, 2), (4, 100)];
        let behind = behind
            .map(|(id, count)| format!("kvraft_follower_behind_entries{{To=\"{id}\"}} {count}\n"));
        let metrics = Ok(Arc::new(Metrics::parse(&behind.concat())));
        let leader = Probe { metrics, ..probe(2, 2, 6, 100) };
        let probes = [probe(1, 1, 5, 70), leader, probe(3, 2, 6, 95), down];
        let commits = BTreeMap::from([(1, 70), (2, 100), (3, 95)]);
        let overview = Overview::new(
            &[1, 2, 3, 4].map(member),
            &BTreeMap::new(),
            &commits,
            &probes,
            Report::default(),
        );
        assert_eq!((overview.leader.as_deref(), overview.term), (Some("s2"), 6));
        let rows: Vec<_> = overview.members.iter().map(|row| (row.role, row.lag)).collect();
        let expected = [
            ("leader", Some(30.0)),
            ("leader", Some(0.0)),
            ("follower", Some(2.0)),
            ("unreachable", None),
        ];
        assert_eq!(rows, expected);
        assert!(overview.top.is_none());
    }
}
