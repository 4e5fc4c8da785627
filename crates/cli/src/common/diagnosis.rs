//! Queries the status of servers, and explains why a cluster is unavailable and how to fix it.
//!
//! A server without a leader queues requests, since a leader may be elected at any moment. The
//! command then only sees a timeout. To find the cause, it requests each server's status, which
//! needs no leader.

use std::time::Duration;

use anyhow::anyhow;
use futures::future::join_all;
use kvraft_client::{
    Client, Discovery, EndpointId, Error,
    diagnosis::{OTHER_CLUSTER, USER_NAME_EMPTY, connection_hint, without_scheme},
    proto::etcdserverpb::{Member, StatusResponse},
};

use crate::common::connection::Connection;

pub(crate) const STATUS_TIME_MAX: Duration = Duration::from_secs(2);

/// The result of a status request to one server.
#[derive(Clone, Debug)]
pub(crate) struct Probe {
    /// The endpoint as given. Empty if the address is unknown.
    pub(crate) endpoint: String,
    pub(crate) status: Result<StatusResponse, ProbeError>,
    /// The server's entry in the member list.
    pub(crate) member: Option<Member>,
}

/// The reason why a status request failed.
#[derive(Clone, Debug)]
pub(crate) struct ProbeError {
    pub(crate) cause: String,
    /// Whether the server responded, but rejected the request.
    pub(crate) is_rejected: bool,
}

impl From<&str> for ProbeError {
    fn from(cause: &str) -> Self {
        Self { cause: cause.to_owned(), is_rejected: false }
    }
}

impl Probe {
    /// Whether the server responded, even with a rejection.
    pub(crate) fn is_running(&self) -> bool {
        self.status.as_ref().map_or_else(|failure| failure.is_rejected, |_| true)
    }

    /// Whether this server is `member`, by its reported id or else by its address.
    fn is(&self, member: &Member) -> bool {
        if let Ok(StatusResponse { header: Some(header), .. }) = &self.status {
            return header.member_id == member.id;
        }
        let address = without_scheme(&self.endpoint);
        member.client_ur_ls.iter().any(|url| without_scheme(url) == address)
    }

    /// The member id, from the server's response or the member list.
    pub(crate) fn id(&self) -> Option<u64> {
        let own = self.status.as_ref().ok().and_then(|status| status.header.as_ref());
        own.map(|header| header.member_id).or_else(|| Some(self.member.as_ref()?.id))
    }

    /// The client address, or else the peer address.
    pub(crate) fn address(&self) -> &str {
        let peers = self.member.as_ref().and_then(|member| member.peer_ur_ls.first());
        let url = if self.endpoint.is_empty() { peers } else { Some(&self.endpoint) };
        url.map_or("", |url| without_scheme(url))
    }

    /// The display name: the member name, or else the address.
    pub(crate) fn name(&self) -> &str {
        let name = self.member.as_ref().map_or("", |member| &member.name);
        if name.is_empty() { self.address() } else { name }
    }
}

const LOGIN_HINT: &str = "Log in with --user NAME or KVRAFT_USER.";

/// Adds advice to an error. If the cluster was unavailable and has no leader, describes the state
/// of its servers. If credentials are missing, explains how to log in.
pub(crate) async fn explain(
    error: anyhow::Error,
    client: &Client,
    connection: &Connection,
) -> anyhow::Error {
    let is_in_doubt = match error.downcast_ref() {
        Some(Error::Unavailable { .. }) => false,
        Some(Error::Unknown { .. }) => true,
        Some(Error::Refused { message, .. })
            if message == USER_NAME_EMPTY && !connection.user.is_given() =>
        {
            return anyhow!("{error:#}\n{LOGIN_HINT}");
        }
        _ => return error,
    };
    let probes = probe_all(client, connection, STATUS_TIME_MAX).await;
    if leader(&probes).is_some() {
        return error;
    }
    let description = describe(&probes);
    // If no server responds, return only `description`, which already lists the server that the
    // original error names. Keep the original error if it reports that the request's outcome is
    // unknown.
    if !is_in_doubt && !probes.iter().any(Probe::is_running) {
        return anyhow!(description);
    }
    anyhow!("{error:#}\n{description}")
}

/// The leader's id and term, from the response with the highest term.
pub(crate) fn leader(probes: &[Probe]) -> Option<(u64, u64)> {
    let responses = probes.iter().filter_map(|one| one.status.as_ref().ok());
    let newest =
        responses.filter(|status| status.leader != 0).max_by_key(|status| status.raft_term);
    newest.map(|status| (status.leader, status.raft_term))
}

