//! `kvraft restore`, alias `import`: creates a new cluster from a backup or from etcd's data.

use std::path::PathBuf;

use anyhow::Result;
use kvraft_backup::{NewCluster, RestoreOptions};
use kvraft_base::{Revision, id_text};
use kvraft_bootstrap::{parse_id, parse_member};
use kvraft_migrate::restore::{
    self, Options, RestorePoint, RestoreReport, new_cluster, parse_time,
};
use kvraft_server::MemberEntry;

use super::Terminal;

/// Restore a backup, or import etcd's data
///
/// Accepts files from `kvraft backup`, `kvraft export` and `etcdctl snapshot save`, and the data
/// directory of a stopped etcd, 3.4 to 3.7. A directory from `kvraft backup --continuous` is
/// restored to its latest revision, or to the one selected by --at or --revision. Keys, revisions,
/// leases and users are kept, but the result is a new cluster. For several servers, run it on each
/// with the same file and members, and with that server's --name.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft restore monday.db --data-dir ./new
  kvraft restore ./backups --at 2026-12-20T14:05:00Z --data-dir ./new
  kvraft import /var/lib/etcd --data-dir ./new
  kvraft restore monday.db --data-dir ./a --name a \\
      --initial-cluster a=10.0.0.1:2380,b=10.0.0.2:2380,c=10.0.0.3:2380")]
pub(crate) struct RestoreArgs {
    /// A backup, or an etcd data directory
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
    /// The new server's data directory; must be empty
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// This server's name among the members
    #[arg(long)]
    name: Option<String>,
    /// This server's id among the members, if they have ids
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    member: Option<u64>,
    /// All members and their peer addresses: NAME=HOST:PORT,… or ID=HOST:PORT,… [default: this
    /// server alone]
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',', value_parser = parse_member)]
    initial_cluster: Vec<MemberEntry>,
    /// A token that is unique to this cluster
    #[arg(long, value_name = "TEXT", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Increase the revision by this amount, so that no revision that clients have seen is reused.
    /// All history then counts as compacted
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    bump_revision: u64,
    /// Mark all history as compacted, so that watchers and caches start over
    #[arg(long)]
    mark_compacted: bool,
    /// Skip requests that are in etcd's write-ahead log but not yet in its database
    #[arg(long)]
    skip_wal: bool,
    /// Import even if etcd has keys of the v2 API, which are omitted
    #[arg(long)]
    skip_v2: bool,
    /// Restore a file whose checksum is wrong or missing; its data may be corrupt
    #[arg(long)]
    skip_hash_check: bool,
}

pub(crate) fn run(args: RestoreArgs) -> Result<()> {
    let (name, token) = (args.name.as_deref(), &args.initial_cluster_token);
    let cluster = new_cluster(&args.data_dir, name, args.member, &args.initial_cluster, token)?;
    let RestoreArgs { bump_revision, mark_compacted, .. } = args;
    let revision = args.revision.map(Revision).map(RestorePoint::Revision);
    let options = Options {
        point: args.at.map(RestorePoint::Time).or(revision),
        approximate_auth: args.approximate_auth,
        revisions: RestoreOptions { bump_revision, mark_compacted },
        skip_wal: args.skip_wal,
        skip_v2: args.skip_v2,
        skip_hash_check: args.skip_hash_check,
    };
    let outcome = restore::run(&args.source, &args.data_dir, &cluster, &options, &Terminal)?;
    print_report(&args, &cluster, &outcome);
    Ok(())
}

/// Prints a summary of the restored data, and the next steps.
fn print_report(args: &RestoreArgs, new: &NewCluster, outcome: &RestoreReport) {
    let (directory, RestoreReport { restored, hash, notes }) = (args.data_dir.display(), outcome);
    println!(
        "{directory}: revision {}, records: {}, leases: {}, hash {hash} (HashKV)",
        restored.revision, restored.record_count, restored.lease_count,
    );
    if restored.compacted.0 > 0 {
        println!("History begins at revision {}.", restored.compacted);
    }
    if let count @ 1.. = restored.lost_lease_count {
        println!(
            "Missing leases: {count}. Keys are attached to them, but the source does not \
             contain them. They were recreated and never expire."
        );
    }
    if let users @ 1.. = restored.user_count {
        let state = if restored.has_auth { "on" } else { "off" };
        println!("Users: {users}, roles: {}; authentication is {state}.", restored.role_count);
    }
    let (member, cluster) = (id_text(new.member.0), id_text(restored.cluster.0));
    println!(
        "This server is member {member} of the new cluster {cluster}.\n\
         Start it with `kvraft server --data-dir {directory}` and its listen addresses, or with \
         `kvraft etcd` and etcd's flags. If a configuration file sets the cluster id, use \
         cluster = {:#x}.",
        restored.cluster.0
    );
    if new.members.voters().len() > 1 {
        let flag = if args.member.is_some() { "--member" } else { "--name" };
        println!(
            "Run this for each other member, too, with its own {flag}. All must print the same \
             cluster id."
        );
    }
    print!("{notes}");
}
