//! `kvraft status`: shows the leader and the status of every member.
//!
//! Invariant: the simple and JSON formats match etcdctl's, and list the servers that responded.

use std::time::Duration;

use anyhow::{Result, bail};
use kvraft_client::{Client, diagnosis::without_scheme};

use crate::{
    common::{
        connection::Connection,
        diagnosis::{Asked, ask_all, ask_endpoints, describe, leader},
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

Exit codes: 0 all of --endpoints answer, even if only to refuse this user; 1 one of them does not.")]
pub(crate) struct StatusArgs {
    /// Query every member, whatever the output format
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    output: ListOutput,
    #[command(flatten)]
    connection: Connection,
}

/// `kvraft status`.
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
    // The client has its own timeout, which the user can set.
    let time_max = Duration::MAX;
    let asked = if is_for_all || for_programs.is_none() {
        ask_all(client, connection, time_max).await
    } else {
        ask_endpoints(client, time_max).await
    };
    let failures = asked.iter().filter_map(|one| Some((one, one.answer.as_ref().err()?)));
    match for_programs {
        Some(write_out) => {
            print(&lines(&asked).render(write_out)?)?;
            for (one, failure) in failures {
                eprintln!("{}: {}", one.place(), failure.cause);
            }
        }
        None => print(for_people(&asked).as_bytes())?,
    }
    let endpoint_count = client.endpoints().count();
    let listed = asked.iter().take(endpoint_count);
    // A rejection counts as healthy: health checks need no password, and a wrong one is not the
    // server's fault.
    match listed.filter(|one| !one.is_running()).count() {
        0 => Ok(()),
        count => bail!("{count} of {endpoint_count} servers did not answer"),
    }
}

fn lines(asked: &[Asked]) -> Reply {
    let answered = asked.iter().filter_map(|one| {
        let (endpoint, status) = (one.endpoint.clone(), one.answer.clone().ok()?);
        Some(MemberStatus { endpoint, status })
    });
    Reply::Status(answered.collect())
}

/// Formats a table of all servers, followed by the leader or the reason why there is none.
fn for_people(asked: &[Asked]) -> String {
    let header =
        ["server", "endpoint", "role", "id", "version", "size", "term", "applied", "errors"];
    let mut text = table(header, asked.iter().map(row));
    match leader(asked) {
        Some((id, term)) => {
            let leads = |one: &&Asked| one.id() == Some(id);
            let unknown = format!("member {id:x}");
            let name = asked.iter().find(leads).map_or(unknown.as_str(), Asked::name);
            text.push_str(&format!("{name} leads in term {term}.{}\n", cluster_version(asked)));
        }
        None => text.push_str(&format!("{}\n", describe(asked))),
    }
    text
}

/// Formats the cluster version, which only kvraft servers report.
fn cluster_version(asked: &[Asked]) -> String {
    let versions = asked.iter().filter_map(|one| one.answer.as_ref().ok());
    match versions.map(|status| status.kvraft_cluster_version).max() {
        None | Some(0) => String::new(),
        Some(version) => format!(" The cluster version is {version}."),
    }
}

fn row(one: &Asked) -> [String; 9] {
    let endpoint = without_scheme(&one.endpoint).to_owned();
    let name = one.member.as_ref().map_or_else(String::new, |member| member.name.clone());
    let id = one.id().map_or_else(String::new, |id| format!("{id:x}"));
    let status = match &one.answer {
        Ok(status) => status,
        Err(failure) => {
            let nothing = String::new;
            let role = if one.is_running() { "answers" } else { "does not answer" }.to_owned();
            let cause = failure.cause.clone();
            return [name, endpoint, role, id, nothing(), nothing(), nothing(), nothing(), cause];
        }
    };
    let role = match status.is_learner {
        true => "learner",
        false if one.id() == Some(status.leader) => "leader",
        false => "follower",
    };
    // etcd reports only `version`.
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
    use crate::common::diagnosis::NoStatus;

    fn asked(id: u64, answer: Result<StatusResponse, NoStatus>) -> Asked {
        let (name, urls) = (format!("server-{id}"), vec![format!("http://10.0.0.{id}:2379")]);
        let member = Member { id, name, client_ur_ls: urls, ..Member::default() };
        Asked { endpoint: format!("10.0.0.{id}:2379"), answer, member: Some(member) }
    }

    /// The output names the leader and shows the unreachable server.
    #[test]
    fn the_leader_is_named_in_words() {
        let status = |member_id| StatusResponse {
            header: Some(ResponseHeader { member_id, ..ResponseHeader::default() }),
            leader: 2,
            raft_term: 7,
            version: "3.7.4".to_owned(),
            kvraft_version: format!("0.{member_id}"),
            ..StatusResponse::default()
        };
        let gone = Err("Connection refused".into());
        let text = for_people(&[asked(1, Ok(status(1))), asked(2, Ok(status(2))), asked(3, gone)]);
        assert!(text.ends_with("\nserver-2 leads in term 7.\n"), "{text}");
        let line = |name| text.lines().find(|line| line.contains(name)).unwrap();
        assert!(line("server ").contains("role"), "{text}");
        assert!(line("server-1").contains("follower"), "{text}");
        assert!(line("server-2").contains("leader"), "{text}");
        assert!(line("server-2").contains(" 0.2 "), "which build it runs: {text}");
        assert!(line("server-3").contains("Connection refused"), "{text}");
    }
}