/// Requests the status of the endpoints, in order, and then of all other members.
pub(crate) async fn probe_all(
    client: &Client,
    connection: &Connection,
    time_max: Duration,
) -> Vec<Probe> {
    probe_cluster(client, connection, time_max).await.0
}

/// Like [`probe_all`], but also returns the source of the discovered addresses.
pub(crate) async fn probe_cluster(
    client: &Client,
    connection: &Connection,
    time_max: Duration,
) -> (Vec<Probe>, Option<Discovery>) {
    let mut probes = probe_endpoints(client, time_max).await;
    let Some(discovery) = discover(client, &probes).await else { return (probes, None) };
    let members = discovery.members();
    for one in &mut probes {
        one.member = members.iter().find(|member| one.is(member)).cloned();
        // Point out an endpoint that is not a member, because restarting it would not restore a
        // quorum.
        if let Err(failure) = &mut one.status
            && one.member.is_none()
        {
            failure.cause.push_str("; no member has this address");
        }
    }
    let is_missing = |member: &Member| !probes.iter().any(|one| one.is(member));
    let missing = members.iter().filter(|member| is_missing(member));
    let others = missing.map(|member| probe_member(member, &discovery, connection, time_max));
    let others = join_all(others).await;
    probes.extend(others);
    (probes, Some(discovery))
}

/// Requests the status of the endpoints only.
pub(crate) async fn probe_endpoints(client: &Client, time_max: Duration) -> Vec<Probe> {
    let ask = |(endpoint, name): (_, &str)| {
        let endpoint_name = name.to_owned();
        async move {
            let status = tokio::time::timeout(time_max, client.status(endpoint)).await;
            let status = match status {
                Ok(Ok(status)) => Ok(status),
                Ok(Err(Error::Unavailable { cause, .. })) => Err(strip_os_error(&cause).into()),
                Ok(Err(error)) => {
                    let is_rejected = matches!(error, Error::Refused { .. });
                    Err(ProbeError { cause: error.to_string(), is_rejected })
                }
                Err(_elapsed) => Err("no response".into()),
            };
            Probe { endpoint: endpoint_name, status, member: None }
        }
    };
    join_all(client.endpoints().map(ask)).await
}

fn strip_os_error(cause: &str) -> &str {
    cause.split(" (os error").next().unwrap_or(cause)
}

/// Fetches the member list from the first server that responds.
async fn discover(client: &Client, probes: &[Probe]) -> Option<Discovery> {
    for ((endpoint, _), _) in client.endpoints().zip(probes).filter(|(_, one)| one.status.is_ok()) {
        let found = tokio::time::timeout(STATUS_TIME_MAX, client.discover(endpoint)).await;
        if let Ok(Ok(discovery)) = found {
            return Some(discovery);
        }
    }
    None
}

/// Requests the status of a member that is not among the endpoints.
async fn probe_member(
    member: &Member,
    discovery: &Discovery,
    connection: &Connection,
    time_max: Duration,
) -> Probe {
    let url = member.client_ur_ls.first().cloned().unwrap_or_default();
    let unknown = if member.name.is_empty() { "has not started yet" } else { "address unknown" };
    let mut probe = Probe { endpoint: url, status: Err(unknown.into()), member: None };
    if !probe.endpoint.is_empty()
        && let Ok(settings) = connection.settings()
        && let Ok(client) = discovery.guard(settings).endpoints([&probe.endpoint]).build()
        && let Some(found) = probe_endpoints(&client, time_max).await.pop()
    {
        probe.status = found.status;
        let verdict =
            tokio::time::timeout(STATUS_TIME_MAX, discovery.confirm(&client, EndpointId(0)));
        if probe.status.is_ok() && verdict.await == Ok(Some(false)) {
            probe.status = Err(OTHER_CLUSTER.into());
        }
    }
    Probe { member: Some(member.clone()), ..probe }
}

/// Returns a message if every responding server rejected the status request.
pub(crate) fn describe_rejection(probes: &[Probe]) -> Option<String> {
    let failures: Option<Vec<&ProbeError>> =
        probes.iter().map(|one| one.status.as_ref().err()).collect();
    let ProbeError { cause, .. } = failures?.into_iter().find(|failure| failure.is_rejected)?;
    if let Some(activity) = cause.strip_prefix("not ready: ") {
        return Some(format!(
            "The servers that respond are still starting: {activity}.\nThey may wait for the other \
             members, so start all of them. Their logs show the progress."
        ));
    }
    let advice = if cause == USER_NAME_EMPTY { format!("\n{LOGIN_HINT}") } else { String::new() };
    Some(format!("The servers respond, but reject the status request: {cause}.{advice}"))
}

