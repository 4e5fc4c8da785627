//! `kvraft replay`: runs the inputs in servers' flight recordings through this build, and compares
//! the results with the recorded ones.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail};
use clap::{Args, ValueEnum};
use kvraft_base::{ClusterId, MemberId};
use kvraft_bootstrap::data_dir::refuse_folder_above;
use kvraft_kv::Redaction;
use kvraft_replica::flight::{self, Segment};
use kvraft_server::{FLIGHT_DIRECTORY, RealDisk, flight_file_name, flight_files};
use kvraft_sim::replay::{self, NamedSegment, Outcome, Viewed};
use kvraft_trace::text;

use crate::{
    common::{progress, units::parse_duration},
    output::print,
};

/// Exit code when a replayed step produces a different result than the recorded one.
const EXIT_DIFFERS: u8 = 1;
/// Exit code when a recording is unreadable or the arguments are invalid.
const EXIT_USAGE: u8 = 2;

/// Replay the servers' flight recordings, and compare the results
///
/// Every server records its inputs in a ring of files in its data directory (--flight-recorder).
/// This command runs them through the same code to reproduce the same states. Recordings from
/// several servers of one cluster are merged into one run, ordered by their messages. The servers
/// may be running.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  kvraft replay ./data
      Compare this build with the recording, and report the first step that differs
  kvraft replay ./data/server-*/data --last 10m --html incident.html
      Show the servers and their messages in the viewer
  kvraft replay ./data --to text | less
  kvraft replay --redact ./for-others --redact-keys ./data/server-*/data
      Write a copy without values and keys, for sharing; `kvraft replay ./for-others/*` runs it.
      Roles, terms, indexes, messages and consensus digests are preserved

Exit codes: 0 everything is equal, 1 a step differs, 2 a recording cannot be read.")]
pub(crate) struct ReplayArgs {
    /// Data directories of servers, or directories of recordings
    #[arg(value_name = "DIR", required = true)]
    directories: Vec<PathBuf>,
    /// Write a copy without values to this new directory, and replay the copy
    ///
    /// Every byte of a value is replaced with an x. Only consensus is replayed, since the state
    /// machine compares values. Server names and addresses are kept.
    #[arg(long, value_name = "FOLDER")]
    redact: Option<PathBuf>,
    /// Also redact keys
    #[arg(long, requires = "redact")]
    redact_keys: bool,
    /// Write an HTML page that shows the run
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Print the run
    #[arg(long, value_enum, value_name = "FORMAT")]
    to: Option<Format>,
    /// Show only the last part of the run, such as 10m
    ///
    /// A page holds a few hours of an idle cluster. Longer runs are always cut to their last part.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    last: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// One line per event
    Text,
}

pub(crate) fn run(args: &ReplayArgs) -> ExitCode {
    match replay_all(args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_DIFFERS),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(EXIT_USAGE)
        }
    }
}

fn replay_all(args: &ReplayArgs) -> Result<bool> {
    let mut servers = Vec::new();
    for directory in &args.directories {
        let segments = read(directory)?;
        let (_, member) = replay::owner(&segments)
            .map_err(|error| anyhow!("{}: {error}", directory.display()))?;
        servers.push((member, segments));
    }
    check_cluster(&servers)?;
    if let Some(folder) = &args.redact {
        let all = args.redact_keys;
        let redaction = if all { Redaction::KeysAndValues } else { Redaction::Values };
        servers = redact(folder, servers, redaction)?;
    }
    // Do not print panics: the replay catches failed assertions and reports them itself.
    std::panic::set_hook(Box::new(|_| {}));
    let mut viewed = Vec::new();
    let mut all_equal = true;
    let keeps_turns = args.html.is_some() || args.to.is_some();
    for (member, segments) in servers {
        let size = segments.iter().map(|named| named.segment.records_size_bytes()).sum();
        let bar = progress::bar(size, "{bar:40} {bytes}/{total_bytes} {eta}");
        let mut turns = Vec::new();
        let outcome = replay::replay(
            &segments,
            env!("CARGO_PKG_VERSION"),
            |bytes| bar.inc(bytes),
            |turn| {
                if keeps_turns {
                    turns.push(turn);
                }
            },
        );
        bar.finish_and_clear();
        print_outcome(member, &outcome);
        all_equal &= outcome.divergence.is_none();
        viewed.push(Viewed { member, turns });
    }
    show(args, &viewed)?;
    Ok(all_equal)
}

type Server = (MemberId, Vec<NamedSegment>);

/// Rejects recordings from different clusters, or two of the same server. A server that went
/// through `kvraft recover` was in two clusters, and may be combined with servers of both.
fn check_cluster(servers: &[Server]) -> Result<()> {
    let clusters_of = |(_, segments): &Server| -> BTreeSet<ClusterId> {
        segments.iter().map(|named| named.segment.header.cluster).collect()
    };
    let clusters: Vec<_> = servers.iter().map(clusters_of).collect();
    if !clusters.iter().any(|one| clusters.iter().all(|other| !one.is_disjoint(other))) {
        bail!("the recordings belong to different clusters");
    }
    let mut members: Vec<_> = servers.iter().map(|(member, _)| *member).collect();
    members.sort();
    match members.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => bail!("two of the recordings belong to member {:x}", pair[0]),
        None => Ok(()),
    }
}

