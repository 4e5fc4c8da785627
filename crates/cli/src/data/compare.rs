//! `kvraft compare`: chooses the survivor to continue with, and lists the writes that it lacks.
//!
//! Invariant: each line of the lists is a comment, or a command that is safe to paste into a shell.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use kvraft_backup::survivors::{Change, Difference, Survivor};
use kvraft_base::{Entry, LeaseId};
use kvraft_bootstrap::data_dir::refuse_other_folder;
use kvraft_kv::{DeleteRangeRequest, PutRequest};
use kvraft_server::RealDisk;

use super::log::describe_in_full;
use crate::{common::suggestions::quote_bytes, output::print};

/// Choose the data directory to continue with after a loss of quorum
///
/// Reads the data directories of stopped servers, or copies of them, and changes none. It names the
/// one with the most complete log. It then lists the writes that only the others have, as commands
/// that repeat them. Retries and rejected requests are left out. The list can include writes that
/// were never acknowledged, and lacks those that only the lost servers had.
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:
  kvraft compare ./copy-of-a ./copy-of-b")]
pub(crate) struct CompareArgs {
    /// The data directories of all surviving servers, including learners
    #[arg(required = true, value_name = "DIR")]
    directories: Vec<PathBuf>,
}

pub(crate) fn run(args: &CompareArgs) -> Result<()> {
    let survivors: Vec<_> = args.directories.iter().map(|it| read(it)).collect::<Result<_>>()?;
    let named = || args.directories.iter().map(|path| path.display()).zip(&survivors);
    for (name, survivor) in named() {
        if let Some((other, _)) = named().find(|(_, other)| !survivor.is_of_same_cluster(other)) {
            bail!("{name} and {other} belong to different clusters: omit one of them");
        }
    }
    for (name, survivor) in named() {
        print(format!("{name}: {}\n", describe(survivor)).as_bytes())?;
    }
    let chosen = Survivor::choose(&survivors).context(
        "no directory is usable: restore a backup, or save what is readable with 'kvraft export \
         FILE --data-dir DIR --salvage'",
    )?;
    let name = args.directories[chosen].display();
    print(format!("Continue with {name}.\n").as_bytes())?;
    let differences = survivors[chosen].differences(&survivors);
    let differences = differences
        .context("cannot list the writes that it lacks; 'kvraft log DIR --full' prints each log")?;
    if !differences.replaced.is_empty() {
        print(
            b"A later leader has replaced these writes, but a recovery keeps them. Undo them:\n",
        )?;
        print_lines(&differences.replaced, "# ")?;
    }
    if differences.missing.is_empty() {
        return print(b"It has every write that the others have.\n");
    }
    print(b"It lacks these writes. After the recovery, repeat them in this order:\n")?;
    print_lines(&differences.missing, "")
}

fn read(directory: &Path) -> Result<Survivor> {
    refuse_other_folder(directory)?;
    let disk = RealDisk::inspect(directory)?;
    Survivor::read(&disk).with_context(|| format!("data directory {}", directory.display()))
}

fn describe(survivor: &Survivor) -> String {
    let survey = match &survivor.survey {
        Ok(survey) => survey,
        Err(error) => return format!("only its log's entries are usable: {error}"),
    };
    let name = survey.members.info(survey.member).map(|info| info.name.escape_debug().to_string());
    let name = name.filter(|name| !name.is_empty()).map(|name| format!(" ({name})"));
    let damage = if survey.has_lost_end {
        ", and an unknown number of later entries are lost"
    } else if survey.is_whole() {
        ""
    } else {
        ", and is damaged after that"
    };
    let member = survey.member.0;
    format!(
        "member {member:x}{}; its log ends at {}{damage}",
        name.unwrap_or_default(),
        survey.last
    )
}

fn print_lines(differences: &[Difference], prefix: &str) -> Result<()> {
    for difference in differences {
        let lines = match difference {
            Difference::Write(_, changes) => changes.iter().map(describe_change).collect(),
            Difference::Lost(indexes) => vec![format!(
                "# no directory has entries {} to {}, so the results of later ones are unknown",
                indexes.start(),
                indexes.end()
            )],
            Difference::Uncertain(entry) => vec![comment("may have been rejected", entry)],
        };
        lines.iter().try_for_each(|line| print(format!("  {prefix}{line}\n").as_bytes()))?;
    }
    Ok(())
}

fn describe_change(change: &Change) -> String {
    match change {
        Change::Put(put) => put_command(put),
        Change::Delete(DeleteRangeRequest { key, range_end, .. }) => match &range_end[..] {
            b"" => command("del", &[key]),
            b"\0" if key == "\0" => command("del --range --prefix", &[b""]),
            b"\0" => command("del --range --from-key", &[key]),
            end => command("del --range", &[key, end]),
        },
        // The command line cannot choose a lease's id.
        Change::GrantLease(lease, ttl_s) => {
            format!("# repeat by hand: grant lease {:x} with a TTL of {ttl_s} s", lease.0)
        }
        Change::EndLease(lease) => format!("kvraft lease revoke {:x}", lease.0),
        Change::Other(entry) => comment("repeat by hand", entry),
    }
}

fn put_command(put: &PutRequest) -> String {
    let mut name = "put".to_owned();
    if put.lease != LeaseId::NONE {
        name += &format!(" --lease={:x}", put.lease.0);
    }
    if put.ignore_lease {
        name += " --ignore-lease";
    }
    match put.ignore_value {
        true => command(&(name + " --ignore-value"), &[&put.key]),
        false => command(&name, &[&put.key, &put.value]),
    }
}

fn command(name: &str, arguments: &[&[u8]]) -> String {
    let words: Vec<_> = arguments.iter().map(|argument| quote_bytes(argument)).collect();
    let line = format!("kvraft {name} -- {}", words.join(" "));
    // A shell would cut the argument at that byte.
    match arguments.iter().any(|argument| argument.contains(&0)) {
        true => format!("# repeat with a program, because of a zero byte: {line}"),
        false => line,
    }
}

fn comment(reason: &str, entry: &Entry) -> String {
    let text = describe_in_full(entry).replace(char::is_control, " ");
    format!("# {reason}: entry {}: {text}", entry.index)
}
