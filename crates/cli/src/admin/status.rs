//! `kvraft status`: shows the leader, the status of every member, and what is wrong.
//!
//! Invariant: the simple and JSON formats match etcdctl's, and list the servers that responded.
//! JSON may have further keys.

mod examine;
mod ready;
mod split;

use std::{process::ExitCode, time::Duration};

use anyhow::{Result, bail, ensure};
use kvraft_base::units::format_size;
use kvraft_client::{Client, diagnosis::without_scheme};
use kvraft_ui::health::{Kind, Report, format_latency};
use serde_json::json;

use self::examine::examine;
use crate::{
    common::{
        connection::Connection,
        diagnosis::{Probe, describe, leader, probe_all, probe_endpoints},
        exit_codes::exit_code,
        json::{Json, plain},
        tables::{ListFormat, ListOutput, table},
    },
    keys::kv::{MemberStatus, Reply},
    output::{WriteOut, print},
};

/// No timeout, because the client already applies `--command-timeout`.
const TIME_MAX: Duration = Duration::MAX;

/// Show the status of each server, and what is wrong with the cluster
///
/// Queries every member, including those not in --endpoints, and prints findings, such as a slow
/// disk or a nearly full quota. Each names the member, the cause and the next command. With -w
/// simple or -w json it queries only --endpoints and has no findings, as etcdctl, unless --cluster
/// or --check is given. The fields of a plain line are: endpoint, member id, etcd API version,
/// table size, whether it is the leader, whether it is a learner, term, committed index, applied
/// index, errors, and the cluster version. After plain lines, findings go to standard error.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft status
  kvraft status --check
  kvraft status --check -w json
  kvraft status --ready
  kvraft status --endpoints 10.0.0.1:2379 -w json

Exit codes: 0 if all of --endpoints respond, even by rejecting this user; 1 otherwise.
With --check: 0 if the cluster is healthy; 100 with a finding; 1 if a member cannot be checked.
With --ready: 0 if all of --endpoints are ready; 1 otherwise.")]
pub(crate) struct StatusArgs {
    /// Query every member, whatever the output format
    #[arg(long)]
    cluster: bool,
    /// For monitoring: print only the findings, unless -w is given, and fail if there is one
    #[arg(long)]
    check: bool,
    /// For health checks: fail unless all of --endpoints pass /readyz, which needs a quorum but no
    /// user
    #[arg(long, conflicts_with_all = ["cluster", "check", "write_out"])]
    ready: bool,
    #[command(flatten)]
    output: ListOutput,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: StatusArgs) -> Result<ExitCode> {
    let client = args.connection.client()?;
    if args.ready {
        return ready::check_ready(&client, &args.connection).await.map(|()| ExitCode::SUCCESS);
    }
    if args.check {
        return check(&client, &args.connection, args.output).await;
    }
    let is_for_all = args.cluster || args.output.write_out.is_none();
    show(&client, &args.connection, args.output.for_programs(), is_for_all).await?;
    Ok(ExitCode::SUCCESS)
}

/// Requests and prints the status. Fails if one of the client's endpoints does not respond.
pub(crate) async fn show(
    client: &Client,
    connection: &Connection,
    for_programs: Option<WriteOut>,
    is_for_all: bool,
) -> Result<()> {
    let probes = match for_programs {
        Some(write_out) if !is_for_all => {
            let probes = probe_endpoints(client, TIME_MAX).await;
            print_lines(&probes, None, write_out)?;
            probes
        }
        _ => {
            let probes = probe_all(client, connection, TIME_MAX).await;
            print_status(&probes, &examine(client, connection, &probes).await, for_programs)?;
            probes
        }
    };
    let endpoint_count = client.endpoints().count();
    let listed = probes.iter().take(endpoint_count);
    // A server that rejects the request counts as healthy, so that health checks need no password.
    match listed.filter(|one| !one.is_running()).count() {
        0 => Ok(()),
        count => bail!("{count} of {endpoint_count} servers did not respond"),
    }
}

async fn check(client: &Client, connection: &Connection, output: ListOutput) -> Result<ExitCode> {
    let probes = probe_all(client, connection, TIME_MAX).await;
    let report = examine(client, connection, &probes).await;
    let has_status = probes.iter().any(|one| one.status.is_ok());
    match output.write_out {
        Some(ListFormat::Table) | None if !has_status => {}
        Some(_) => print_status(&probes, &report, output.for_programs())?,
        None => print(format_findings(&report).as_bytes())?,
    }
    ensure!(has_status, "cannot check the cluster. {}", describe(&probes));
    let has_findings = !report.findings.is_empty();
    if let Some(first) = report.unchecked.first()
        && !has_findings
    {
        bail!("cannot check the whole cluster: {first}");
    }
    Ok(exit_code(has_findings))
}

fn print_status(probes: &[Probe], report: &Report, for_programs: Option<WriteOut>) -> Result<()> {
    let Some(write_out) = for_programs else {
        return print(format_table(probes, report).as_bytes());
    };
    print_lines(probes, Some(report), write_out)?;
    if write_out == WriteOut::Simple {
        report.version_notes.iter().for_each(|note| eprintln!("{note}"));
        if !report.findings.is_empty() {
            eprintln!("{}", format_findings(report).trim_end());
        }
    }
    Ok(())
}

