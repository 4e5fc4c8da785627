//! `kvraft recover`: after permanent loss of quorum, turns one server into a new cluster.
//!
//! Invariants:
//! - the directory's cluster changes only after its lock is held, the other servers were probed,
//!   and the user or `--yes` has confirmed. Before that, the directory is only read;
//! - recovery is rejected while a quorum responds, because the cluster can continue without it;
//! - after any interruption, the directory is in either the old or the new state, and rerunning the
//!   command completes the recovery. A server that starts on the new state raises the revision.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, IsTerminal as _},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use kvraft_backup::{
    Raise, Survey, Vacancy, check_start_revision, finish_raise, force_new_cluster_with,
    last_revision, schedule_raise, survey,
};
use kvraft_base::{ClusterId, MemberId, Members, Revision};
use kvraft_bootstrap::{data_dir::refuse_other_folder, parse_id};
use kvraft_client::Client;
use kvraft_replica::startup::successor_id;
use kvraft_server::{RealDisk, choose_start_revision, probe_peer, random_u64};
use kvraft_store::Options;

use super::restore::parse_start;
use crate::{common::tls_args::ClientTls, output::print};

const HISTORY_LOSS: &str = "- the revision is raised and the history of all keys is dropped, so \
    that watchers start over (--keep-revisions prevents this).\n";

const REVISION_REUSE: &str = "- new writes reuse the revisions of any lost ones, so running \
    watchers can miss changes without an error: restart all clients that watch or cache keys.\n";

/// Timeout for each server's response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Continue with one surviving server after a permanent loss of quorum
///
/// Operates on the data directory of a stopped server. Keys and sessions are kept. The
/// server becomes the only voter, under a new cluster id, so that servers of the old cluster are
/// rejected. It then starts with its usual settings. The other servers return with empty data
/// directories, if their settings have `auto-rejoin` or `join`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Consequences:
  - writes that only the other servers had are lost, even if they were acknowledged
  - this server's uncommitted entries may become committed
  - the other servers' data directories must never be started with this one again
  - the revision is raised and the history is dropped, unless you pass --keep-revisions

If several servers survive, `kvraft compare DIR DIR` names the one to continue with, and lists the
writes that only the others have.

Examples:
  kvraft recover --force-new-cluster --data-dir ./data/server-1/data
  kvraft recover --force-new-cluster --data-dir ./data --endpoints b:2379,c:2379")]
pub(crate) struct RecoverArgs {
    /// Abandon the old cluster; this is the only recovery mode
    #[arg(long, required = true)]
    force_new_cluster: bool,
    /// The surviving server's data directory
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Other addresses at which servers of the old cluster may still respond, as host:port, in
    /// addition to those in the data directory
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// The new cluster's id [default: the old id with random upper bits]
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    cluster_id: Option<u64>,
    /// Continue at this revision, which must exceed all that clients have seen. `now` fails if the
    /// clock is wrong [default: derived from the clock]
    #[arg(long, value_name = "now|REVISION", value_parser = parse_start)]
    start_revision: Option<Revision>,
    /// Keep the revision and the history. Running watchers can then miss changes
    #[arg(long, conflicts_with = "start_revision")]
    keep_revisions: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten, next_help_heading = "TLS of the old cluster, to probe its servers")]
    tls: ClientTls,
}

