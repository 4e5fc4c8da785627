//! `kvraft restore` and `kvraft import`: create a new cluster from a backup or from etcd's data.

mod in_place;
mod members;

use std::{
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use anyhow::{Result, ensure};
use clap::{ArgAction, builder::BoolishValueParser};
use kvraft_backup::{NewCluster, RestoreOptions, Restored};
use kvraft_base::{Revision, id_text, shell::quote};
use kvraft_migrate::restore::{self, Options, Overrides, RestorePoint, RestoreReport, parse_time};
use kvraft_replica::startup::{START_REVISION_MAX, start_revision_at};

use self::members::MemberArgs;
use super::Terminal;

const HISTORY_LOSS: &str = "This restore raises the revision and drops the history of all keys, so \
    that watchers start over. The backup is not changed.";

/// Create a new cluster from a backup
///
/// Accepts files from `kvraft backup`, `kvraft export` and `etcdctl snapshot save`, and the data
/// directory of a stopped etcd, 3.4 to 3.7. A directory from `kvraft backup --continuous` is
/// restored to its latest revision, or to the one selected by --at or --revision. All flags of
/// `etcdutl snapshot restore` are accepted.
///
/// Keys, leases and users are kept. The revision is raised and the history is dropped, so that
/// clients that have seen later writes start over; --keep-revisions prevents that.
///
/// To restore a cluster, stop all its servers, and run this on one of them with --config. The
/// others return with their usual settings and empty data directories.
///
/// Without --config, it works as `etcdutl snapshot restore` does: run it on each server with the
/// same file and members, and with that server's --name. Pass `--start-revision now` on the first,
/// and the revision that it prints on the others.
#[derive(clap::Args, Debug)]
#[command(
    args_override_self = true,
    after_help = "Examples:
  kvraft restore ./backups --config /etc/kvraft/server.toml
  kvraft restore monday.db --data-dir ./new
  kvraft restore ./backups --at 2026-12-20T14:05:00Z --data-dir ./new
  kvraft restore s3://backups/prod --data-dir ./new
  kvraft restore monday.db --data-dir ./a --name a --start-revision now \\
      --initial-cluster a=10.0.0.1:2380,b=10.0.0.2:2380,c=10.0.0.3:2380"
)]
pub(crate) struct RestoreCommand {
    #[command(flatten)]
    restore: RestoreArgs,
    /// Restore into the data directory of the server that has this configuration file. Its old data
    /// moves aside
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["data_dir", "MemberArgs"])]
    config: Option<PathBuf>,
    /// With --config: do not ask for confirmation
    #[arg(long, requires = "config")]
    yes: bool,
}

// The arguments that `restore` and `import` share.
#[derive(clap::Args, Debug)]
#[command(args_override_self = true)]
struct RestoreArgs {
    /// A backup, as a path or s3://BUCKET/NAME, or an etcd data directory
    source: PathBuf,
    /// For a continuous backup: restore the last revision before this time, such as
    /// 2026-12-20T14:05:00+01:00
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "revision")]
    at: Option<u64>,
    /// For a continuous backup: restore this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// For a continuous backup: use the nearest known users and roles if the exact ones are unknown
    #[arg(long)]
    approximate_auth: bool,
    /// The new server's data directory; must be empty [default: NAME.etcd, or default.etcd]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    members: MemberArgs,
    /// Start at this revision, and mark all history as compacted. `now` derives it from the clock,
    /// above the revisions that clients have seen, even after an earlier restore
    #[arg(long, value_name = "now|REVISION", value_parser = parse_start)]
    #[arg(conflicts_with = "bump_revision")]
    start_revision: Option<Revision>,
    /// Increase the revision by this amount, and mark all history as compacted. A second restore
    /// reuses the revisions of the first, so prefer --start-revision
    #[arg(long, value_name = "COUNT")]
    bump_revision: Option<u64>,
    /// Keep the revision and the history. Clients that have seen later writes can then miss changes
    #[arg(long, conflicts_with_all = ["start_revision", "bump_revision"])]
    keep_revisions: bool,
    /// Mark all history as compacted, even if the revision is kept
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1)]
    #[arg(default_value_t = false, default_missing_value = "true", hide_default_value = true)]
    #[arg(require_equals = true, value_parser = BoolishValueParser::new())]
    #[arg(hide_possible_values = true)]
    mark_compacted: bool,
    /// Skip requests that are in etcd's write-ahead log but not yet in its database
    #[arg(long)]
    skip_wal: bool,
    /// Import even if etcd has keys of the v2 API, which are omitted
    #[arg(long)]
    skip_v2: bool,
    /// Restore a file whose checksum is wrong or missing; its data may be corrupt
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1)]
    #[arg(default_value_t = false, default_missing_value = "true", hide_default_value = true)]
    #[arg(require_equals = true, value_parser = BoolishValueParser::new())]
    #[arg(hide_possible_values = true)]
    skip_hash_check: bool,
    /// Restore data that was saved with a CORRUPT alarm, and may be wrong
    #[arg(long)]
    allow_corrupt: bool,
    /// Create the cluster at this cluster version, so that an older release can serve it; 0 is the
    /// newest
    #[arg(long, env = "KVRAFT_HOLD_CLUSTER_VERSION", value_name = "VERSION")]
    #[arg(value_parser = parse_hold)]
    hold_cluster_version: Option<u32>,
    #[command(flatten)]
    unused: UnusedArgs,
}