/// Reads the recording in a data directory, or directly in `directory`.
fn read(directory: &Path) -> Result<Vec<NamedSegment>> {
    let files = RealDisk::inspect(directory).map(|disk| disk.path().to_owned());
    let in_data_dir = files.as_deref().unwrap_or(directory).join(FLIGHT_DIRECTORY);
    let folder = if in_data_dir.is_dir() { &in_data_dir } else { directory };
    if folder == directory {
        refuse_folder_above(directory)?;
    }
    let files =
        flight_files(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    let mut segments = Vec::new();
    for (_, path) in files {
        let name = path.display().to_string();
        let bytes = match kvraft_input::Limit::RECORDING.read_file(&path) {
            // A running server has deleted this old file since the directory was listed.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            bytes => bytes.with_context(|| format!("cannot read {name}"))?,
        };
        match Segment::read(&bytes.into()) {
            Ok(segment) => segments.push(NamedSegment { name, segment }),
            Err(error) => eprintln!("note: {name}: {error}; skipped"),
        }
    }
    if segments.is_empty() {
        bail!("{}: no recording could be read", folder.display());
    }
    Ok(segments)
}

/// Writes a redacted copy and returns it, so that all further output refers to the copy.
fn redact(folder: &Path, servers: Vec<Server>, redaction: Redaction) -> Result<Vec<Server>> {
    std::fs::create_dir_all(folder)
        .with_context(|| format!("cannot create {}", folder.display()))?;
    let mut entries =
        std::fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    if entries.next().is_some() {
        bail!("{} is not empty: choose a new directory for the copy", folder.display());
    }
    let mut copies = Vec::new();
    for (member, segments) in servers {
        let server_dir = folder.join(format!("{member:x}"));
        std::fs::create_dir(&server_dir)
            .with_context(|| format!("cannot create {}", server_dir.display()))?;
        let mut copied = Vec::new();
        for NamedSegment { name, segment } in segments {
            match flight::redacted(&segment, redaction) {
                Ok(bytes) => copied.push(write_segment(&server_dir, &segment, bytes)?),
                Err(error) => eprintln!("note: {name}: {error}; skipped"),
            }
        }
        copies.push((member, copied));
    }
    eprintln!("wrote a redacted copy to {}; replaying it:", folder.display());
    Ok(copies)
}

fn write_segment(folder: &Path, segment: &Segment, bytes: Vec<u8>) -> Result<NamedSegment> {
    let path = folder.join(flight_file_name(segment.header.number));
    let name = path.display().to_string();
    kvraft_input::write_private(&path, &bytes).with_context(|| format!("cannot write {name}"))?;
    let segment = Segment::read(&bytes.into()).with_context(|| format!("cannot read {name}"))?;
    Ok(NamedSegment { name, segment })
}

fn print_outcome(member: MemberId, outcome: &Outcome) {
    for note in &outcome.notes {
        eprintln!("note: {note}");
    }
    let Outcome { turns, compared, borders, .. } = outcome;
    eprintln!(
        "server {member:x}: replayed {turns} turns; compared {compared} digests and {borders} \
         full states with the recording"
    );
    if let Some((applied, hash)) = outcome.state {
        eprintln!("server {member:x}: at index {applied} the state hash is {hash:016x}");
    }
    match &outcome.divergence {
        None => eprintln!("server {member:x}: equal to the recording"),
        Some(found) => eprintln!(
            "server {member:x}: DIFFERS: {}, turn {}, in the block at offset {}: {}",
            found.file, found.turn, found.offset, found.what
        ),
    }
}

fn show(args: &ReplayArgs, viewed: &[Viewed]) -> Result<()> {
    if args.html.is_none() && args.to.is_none() {
        return Ok(());
    }
    let last_ms = args.last.map(|last| u64::try_from(last.as_millis()).unwrap_or(u64::MAX));
    let mut run = replay::merge_last(viewed, "replay", last_ms);
    run.version = format!("kvraft {}", env!("CARGO_PKG_VERSION"));
    if let Some(why) = &run.truncated {
        eprintln!("note: the output is truncated: {why}");
    }
    if let Some(path) = &args.html {
        let page = kvraft_trace::run::page(&[&run]);
        kvraft_input::write_private(path, page)
            .with_context(|| format!("cannot write {}", path.display()))?;
        eprintln!("wrote {}: {} events", path.display(), run.events.len());
    }
    match args.to {
        Some(Format::Text) => print(text::write(&run).as_bytes()),
        None => Ok(()),
    }
}
