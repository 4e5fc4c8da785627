//! `kvraft recover`: after permanent loss of quorum, turns one server into a new cluster.
//!
//! Invariants:
//! - the directory's cluster changes only after its lock is held, the other servers were probed,
//!   and the user or `--yes` has confirmed. Opening it performs the normal startup repairs:
//!   truncating a torn write and completing an interrupted step. A journal with a lost tail is left
//!   as is, and still prevents a start;
//! - recovery is rejected while a quorum responds, because the cluster can continue without it;
//! - after any interruption, the directory is in either the old or the new state, and rerunning the
//!   command completes the recovery.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, IsTerminal as _},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use kvraft_backup::{Survey, force_new_cluster, survey};
use kvraft_base::{ClusterId, MemberId};
use kvraft_client::Client;
use kvraft_server::{RealDisk, probe_peer};
use kvraft_store::Options;

use crate::{
    common::{data_dir::refuse_other_folder, tls_args::ClientTls},
    daemons::{cluster::new_cluster_id, server::parse_id},
    output::print,
};

/// Timeout for each server's response.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);

/// Continue with one surviving server after a permanent loss of quorum
///
/// Operates on the data directory of a stopped server. Keys, revisions and sessions are kept. The
/// server becomes the only member, under a new cluster id, so that servers of the old cluster are
/// rejected. Afterwards, add servers with `kvraft server --join`.
#[derive(clap::Args, Debug)]
#[command(after_help = "What it means:
  - what the other servers had and this one lacks is lost, even if it was acknowledged
  - what this server has and was not committed may count as committed from now on
  - the other servers' data directories must never be started with this one again

Choose the server whose last entry has the highest Term and, among equals, the highest Index:
`kvraft log DIR | tail -n 1` shows the last entry of each.

Examples:
  kvraft recover --force-new-cluster --data-dir ./data/server-1/data
  kvraft recover --force-new-cluster --data-dir ./data --endpoints 10.0.0.2:2379,10.0.0.3:2379")]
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
    /// The new cluster's id [default: random]
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    cluster_id: Option<u64>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten, next_help_heading = "TLS of the old cluster, to ask its servers")]
    tls: ClientTls,
}