impl RestoreArgs {
    /// Whether a flag determines the new revision.
    fn has_revision_flag(&self) -> bool {
        self.keep_revisions || self.start_revision.is_some() || self.bump_revision.is_some()
    }
}

/// Create a new cluster from etcd's data, with its revisions and history
///
/// Accepts a file from `etcdctl snapshot save`, and the data directory of a stopped etcd, 3.4 to
/// 3.7. Keys, revisions, history, leases and users are kept, so that clients and `kvraft follow`
/// continue where the data ends. If later writes are lost, use `kvraft restore` instead.
///
/// For several servers, run it on each with the same file and members, and with that server's
/// --name.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft import /var/lib/etcd --data-dir ./new
  kvraft import etcd.db --data-dir ./a --name a \\
      --initial-cluster a=10.0.0.1:2380,b=10.0.0.2:2380,c=10.0.0.3:2380")]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    restore: RestoreArgs,
}

/// The flags of etcdutl that have no effect here.
#[derive(clap::Args, Debug)]
struct UnusedArgs {
    #[arg(long, hide = true)]
    wal_dir: Option<String>,
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<u64>,
    /// etcdutl's wait for the lock on the database that it has created.
    #[arg(long, hide = true)]
    timeout: Option<String>,
    /// etcdutl's restore prints no result in any format.
    #[arg(short, long, hide = true)]
    write_out: Option<String>,
}

pub(super) fn parse_start(text: &str) -> Result<Revision, String> {
    if text == "now" {
        let wall_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let revision = u64::try_from(wall_ms).ok().and_then(start_revision_at);
        return revision.ok_or_else(|| "the clock is wrong: correct it, or give a number".into());
    }
    let revision = text.parse().ok().map(Revision);
    let revision = revision.filter(|it| (Revision(2)..=START_REVISION_MAX).contains(it));
    revision.ok_or_else(|| format!("expected now, or a number from 2 to {START_REVISION_MAX}"))
}

/// As for a server, an empty variable is no hold.
fn parse_hold(text: &str) -> Result<u32, &'static str> {
    match text.trim() {
        "" => Ok(0),
        number => number.parse().map_err(|_| "expected a cluster version, or 0 for no hold"),
    }
}

pub(crate) fn run(command: &RestoreCommand) -> Result<()> {
    let args = &command.restore;
    match &command.config {
        Some(config) => in_place::run(args, config, command.yes),
        None => create_cluster(args, !args.has_revision_flag()),
    }
}

pub(crate) fn import(args: &ImportArgs) -> Result<()> {
    create_cluster(&args.restore, false)
}