/// Explains why there is no leader and how to fix it. Printed below the error.
pub(crate) fn describe(probes: &[Probe]) -> String {
    let mut running = Vec::new();
    let mut unreachable = Vec::new();
    for one in probes {
        // A missing learner does not affect the quorum.
        let counts = one.member.as_ref().is_none_or(|member| !member.is_learner);
        match &one.status {
            _ if one.is_running() => running.push(one.address()),
            Err(failure) if counts => {
                unreachable.push(format!("{} ({})", one.address(), failure.cause))
            }
            _ => {}
        }
    }
    let unreachable = unreachable.join(", ");
    if running.is_empty() {
        let advice = connection_hint(&unreachable).unwrap_or(
            "Is the cluster running, and at these addresses? Set them with --endpoints or \
             KVRAFT_ENDPOINTS.",
        );
        return format!("No server responds: {unreachable}.\n{advice}");
    }
    if let Some(refused) = describe_rejection(probes) {
        return match unreachable.is_empty() {
            true => refused,
            false => format!("{refused}\nNo response: {unreachable}."),
        };
    }
    if let ([address], true) = (&running[..], unreachable.is_empty()) {
        return format!(
            "The server at {address} responds, but has no leader: see its log. If it is the only \
             member and has lost data, see `kvraft recover --help`."
        );
    }
    let running = running.join(", ");
    if unreachable.is_empty() {
        return format!(
            "The cluster has no leader, although all of its servers respond: {running}.\nAn \
             election may be in progress, or the peer addresses may be unreachable: see the logs."
        );
    }
    let statuses = probes.iter().filter_map(|one| one.status.as_ref().ok());
    if statuses.map(|status| status.raft_term).max() == Some(0) {
        return format!(
            "The cluster has no leader: its servers have no data yet, and wait for the other \
             initial members.\nResponding: {running}.\nNot responding: {unreachable}.\nStart those \
             servers. If the cluster is not new, mount the volumes of the responding ones; if \
             those are lost, see \"Failures\" in docs/guides/operations.md."
        );
    }
    format!(
        "The cluster has no leader: it needs a majority of its members.\nResponding: {running}.\n\
         Not responding: {unreachable}.\nRestart those servers. If they are permanently lost, see \
         `kvraft recover --help`."
    )
}

#[cfg(test)]
mod tests {
    use super::{Probe, ProbeError, StatusResponse, USER_NAME_EMPTY, describe};

    fn probe(name: &str, responds: bool) -> Probe {
        let status = StatusResponse { raft_term: 1, ..StatusResponse::default() };
        let status = if responds { Ok(status) } else { Err("refused".into()) };
        Probe { endpoint: name.to_owned(), status, member: None }
    }

    #[test]
    fn description_names_the_servers_and_the_fix() {
        let text = describe(&[probe("a:1", true), probe("b:1", false), probe("c:1", false)]);
        for part in [
            "no leader",
            "majority",
            "Responding: a:1.",
            "Not responding: b:1 (refused), c:1",
            "recover",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        let text = describe(&[probe("a:1", false)]);
        assert!(text.contains("No server responds: a:1 (refused).\nIs the cluster"), "{text}");
        let mut closed = probe("a:1", false);
        closed.status = Err("stream closed because of a broken pipe".into());
        assert!(describe(&[closed]).contains("is this the client port"));
        let mut expired = probe("a:1", false);
        expired.status = Err(r#"certificate "CN=a" expired on 2026-12-17"#.into());
        assert!(describe(&[expired]).contains("Replace the certificate"));
        let text = describe(&[probe("a:1", true), probe("b:1", true)]);
        assert!(text.contains("no leader") && text.contains("a:1, b:1"), "{text}");
        let text = describe(&[probe("a:1", true)]);
        assert!(text.contains("a:1 responds") && text.contains("kvraft recover"), "{text}");
        let mut anonymous = probe("a:1", false);
        anonymous.status = Err(ProbeError { cause: USER_NAME_EMPTY.to_owned(), is_rejected: true });
        let text = describe(&[anonymous, probe("b:1", false)]);
        for part in ["The servers respond, but", "No response: b:1 (refused)", "--user NAME"] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