pub(crate) async fn run(args: RecoverArgs) -> Result<ExitCode> {
    let directory = &args.data_dir;
    refuse_other_folder(directory)?;
    kvraft_server::check_layout(directory, &kvraft_server::ServerOptions::default())?;
    let named = || format!("data directory {}", directory.display());
    let disk = RealDisk::open(directory)?;
    let options = Options::default();
    let found = survey(&disk, &options).with_context(named)?;
    if let Some(start) = args.start_revision {
        let checked = check_start_revision(&disk, &options, start);
        checked.with_context(|| format!("cannot use --start-revision for {}", named()))?;
    }
    // A sole member with an intact log needs no new cluster. Its directory may still be an old
    // copy, so its revision is raised, too. With a damaged log, it has no peer to repair it from.
    let is_converted = found.is_alone() && found.is_whole();
    let cluster = if is_converted {
        print(format!("{} is already a single-member cluster.\n", directory.display()).as_bytes())?;
        if !args.keep_revisions {
            print(format!("If you continue:\n{HISTORY_LOSS}").as_bytes())?;
            confirm(args.yes)?;
        }
        found.cluster
    } else {
        confirm_new_cluster(&args, &found).await?
    };
    let start = start_revision(&args, &disk).with_context(named)?;
    schedule_raise(&disk, start.map(|start| Raise { cluster, start }))?;
    let vacancies = Vacancy::for_others(&found.members, found.member);
    let done = match is_converted {
        true => found,
        false => {
            force_new_cluster_with(&disk, &options, cluster, &vacancies).with_context(named)?
        }
    };
    let raised = finish_raise(&disk, &options)
        .with_context(|| format!("{}: the revision was not raised; run this again", named()))?;
    if !is_converted {
        let directory = directory.display();
        let last = done.last;
        let text = format!(
            "{directory} is now the only voter of a new cluster; its log ends at {last}.\n"
        );
        print(text.as_bytes())?;
    }
    if let Some(start) = raised {
        print(format!("Its revision is {start}, and all history is compacted.\n").as_bytes())?;
    }
    print(next_steps(&done).as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// Checks that no quorum responds, and has the recovery confirmed. Returns the new cluster's id.
async fn confirm_new_cluster(args: &RecoverArgs, found: &Survey) -> Result<ClusterId> {
    let cluster =
        args.cluster_id.map_or_else(|| successor_id(found.cluster, random_u64()), ClusterId);
    ensure!(cluster != found.cluster, "--cluster-id {cluster:#x} is the old id: choose another");
    let reachable = probe_members(found, &args.endpoints, &args.tls).await?;
    reject_if_quorum(found, &reachable)?;
    print(plan(&args.data_dir, found, &reachable).as_bytes())?;
    print(if args.keep_revisions { REVISION_REUSE } else { HISTORY_LOSS }.as_bytes())?;
    confirm(args.yes)?;
    Ok(cluster)
}

/// The revision at which the cluster continues, or `None` if it keeps its revision.
fn start_revision(args: &RecoverArgs, disk: &RealDisk) -> Result<Option<Revision>> {
    if args.keep_revisions || args.start_revision.is_some() {
        return Ok(args.start_revision);
    }
    let last = last_revision(disk, &Options::default()).context(
        "the revision cannot be raised (to continue without that, add --keep-revisions)",
    )?;
    Ok(Some(choose_start_revision(last)))
}

/// The other members of the old cluster that respond.
#[derive(Default)]
struct Reachable {
    all: BTreeSet<MemberId>,
    /// Members that respond but have lost their data. They do not count towards a quorum.
    empty: BTreeSet<MemberId>,
    /// Members that did not report whether they have data.
    unknown: BTreeSet<MemberId>,
}

async fn probe_members(found: &Survey, endpoints: &[String], tls: &ClientTls) -> Result<Reachable> {
    let others = || found.members.ids().into_iter().filter(|id| *id != found.member);
    let mut clients: BTreeSet<String> = endpoints.iter().cloned().collect();
    let mut peers = Vec::new();
    for (id, info) in others().filter_map(|id| Some((id, found.members.info(id)?))) {
        clients.extend(info.client_addresses.iter().cloned());
        peers.extend(info.peer_addresses.iter().map(|address| (id, address.clone())));
    }
    let has_address = |id: &MemberId| peers.iter().any(|(known, _)| known == id);
    let without_address: Vec<String> =
        others().filter(|id| !has_address(id)).map(|id| format!("{:x}", id.0)).collect();
    if !without_address.is_empty() && endpoints.is_empty() {
        bail!(
            "the data directory has no addresses for members {}: specify them with --endpoints",
            without_address.join(", ")
        );
    }
    let requests = clients.iter().map(|address| member_at(address, found.cluster, tls));
    let responses = join_all(requests).await;
    let mut reachable = Reachable::default();
    for response in responses {
        let Some((member, is_empty)) = response? else { continue };
        reachable.all.insert(member);
        if is_empty {
            reachable.empty.insert(member);
        }
    }
    let probes = peers.iter().map(|(id, address)| async move {
        probe_peer(address, found.cluster, found.member, *id, PROBE_TIMEOUT).await.then_some(*id)
    });
    let probed = join_all(probes).await.into_iter().flatten();
    reachable.unknown = probed.filter(|id| !reachable.all.contains(id)).collect();
    reachable.all.extend(&reachable.unknown);
    reachable.all.remove(&found.member);
    Ok(reachable)
}

/// Returns the member of `cluster` that serves clients at `address`, and whether its log is empty.
/// Fails if the address is invalid.
async fn member_at(
    address: &str,
    cluster: ClusterId,
    tls: &ClientTls,
) -> Result<Option<(MemberId, bool)>> {
    let client = tls
        .apply(Client::builder())
        .endpoints([address])
        .connect_timeout(PROBE_TIMEOUT)
        .request_timeout(PROBE_TIMEOUT)
        .build()?;
    let (endpoint, _) = client.endpoints().next().context("the client has no endpoint")?;
    let Ok(status) = client.status(endpoint).await else { return Ok(None) };
    let ours = status.header.filter(|header| header.cluster_id == cluster.0);
    Ok(ours.map(|header| (MemberId(header.member_id), status.raft_index == 0)))
}

/// Rejects the recovery if a quorum is still available.
fn reject_if_quorum(found: &Survey, reachable: &Reachable) -> Result<()> {
    let Reachable { all, empty, unknown } = reachable;
    let reachable: BTreeSet<_> = all.difference(empty).copied().collect();
    let can_vote = |id| reachable.contains(&id) || (id == found.member && found.is_whole());
    // A recovery is repeated if no server has returned since the last one.
    let is_repeated = found.is_only_started_member() && reachable.is_empty();
    if is_repeated || !found.members.is_quorum(can_vote) {
        return Ok(());
    }
    let others = names(found, reachable.iter().copied());
    let cluster = found.cluster.0;
    ensure!(
        !found.has_lost_end,
        "recovery refused: a quorum of cluster {cluster:x} is reachable: {others}. This server \
         has lost the end of its journal: replace it with 'kvraft member remove {:#x}', then \
         'kvraft server --join' with an empty data directory (with etcd's flags: 'etcdctl member \
         add', and the settings that it prints)",
        found.member.0
    );
    let unknown = match unknown.is_empty() {
        true => String::new(),
        false => format!(
            ". However, {} did not report whether it has data. If its disk is empty, stop that \
             server first; if the servers use TLS, add --cacert",
            names(found, unknown.iter().copied())
        ),
    };
    bail!(
        "recovery refused: this server and the reachable {others} form a quorum of cluster \
         {cluster:x}. If this is the member's current data directory, start its server normally, \
         and the cluster continues without data loss. If it is a copy, do not start it: 'kvraft \
         export' and 'kvraft restore' make it a separate cluster{unknown}"
    );
}

/// Describes the recovery and its consequences.
fn plan(directory: &Path, found: &Survey, reachable: &Reachable) -> String {
    let mut text = format!(
        "{} belongs to member {} of cluster {:x}.\nIts log ends at {} and is known to be \
         committed up to {}.\n",
        directory.display(),
        names(found, [found.member].into_iter()),
        found.cluster.0,
        found.last,
        found.commit,
    );
    text.push_str(&others(found, reachable));
    text.push_str(
        "\nRecovery makes this server the only voter of a cluster with a new id:\n\
         - writes that only the other servers had are lost, even if they were acknowledged;\n\
         - this server's uncommitted entries may become committed;\n\
         - the other servers' data directories must never be started with this one again.\n",
    );
    if found.has_lost_end {
        text.push_str("- the end of the journal is LOST, with an unknown number of entries.\n");
    } else if !found.is_whole() {
        text.push_str(&format!(
            "- the log is DAMAGED: entries after {} up to {} are lost.\n",
            found.last.index, found.attested
        ));
    }
    text
}

/// Lists the other members of the old cluster, and those that respond.
fn others(found: &Survey, reachable: &Reachable) -> String {
    if found.is_alone() {
        return "This server was already the only member, and has lost part of its log.\n"
            .to_owned();
    }
    let others = found.members.ids().into_iter().filter(|id| *id != found.member);
    let were = format!("The other members were {}.\n", names(found, others));
    if reachable.all.is_empty() {
        return format!("{were}None of them is reachable.\n");
    }
    let lost = match reachable.empty.is_empty() {
        true => String::new(),
        false => format!("Without data: {}.\n", names(found, reachable.empty.iter().copied())),
    };
    let reachable = names(found, reachable.all.iter().copied());
    format!(
        "{were}Still reachable: {reachable}.\n{lost}This is not a quorum. Stop these servers \
         before you continue, or clients will see two clusters.\n"
    )
}

/// Formats member ids with their names, such as `1 (a), 2 (b)`.
fn names(found: &Survey, ids: impl Iterator<Item = MemberId>) -> String {
    let name = |id: MemberId| match found.members.info(id) {
        Some(info) if !info.name.is_empty() => format!("{:x} ({})", id.0, info.name),
        _ => format!("{:x}", id.0),
    };
    ids.map(name).collect::<Vec<_>>().join(", ")
}

/// Asks for confirmation at the terminal, unless `--yes` has given it.
pub(super) fn confirm(is_confirmed: bool) -> Result<()> {
    if is_confirmed {
        return Ok(());
    }
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        bail!("the cluster was not changed: add --yes to confirm");
    }
    print(b"\nType yes to continue: ")?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer).context("reading the confirmation")?;
    ensure!(answer.trim() == "yes", "the cluster was not changed");
    Ok(())
}