/// With `raises_revision`, the command chooses the new revision.
fn create_cluster(args: &RestoreArgs, raises_revision: bool) -> Result<()> {
    let default_dir = || format!("{}.etcd", args.members.name_or_default()).into();
    let data_dir = args.data_dir.clone().unwrap_or_else(default_dir);
    let cluster = args.members.resolve(&data_dir)?;
    if args.unused.wal_dir.as_ref().is_some_and(|path| !path.is_empty()) {
        eprintln!("--wal-dir has no effect: the journal is in the data directory");
    }
    // Each machine's clock would give another revision.
    ensure!(
        !raises_revision || cluster.members.ids().len() == 1,
        "all members must start at the same revision: add --start-revision now on the first \
         machine, and pass the revision that it prints on the others. This drops the history of \
         all keys, so that watchers start over. If no client has seen writes that the backup \
         lacks, add --keep-revisions on all machines instead"
    );
    let (options, overrides) = settings(args, raises_revision);
    let outcome =
        restore::run(&args.source, &data_dir, &cluster, &options, overrides, &Terminal::default())?;
    print_report(args, &data_dir, &cluster, &outcome);
    Ok(())
}

/// Translates the flags, and announces a loss of the history.
fn settings(args: &RestoreArgs, raises_revision: bool) -> (Options, Overrides) {
    let bump_revision = args.bump_revision.unwrap_or(0);
    if raises_revision {
        eprintln!("{HISTORY_LOSS} With --keep-revisions, the new cluster keeps both.");
    } else if args.start_revision.is_some() || bump_revision > 0 {
        eprintln!("{HISTORY_LOSS}");
    }
    let revision = args.revision.map(Revision).map(RestorePoint::Revision);
    let options = Options {
        point: args.at.map(RestorePoint::Time).or(revision),
        approximate_auth: args.approximate_auth,
        revisions: RestoreOptions { bump_revision, mark_compacted: args.mark_compacted },
        raises_revision,
        skip_wal: args.skip_wal,
        skip_v2: args.skip_v2,
        skip_hash_check: args.skip_hash_check,
        allow_corrupt: args.allow_corrupt,
    };
    let mut overrides = Overrides::default();
    overrides.start_revision = args.start_revision;
    overrides.version_hold = args.hold_cluster_version.filter(|version| *version > 0);
    (options, overrides)
}

fn print_summary(args: &RestoreArgs, data_dir: &Path, restored: &Restored, hash: Option<u32>) {
    let directory = data_dir.display();
    let hash = hash.map(|hash| format!(", hash {hash} (HashKV)")).unwrap_or_default();
    println!(
        "{directory}: revision {}, records: {}, leases: {}{hash}",
        restored.revision, restored.record_count, restored.lease_count,
    );
    if restored.compacted.0 > 0 {
        println!("History begins at revision {}.", restored.compacted);
    }
    if let users @ 1.. = restored.user_count {
        let state = if restored.has_auth { "on" } else { "off" };
        println!("Users: {users}, roles: {}; authentication is {state}.", restored.role_count);
    }
    if args.hold_cluster_version.is_some_and(|hold| hold > 0) {
        let version = restored.cluster_version;
        println!("The cluster version is {version}. It rises unless the servers hold it, too.");
    }
}

/// Prints a summary of the restored data, and the next steps.
fn print_report(args: &RestoreArgs, data_dir: &Path, new: &NewCluster, outcome: &RestoreReport) {
    let RestoreReport { restored, hash, notes } = outcome;
    print_summary(args, data_dir, restored, *hash);
    let member = id_text(new.member.0);
    let cluster = id_text(restored.cluster.0);
    println!(
        "This server is member {member} of the new cluster {cluster}.\n\
         Start it with `kvraft server --data-dir {}` and its listen addresses, or with \
         `kvraft etcd` and etcd's flags. If a configuration file sets the cluster id, use \
         cluster = {:#x}.",
        quote(&data_dir.to_string_lossy()),
        restored.cluster.0
    );
    if new.members.voters().len() > 1 {
        let flag = if args.members.member.is_some() { "--member" } else { "--name" };
        println!(
            "Run this for each other member, too, with its own {flag}. All must print the same \
             cluster id."
        );
        if let Some(revision) = args.start_revision {
            println!("Pass --start-revision {revision} for the other members.");
        }
    }
    print!("{notes}");
}
