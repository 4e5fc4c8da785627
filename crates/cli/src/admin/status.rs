//! `kvraft status`: shows the leader and the status of every member.
//!
//! Invariant: the simple and JSON formats match etcdctl's, and list the servers that responded.

use std::time::Duration;

use anyhow::{Result, bail};
use kvraft_client::{Client, diagnosis::without_scheme};

use crate::{
    common::{
        connection::Connection,
        diagnosis::{Probe, describe, leader, probe_all, probe_endpoints},
        tables::{ListOutput, table},
    },
    keys::kv::{MemberStatus, Reply, size},
    output::{WriteOut, print},
};

/// Show the leader and the status of each server
///
/// Queries every member, including those not in --endpoints. With -w simple or -w json it queries
/// only --endpoints, as etcdctl does, unless --cluster is given. The fields of a plain line are:
/// endpoint, member id, etcd API version, table size, whether it is the leader, whether it is a
/// learner, term, committed index, applied index, errors, and the cluster version.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft status
  kvraft status --endpoints 10.0.0.1:2379 -w json

Exit codes: 0 if all of --endpoints respond, even by rejecting this user; 1 otherwise.")]
pub(crate) struct StatusArgs {
    /// Query every member, whatever the output format
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    output: ListOutput,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: StatusArgs) -> Result<()> {
    let client = args.connection.client()?;
    let is_for_all = args.cluster || args.output.write_out.is_none();
    show(&client, &args.connection, args.output.for_programs(), is_for_all).await
}

/// Requests and prints the status. Fails if one of the client's endpoints does not respond.
pub(crate) async fn show(
    client: &Client,
    connection: &Connection,
    for_programs: Option<WriteOut>,
    is_for_all: bool,
) -> Result<()> {
    // Set no timeout here: the client already applies `--command-timeout`.
    let time_max = Duration::MAX;
    let probes = if is_for_all || for_programs.is_none() {
        probe_all(client, connection, time_max).await
    } else {
        probe_endpoints(client, time_max).await
    };
    let failures = probes.iter().filter_map(|one| Some((one, one.status.as_ref().err()?)));
    match for_programs {
        Some(write_out) => {
            print(&lines(&probes).render(write_out)?)?;
            for (one, failure) in failures {
                eprintln!("{}: {}", one.address(), failure.cause);
            }
        }
        None => print(format_table(&probes).as_bytes())?,
    }
    let endpoint_count = client.endpoints().count();
    let listed = probes.iter().take(endpoint_count);
    // A server that rejects the request counts as healthy, so that health checks need no password.
    match listed.filter(|one| !one.is_running()).count() {
        0 => Ok(()),
        count => bail!("{count} of {endpoint_count} servers did not respond"),
    }
}

fn lines(probes: &[Probe]) -> Reply {
    let answered = probes.iter().filter_map(|one| {
        let (endpoint, status) = (one.endpoint.clone(), one.status.clone().ok()?);
        Some(MemberStatus { endpoint, status })
    });
    Reply::Status(answered.collect())
}

/// Formats a table of all servers, followed by the leader or the reason why there is none.
fn format_table(probes: &[Probe]) -> String {
    let header =
        ["server", "endpoint", "role", "id", "version", "size", "term", "applied", "errors"];
    let mut text = table(header, probes.iter().map(row));
    match leader(probes) {
        Some((id, term)) => {
            let leads = |one: &&Probe| one.id() == Some(id);
            let unknown = format!("member {id:x}");
            let name = probes.iter().find(leads).map_or(unknown.as_str(), Probe::name);
            text.push_str(&format!("{name} leads in term {term}.{}\n", cluster_version(probes)));
        }
        None => text.push_str(&format!("{}\n", describe(probes))),
    }
    text
}

/// Formats the cluster version, which only kvraft servers report.
fn cluster_version(probes: &[Probe]) -> String {
    let versions = probes.iter().filter_map(|one| one.status.as_ref().ok());
    match versions.map(|status| status.kvraft_cluster_version).max() {
        None | Some(0) => String::new(),
        Some(version) => format!(" The cluster version is {version}."),
    }
}

fn row(one: &Probe) -> [String; 9] {
    let endpoint = without_scheme(&one.endpoint).to_owned();
    let name = one.member.as_ref().map_or_else(String::new, |member| member.name.clone());
    let id = one.id().map_or_else(String::new, |id| format!("{id:x}"));
    let status = match &one.status {
        Ok(status) => status,
        Err(failure) => {
            let nothing = String::new;
            let role = if one.is_running() { "responding" } else { "not responding" }.to_owned();
            let cause = failure.cause.clone();
            return [name, endpoint, role, id, nothing(), nothing(), nothing(), nothing(), cause];
        }
    };
    let role = match status.is_learner {
        true => "learner",
        false if one.id() == Some(status.leader) => "leader",
        false => "follower",
    };
    // Prefer `kvraft_version`, and fall back to `version`, the only one that etcd servers report.
    let versions = [&status.kvraft_version, &status.version];
    let version = versions.into_iter().find(|version| !version.is_empty());
    [
        name,
        endpoint,
        role.to_owned(),
        id,
        version.cloned().unwrap_or_default(),
        size(u64::try_from(status.db_size).unwrap_or(0)),
        status.raft_term.to_string(),
        format!("{} of {}", status.raft_applied_index, status.raft_index),
        status.errors.join(", "),
    ]
}

#[cfg(test)]
mod tests {
    use kvraft_client::proto::etcdserverpb::{Member, ResponseHeader, StatusResponse};

    use super::*;
    use crate::common::diagnosis::ProbeError;

    fn probe(id: u64, status: Result<StatusResponse, ProbeError>) -> Probe {
        let (name, urls) = (format!("server-{id}"), vec![format!("http://10.0.0.{id}:2379")]);
        let member = Member { id, name, client_ur_ls: urls, ..Member::default() };
        Probe { endpoint: format!("10.0.0.{id}:2379"), status, member: Some(member) }
    }

    #[test]
    fn table_shows_the_leader_and_unreachable_servers() {
        let status = |member_id| StatusResponse {
            header: Some(ResponseHeader { member_id, ..ResponseHeader::default() }),
            leader: 2,
            raft_term: 7,
            version: "3.7.4".to_owned(),
            kvraft_version: format!("0.{member_id}"),
            ..StatusResponse::default()
        };
        let gone = Err("Connection refused".into());
        let text =
            format_table(&[probe(1, Ok(status(1))), probe(2, Ok(status(2))), probe(3, gone)]);
        assert!(text.ends_with("\nserver-2 leads in term 7.\n"), "{text}");
        let line = |name| text.lines().find(|line| line.contains(name)).unwrap();
        assert!(line("server ").contains("role"), "{text}");
        assert!(line("server-1").contains("follower"), "{text}");
        assert!(line("server-2").contains("leader"), "{text}");
        assert!(line("server-2").contains(" 0.2 "), "the kvraft version is shown: {text}");
        assert!(line("server-3").contains("Connection refused"), "{text}");
    }
}