/// Runs the command.
pub(crate) async fn run(args: RecoverArgs) -> Result<ExitCode> {
    let directory = &args.data_dir;
    refuse_other_folder(directory)?;
    let named = || format!("data directory {}", directory.display());
    let disk = RealDisk::open(directory)?;
    let options = Options::default();
    let found = survey(&disk, &options).with_context(named)?;
    // A sole member that lost part of its log still needs recovery: it has no peer to repair it.
    if found.is_alone() && found.is_whole() {
        let text = format!("{} is a cluster of its own already.\n", directory.display());
        print(format!("{text}{}", next_steps(&found)).as_bytes())?;
        return Ok(ExitCode::SUCCESS);
    }
    let cluster = ClusterId(args.cluster_id.unwrap_or_else(new_cluster_id));
    ensure!(
        cluster != found.cluster,
        "--cluster-id {cluster:#x} is the old cluster's: take another"
    );
    let reached = reach(&found, &args.endpoints, &args.tls).await?;
    refuse_if_quorum(&found, &reached)?;
    print(plan(directory, &found, &reached).as_bytes())?;
    if !args.yes && !confirmed()? {
        bail!("the cluster was not changed");
    }
    let done = force_new_cluster(&disk, &options, cluster).with_context(named)?;
    let text = format!(
        "{} is a cluster of its own now; its log ends at {}.\n{}",
        directory.display(),
        done.last,
        next_steps(&done)
    );
    print(text.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// The other members of the old cluster that respond.
#[derive(Default)]
struct Reached {
    all: BTreeSet<MemberId>,
    /// Members that lost their disk. They wait for the others and cannot vote without them.
    empty: BTreeSet<MemberId>,
    /// Members that did not report whether they have data.
    unknown: BTreeSet<MemberId>,
}

async fn reach(found: &Survey, endpoints: &[String], tls: &ClientTls) -> Result<Reached> {
    let others = || found.members.ids().into_iter().filter(|id| *id != found.member);
    let mut clients: BTreeSet<String> = endpoints.iter().cloned().collect();
    let mut peers = Vec::new();
    for (id, info) in others().filter_map(|id| Some((id, found.members.info(id)?))) {
        clients.extend(info.client_addresses.iter().cloned());
        peers.extend(info.peer_addresses.iter().map(|address| (id, address.clone())));
    }
    let has_address = |id: &MemberId| peers.iter().any(|(known, _)| known == id);
    let homeless: Vec<String> =
        others().filter(|id| !has_address(id)).map(|id| format!("{:x}", id.0)).collect();
    if !homeless.is_empty() && endpoints.is_empty() {
        bail!(
            "the data directory does not know where members {} are: say with --endpoints where \
             they would answer",
            homeless.join(", ")
        );
    }
    let asked = clients.iter().map(|address| answering_member(address, found.cluster, tls));
    let answered = join_all(asked).await;
    let mut reached = Reached::default();
    for answer in answered {
        let Some((member, is_empty)) = answer? else { continue };
        reached.all.insert(member);
        if is_empty {
            reached.empty.insert(member);
        }
    }
    let probes = peers.iter().map(|(id, address)| async move {
        let patience = ANSWER_TIME_MAX;
        probe_peer(address, found.cluster, found.member, *id, patience).await.then_some(*id)
    });
    let probed = join_all(probes).await.into_iter().flatten();
    reached.unknown = probed.filter(|id| !reached.all.contains(id)).collect();
    reached.all.extend(&reached.unknown);
    reached.all.remove(&found.member);
    Ok(reached)
}

/// Returns the member of `cluster` that serves clients at `address`, and whether its log is empty.
/// Fails if the address is invalid.
async fn answering_member(
    address: &str,
    cluster: ClusterId,
    tls: &ClientTls,
) -> Result<Option<(MemberId, bool)>> {
    let client = tls
        .apply(Client::builder())
        .endpoints([address])
        .connect_timeout(ANSWER_TIME_MAX)
        .request_timeout(ANSWER_TIME_MAX)
        .build()?;
    let (endpoint, _) = client.endpoints().next().context("one endpoint was given")?;
    let Ok(status) = client.status(endpoint).await else { return Ok(None) };
    let ours = status.header.filter(|header| header.cluster_id == cluster.0);
    Ok(ours.map(|header| (MemberId(header.member_id), status.raft_index == 0)))
}

/// Rejects the recovery if a quorum is still available.
fn refuse_if_quorum(found: &Survey, reached: &Reached) -> Result<()> {
    let Reached { all, empty, unknown } = reached;
    let reached: BTreeSet<_> = all.difference(empty).copied().collect();
    let can_vote = |id| reached.contains(&id) || (id == found.member && found.is_whole());
    if !found.members.is_quorum(can_vote) {
        return Ok(());
    }
    let answer = if reached.len() == 1 { "answers" } else { "answer" };
    let (others, cluster) = (names(found, reached.iter().copied()), found.cluster.0);
    ensure!(
        !found.has_lost_end,
        "refused: {others} {answer}, and that is a quorum of cluster {cluster:x}. This server has \
         lost the end of its journal: bring it back as a new member with 'kvraft member remove \
         {:x}', then 'kvraft server --join' with an empty data directory",
        found.member.0
    );
    let unknown = match unknown.is_empty() {
        true => String::new(),
        false => format!(
            ". But {} did not say whether there is data. If a disk is empty, stop that server first; \
             if the servers speak TLS, give --cacert",
            names(found, unknown.iter().copied())
        ),
    };
    bail!(
        "refused: {others} {answer}, and with this server that is a quorum of cluster \
         {cluster:x}: start this server as always, and the cluster goes on without any loss{unknown}"
    );
}

/// Describes the recovery and its consequences.
fn plan(directory: &Path, found: &Survey, reached: &Reached) -> String {
    let mut text = format!(
        "{} is of member {} of cluster {:x}.\nIts log ends at {} and is known to be committed up \
         to {}.\n",
        directory.display(),
        names(found, [found.member].into_iter()),
        found.cluster.0,
        found.last,
        found.commit,
    );
    text.push_str(&others(found, reached));
    text.push_str(
        "\nThis makes it a cluster of its own, of this server alone, with another cluster id:\n\
         - what the other servers had and this one lacks is lost, even if it was acknowledged;\n\
         - what this server has and was not committed may count as committed from now on;\n\
         - the other servers' data directories must never be started with this one again.\n",
    );
    if found.has_lost_end {
        text.push_str("- the end of the journal is LOST, with an unknown number of entries.\n");
    } else if !found.is_whole() {
        text.push_str(&format!(
            "- the log is DAMAGED: entries after {} up to {} were here once and are lost.\n",
            found.last.index, found.attested
        ));
    }
    text
}

/// Lists the other members of the old cluster, and those that respond.
fn others(found: &Survey, reached: &Reached) -> String {
    if found.is_alone() {
        return "It was the only member already, and has lost a part of its log.\n".to_owned();
    }
    let others = found.members.ids().into_iter().filter(|id| *id != found.member);
    let were = format!("The other members were {}.\n", names(found, others));
    if reached.all.is_empty() {
        return format!("{were}None of them answers.\n");
    }
    let is_one = reached.all.len() == 1;
    let (answer, them) = if is_one { ("answers", "it") } else { ("answer", "them") };
    let lost = match reached.empty.is_empty() {
        true => String::new(),
        false => format!("Without data: {}.\n", names(found, reached.empty.iter().copied())),
    };
    let reached = names(found, reached.all.iter().copied());
    format!(
        "{were}Still {answer}: {reached}.\n{lost}That is no quorum. Stop {them} before you go on, or \
         clients will find two clusters.\n"
    )
}

/// `1 (a), 2 (b)`.
fn names(found: &Survey, ids: impl Iterator<Item = MemberId>) -> String {
    let name = |id: MemberId| match found.members.info(id) {
        Some(info) if !info.name.is_empty() => format!("{:x} ({})", id.0, info.name),
        _ => format!("{:x}", id.0),
    };
    ids.map(name).collect::<Vec<_>>().join(", ")
}

/// Asks for confirmation at the terminal.
fn confirmed() -> Result<bool> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        bail!("the cluster was not changed: say --yes if that is what you want");
    }
    print(b"\nType yes to do it: ")?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer).context("reading the answer")?;
    Ok(answer.trim() == "yes")
}

fn next_steps(found: &Survey) -> String {
    let (cluster, member) = (found.cluster.0, found.member.0);
    format!(
        "It is member {member:x} of cluster {cluster:x}.\n\nStart it as before, but with \
         --cluster-id {cluster:#x}, or cluster = {cluster:#x} in a settings file. With etcd's flags, \
         change nothing.\nAdd servers with empty data directories with `kvraft server --join \
         ENDPOINTS`.\nGive a continuous backup another folder: it has stopped.\n"
    )
}
