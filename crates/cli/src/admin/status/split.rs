//! Finds out whether the given endpoints belong to several clusters.

use kvraft_client::{Client, EndpointId, diagnosis::without_scheme};
use kvraft_ui::health::{EndpointGroup, Report};
use tokio::time::timeout;

use crate::common::{
    connection::Connection,
    diagnosis::{Probe, STATUS_TIME_MAX},
    suggestions::explicit_flags,
};

/// An endpoint that has returned its status.
struct Server<'a> {
    endpoint: EndpointId,
    address: &'a str,
    cluster: u64,
    revision: i64,
    has_leader: bool,
}

/// Returns the report if the client's endpoints belong to several clusters. `probes` begins with
/// the responses of those endpoints.
pub(super) async fn find_split(
    client: &Client,
    connection: &Connection,
    probes: &[Probe],
) -> Option<Report> {
    let responded = client.endpoints().zip(probes).filter_map(|((endpoint, address), probe)| {
        let status = probe.status.as_ref().ok()?;
        // A proxy may report no cluster id.
        let header = status.header.filter(|header| header.cluster_id != 0)?;
        let has_leader = status.leader != 0;
        let cluster = header.cluster_id;
        Some(Server { endpoint, address, cluster, revision: header.revision, has_leader })
    });
    let mut servers: Vec<_> = responded.collect();
    // The first server of a group represents it, and can be compared only if it has a leader.
    servers.sort_by_key(|server| !server.has_leader);
    let mut groups: Vec<Vec<Server<'_>>> = Vec::new();
    for server in servers {
        match find_group(client, &groups, &server).await {
            Some(at) => groups[at].push(server),
            None => groups.push(vec![server]),
        }
    }
    let other = groups.get(1)?.iter().map(|server| server.address);
    let other = connection.settings().ok().and_then(|it| it.endpoints(other).build().ok());
    let flags = explicit_flags(other.as_ref().unwrap_or(client), connection);
    Some(Report::of_split(&groups.iter().map(|it| summarize(it)).collect::<Vec<_>>(), &flags))
}

async fn find_group(
    client: &Client,
    groups: &[Vec<Server<'_>>],
    server: &Server<'_>,
) -> Option<usize> {
    for (at, group) in groups.iter().enumerate() {
        if !are_separate(client, &group[0], server).await {
            return Some(at);
        }
    }
    None
}

/// Whether two servers provably belong to different clusters.
async fn are_separate(client: &Client, one: &Server<'_>, other: &Server<'_>) -> bool {
    if one.cluster != other.cluster {
        return true;
    }
    // A server that has never met its peers shares no evidence with them. It has no leader, which
    // is another finding.
    if !one.has_leader || !other.has_leader {
        return false;
    }
    let confirm =
        async { client.discover(one.endpoint).await.ok()?.confirm(client, other.endpoint).await };
    timeout(STATUS_TIME_MAX, confirm).await == Ok(Some(false))
}

fn summarize(group: &[Server<'_>]) -> EndpointGroup {
    let Server { cluster, revision, .. } = group[0];
    let endpoints = group.iter().map(|server| without_scheme(server.address).to_owned()).collect();
    EndpointGroup { cluster, revision, endpoints }
}