fn next_steps(found: &Survey) -> String {
    let cluster = found.cluster.0;
    let member = found.member.0;
    format!(
        "It is member {member:x} of cluster {cluster:x}.\n\nStart it with its usual settings.\n\
         If those state a cluster id, or if you chose the new id yourself, start it with \
         --cluster-id {cluster:#x} or change the setting `cluster`.\n{}",
        describe_return(&found.members)
    )
}

/// Explains how the other servers return to a cluster with these `members`.
pub(super) fn describe_return(members: &Members) -> String {
    if members.learners().is_empty() {
        return String::new();
    }
    let mut text = "The new cluster awaits these servers:\n".to_owned();
    for learner in members.learners() {
        let addresses = members.info(learner.id).map(|info| info.peer_addresses.join(","));
        text.push_str(&format!("  {:x} at {}\n", learner.id, addresses.unwrap_or_default()));
    }
    text.push_str(
        "On each, move the data directory away, and start the server with its usual settings. If \
         those have neither `auto-rejoin` nor `join`, use `kvraft server --join ENDPOINTS` (with \
         etcd's flags: --initial-cluster-state=existing).\n\
         If a server will not return, run `kvraft member remove ID`. If one is not listed, run \
         `kvraft member add NAME --peer HOST:PORT` before you start it.\n",
    );
    text
}
