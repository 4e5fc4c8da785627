//! `kvraft restore`, alias `import`: creates a new cluster from a backup or from etcd's data.
//!
//! Invariants:
//! - the source is not modified, and the data directory must be empty;
//! - anything in the source that is not restored is reported, and is an error if it could matter.

mod moment;
mod source;
mod target;

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use kvraft_backup::{EtcdFile, NewCluster, RestoreOptions, Restored, restore, verify};
use kvraft_base::{Members, id_text};
use kvraft_server::{ConfigFile, IdSalt, MemberEntry, ServerConfig};

use self::{moment::Moment, source::Source, target::Target};
use crate::{
    daemons::server::{named, parse_id, parse_member},
    data::backup_file::{advance, progress},
    output::print,
};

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
    #[command(flatten)]
    moment: Moment,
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
    /// Import an etcd although it has keys of the v2 API, which are left out
    #[arg(long)]
    skip_v2: bool,
    /// Restore a file whose checksum is wrong or missing; its data may be corrupt
    #[arg(long)]
    skip_hash_check: bool,
}

/// Runs the command.
pub(crate) fn run(args: RestoreArgs) -> Result<()> {
    let new = new_cluster(&args)?;
    // Claimed before the source is read, which can take minutes.
    let target = Target::claim(&args.data_dir)?;
    let archive = moment::archive(&args.source)?;
    let chosen = args.moment.choose(&args.source, archive.as_ref())?;
    let base = chosen.as_ref().map(|chosen| args.source.join(chosen.changes.base()));
    let source = Source::open(base.as_deref().unwrap_or(&args.source))?;
    let source_name = || source.path.display().to_string();
    let mut file = EtcdFile::open(&*source.file).with_context(source_name)?;
    let mut notes = String::new();
    match args.skip_hash_check {
        true => notes.push_str("Warning: the checksum was not verified.\n"),
        false => notes.extend(source.verify_checksum(&file)?),
    }
    if !args.skip_wal {
        source.refuse_missing(&file)?;
    }
    notes.extend(source.check_v2(&file, args.skip_v2)?);
    if let Some(chosen) = &chosen {
        file = file.with_changes(&chosen.changes).with_context(source_name)?;
        notes.push_str(&chosen.note);
    }
    let options =
        RestoreOptions { bump_revision: args.bump_revision, mark_compacted: args.mark_compacted };
    let bar = progress("copying", file.size_bytes());
    let restored = restore(&target.disk, &file, &new, options, &mut advance(&bar));
    let restored = restored.with_context(source_name)?;
    bar.set_message("checking the copy");
    let hash = verify(&target.disk, &restored)?;
    bar.finish_and_clear();
    target.keep();
    print((report(&args, &new, &restored, hash.hash) + &notes).as_bytes())
}

/// What is there now, what is not, and how to go on.
fn report(args: &RestoreArgs, new: &NewCluster, restored: &Restored, hash: u32) -> String {
    let directory = args.data_dir.display();
    let mut text = format!(
        "{directory}: revision {}, records: {}, leases: {}, hash {hash} (HashKV)\n",
        restored.revision, restored.record_count, restored.lease_count,
    );
    if 0 < restored.compacted.0 {
        text.push_str(&format!("History begins at revision {}.\n", restored.compacted));
    }
    if 0 < restored.lost_lease_count {
        text.push_str(&format!(
            "Leases that keys name and that the source lacks: {}. They were made again, and do not \
             end.\n",
            restored.lost_lease_count
        ));
    }
    if 0 < restored.user_count {
        let state = if restored.has_auth { "on" } else { "off" };
        text.push_str(&format!(
            "Users: {}, roles: {}; authentication is {state}.\n",
            restored.user_count, restored.role_count
        ));
    }
    let (member, cluster) = (id_text(new.member.0), id_text(restored.cluster.0));
    text.push_str(&format!(
        "It is of member {member} of the new cluster {cluster}.\n\
         Start it with `kvraft server --data-dir {directory}` and the addresses to listen at, or with \
         `kvraft etcd` and etcd's flags. If a settings file names the cluster, it must say cluster = {:#x}.\n",
        restored.cluster.0
    ));
    if 1 < new.members.voters().len() {
        let flag = if args.member.is_some() { "--member" } else { "--name" };
        text.push_str(&format!(
            "Run this for each other member, too, with its own {flag}. All must show \
             this cluster.\n"
        ));
    }
    text
}

/// Resolves the membership by the same rules as `kvraft server`.
fn new_cluster(args: &RestoreArgs) -> Result<NewCluster> {
    let peer = ([127, 0, 0, 1], 2380).into();
    let client = ([127, 0, 0, 1], 2379).into();
    let alone = ServerConfig::alone(args.data_dir.clone(), client, peer);
    let mut file = ConfigFile::from(&alone);
    file.cluster_token = Some(args.initial_cluster_token.clone());
    if args.initial_cluster.is_empty() {
        let id = args.member.unwrap_or(1);
        file.member = Some(id);
        for member in &mut file.members {
            member.id = Some(id);
            member.name = args.name.clone().unwrap_or_default();
        }
    } else {
        ensure!(
            args.name.is_some() || args.member.is_some(),
            "--initial-cluster has several members: say with --name which one this is"
        );
        (file.member, file.name) = (args.member, args.name.clone());
        let is_named = args.member.is_none();
        file.members = named(&args.initial_cluster, args.name.as_deref().filter(|_| is_named));
    }
    file.cluster = None;
    IdSalt::of_new_cluster(&file).apply(&mut file);
    let config = file.resolve()?;
    let members: Members = config.first_members()?;
    let directory = kvraft_server::random_u64() | 1;
    // Two restores of one backup differ by their addresses, or at random if none are given.
    let distinction = if args.initial_cluster.is_empty() { directory } else { config.cluster.0 };
    let token = format!("{} {distinction}", args.initial_cluster_token);
    Ok(NewCluster { token, member: config.member, members, directory })
}