fn print_lines(probes: &[Probe], report: Option<&Report>, write_out: WriteOut) -> Result<()> {
    let answered = probes.iter().filter_map(|one| {
        let endpoint = one.endpoint.clone();
        let status = one.status.clone().ok()?;
        let extra = report.map(|report| json_fields(one, report)).unwrap_or_default();
        Some(MemberStatus { endpoint, status, extra })
    });
    Reply::Status(answered.collect()).print(write_out)?;
    for one in probes {
        if let Err(failure) = &one.status {
            eprintln!("{}: {}", one.address(), failure.cause);
        }
    }
    Ok(())
}

/// Each entry repeats all findings, because a member that is down has no entry.
fn json_fields(one: &Probe, report: &Report) -> Vec<(&'static str, Json)> {
    let latency = one.id().and_then(|id| report.latencies.get(&id));
    let hold = one.id().and_then(|id| report.version_holds.get(&id));
    vec![
        ("Latency", plain(json!(latency.copied().unwrap_or_default()))),
        ("Findings", plain(json!(report.findings))),
        ("Unchecked", plain(json!(report.unchecked))),
        ("VersionHold", plain(json!(hold))),
    ]
}

fn format_findings(report: &Report) -> String {
    let findings = report.findings.iter().map(|finding| format!("{finding}\n"));
    let unchecked = report.unchecked.iter().map(|text| format!("Not checked: {text}\n"));
    let text: String = findings.chain(unchecked).collect();
    if text.is_empty() { "No findings: the cluster is healthy.\n".to_owned() } else { text }
}

/// Formats a table of all servers, followed by the leader, the revision and the findings.
fn format_table(probes: &[Probe], report: &Report) -> String {
    let header = [
        "server", "endpoint", "role", "id", "version", "size", "term", "applied", "sync", "rtt",
        "errors",
    ];
    let mut text = table(header, probes.iter().map(|one| row(one, report)));
    // Separate clusters have no common leader or revision.
    if report.findings.iter().any(|finding| finding.kind == Kind::SeparateClusters) {
        return text + &format_findings(report);
    }
    let headers = probes.iter().filter_map(|one| one.status.as_ref().ok()?.header);
    let Some(revision) = headers.map(|header| header.revision).max() else {
        return format!("{text}{}\n", describe(probes));
    };
    if let Some((id, term)) = leader(probes) {
        let unknown = format!("member {id:x}");
        let name = probes.iter().find(|one| one.id() == Some(id)).map_or(&*unknown, Probe::name);
        text += &format!("{name} leads in term {term}. ");
    }
    text += &format!("The revision is {revision}.{}\n", cluster_version(probes));
    text.extend(report.version_notes.iter().map(|note| format!("{note}\n")));
    text + &format_findings(report)
}

/// Formats the cluster version, which only kvraft servers report.
fn cluster_version(probes: &[Probe]) -> String {
    let versions = probes.iter().filter_map(|one| one.status.as_ref().ok());
    match versions.map(|status| status.kvraft_cluster_version).max() {
        None | Some(0) => String::new(),
        Some(version) => format!(" The cluster version is {version}."),
    }
}

fn row(one: &Probe, report: &Report) -> [String; 11] {
    let endpoint = without_scheme(&one.endpoint).to_owned();
    let name = one.member.as_ref().map_or_else(String::new, |member| member.name.clone());
    let id = one.id().map_or_else(String::new, |id| format!("{id:x}"));
    let status = match &one.status {
        Ok(status) => status,
        Err(failure) => {
            let role = if one.is_running() { "responding" } else { "not responding" }.to_owned();
            // The columns between the id and the errors stay empty.
            let mut cells = <[String; 11]>::default();
            cells[..4].clone_from_slice(&[name, endpoint, role, id]);
            cells[10].clone_from(&failure.cause);
            return cells;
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
    let latency = one.id().and_then(|id| report.latencies.get(&id)).copied().unwrap_or_default();
    [
        name,
        endpoint,
        role.to_owned(),
        id,
        version.cloned().unwrap_or_default(),
        format_size(u64::try_from(status.db_size).unwrap_or(0)),
        status.raft_term.to_string(),
        format!("{} of {}", status.raft_applied_index, status.raft_index),
        latency.sync_seconds.map(format_latency).unwrap_or_default(),
        latency.round_trip_seconds.map(format_latency).unwrap_or_default(),
        status.errors.join(", "),
    ]
}

#[cfg(test)]
mod tests {
    use kvraft_client::proto::etcdserverpb::{Member, ResponseHeader, StatusResponse};

    use super::*;
    use crate::common::diagnosis::ProbeError;

    fn probe(id: u64, status: Result<StatusResponse, ProbeError>) -> Probe {
        let name = format!("server-{id}");
        let urls = vec![format!("http://10.0.0.{id}:2379")];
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
        let text = format_table(
            &[probe(1, Ok(status(1))), probe(2, Ok(status(2))), probe(3, gone)],
            &Report::default(),
        );
        assert!(text.contains("\nserver-2 leads in term 7. The revision is 0.\n"), "{text}");
        let line = |name| text.lines().find(|line| line.contains(name)).unwrap();
        assert!(line("server ").contains("role"), "{text}");
        assert!(line("server-1").contains("follower"), "{text}");
        assert!(line("server-2").contains("leader"), "{text}");
        assert!(line("server-2").contains(" 0.2 "), "the kvraft version is shown: {text}");
        assert!(line("server-3").contains("Connection refused"), "{text}");
    }
}
