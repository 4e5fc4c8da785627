//! `kvraft log DIR`: prints a server's journal, one entry per line, and reports corruption.

mod follow;

use std::{
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, Result};
use kvraft_base::{Entry, EntryKind, Escaped, Index, Position};
use kvraft_bootstrap::data_dir::refuse_folder_above;
use kvraft_kv::{AuthRequest, Command, Request};
use kvraft_server::RealDisk;
use kvraft_store::DumpItem;

use self::follow::Follower;
use crate::output::check_written;

/// Print the entries of a server's Raft log, and report damaged parts
///
/// Read-only and takes no lock, so it works while the server runs. Exits with 1 if a part is
/// damaged.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft log ./data/server-1/data
  kvraft log ./data/server-1/data --follow
  kvraft log ./data/server-1/data | tail -n 1
      25. Term=1, Index=25, Entry=Put(k12,val12)")]
pub(crate) struct LogArgs {
    /// The server's data directory
    dir: PathBuf,
    /// Print every field of puts, deletions and transactions, and do not shorten values
    #[arg(long)]
    full: bool,
    /// Keep printing new and replaced entries until Ctrl-C, also while the server restarts
    #[arg(short, long)]
    pub(crate) follow: bool,
}

pub(crate) fn run(args: &LogArgs) -> Result<ExitCode> {
    refuse_folder_above(&args.dir)?;
    let mut printer = Printer::new(BufWriter::new(io::stdout().lock()), args.full);
    let mut follower = Follower::new(args.full);
    dump(&args.dir, &mut |item| {
        printer.print_item(&item);
        follower.on_printed(&item);
    })?;
    let code = printer.finish()?;
    if args.follow {
        follower.run(&args.dir)?;
    }
    Ok(code)
}

fn dump(dir: &Path, visit: &mut dyn FnMut(DumpItem)) -> Result<()> {
    kvraft_store::dump(&RealDisk::inspect(dir)?, visit)
        .with_context(|| format!("cannot read the log in {}", dir.display()))
}

fn replaced_line(first: Index) -> String {
    format!("(entries from index {first} on are replaced)")
}

/// Prints journal items until a write fails.
struct Printer<W> {
    out: W,
    is_full: bool,
    /// Describes the first unreadable region of the journal since the last batch. It is reported as
    /// damage only if a batch turns out to be missing. If none is missing, the region is just stale
    /// data in a file that an older build reused, or a write in progress.
    unreadable: Option<String>,
    /// Sequence number of the last batch.
    batch_last: Option<u64>,
    /// The log position after the last batch.
    last: Position,
    /// Whether no entry has been printed since the log's start or its last reset. `last` is then
    /// the position just before the log's first entry.
    is_beginning: bool,
    damaged_count: u64,
    failed: Option<io::Error>,
}

impl<W: Write> Printer<W> {
    fn new(out: W, is_full: bool) -> Self {
        Self {
            out,
            is_full,
            unreadable: None,
            batch_last: None,
            last: Position::ZERO,
            is_beginning: false,
            damaged_count: 0,
            failed: None,
        }
    }

    fn print_item(&mut self, item: &DumpItem) {
        match item {
            DumpItem::Segment { path, prev, reset, .. } => {
                let gap = self.batch_last.is_some() && !reset && *prev != self.last;
                self.end_part(gap, path);
                if self.batch_last.is_none() || *reset {
                    self.last = *prev;
                    self.is_beginning = true;
                }
            }
            DumpItem::Batch { path, sequence, truncate_from, prev, .. } => {
                let expected = self.batch_last.map(|last| last + 1);
                let gap = expected.is_some_and(|expected| expected != *sequence);
                let unknown = expected.is_none() && self.unreadable.is_some();
                self.end_part(gap || unknown, path);
                self.batch_last = Some(*sequence);
                if let Some(first) = truncate_from {
                    self.line(&replaced_line(*first));
                    self.last = *prev;
                }
            }
            DumpItem::Entry { entry, .. } => {
                self.last = entry.position();
                self.is_beginning = false;
                self.line(&describe(entry, self.is_full));
            }
            DumpItem::Unreadable { path, offset, size_bytes, detail } => {
                let text = format!("{path} at offset {offset}, {size_bytes} bytes: {detail}");
                self.unreadable.get_or_insert(text);
            }
            DumpItem::Released { path } => {
                // The running server removed this segment during the dump because it no longer
                // needs it, so the missing batches are not damage.
                self.unreadable = None;
                self.batch_last = None;
                self.line(&format!(
                    "(skipped {path}: the running server has released it as no longer needed)"
                ));
            }
        }
    }

    /// Clears `self.unreadable`. `gap` means that batches are missing before the file `next`. In
    /// that case, reports the unreadable region as damage, or the gap itself if there is no such
    /// region.
    fn end_part(&mut self, gap: bool, next: &str) {
        let unreadable = self.unreadable.take();
        if gap {
            self.damaged_count += 1;
            let text = unreadable.unwrap_or_else(|| format!("batches are missing before {next}"));
            self.line(&format!("DAMAGED: {text}"));
        }
    }

    fn line(&mut self, text: &str) {
        if self.failed.is_none() {
            self.failed = writeln!(self.out, "{text}").err();
        }
    }

    fn finish(mut self) -> Result<ExitCode> {
        if self.is_beginning && self.last.index != Index::ZERO {
            self.line(&line_of(self.last, "(only in the table)"));
        }
        check_written(self.failed.map_or_else(|| self.out.flush(), Err))?;
        if self.damaged_count == 0 {
            return Ok(ExitCode::SUCCESS);
        }
        eprintln!("{} damaged parts", self.damaged_count);
        Ok(ExitCode::FAILURE)
    }
}

fn describe(entry: &Entry, is_full: bool) -> String {
    let text = match entry.kind {
        EntryKind::Noop => "No-Op".to_owned(),
        EntryKind::Command if is_full => describe_in_full(entry),
        EntryKind::Command => kvraft_kv::describe(&entry.payload),
        EntryKind::Config => "Config".to_owned(),
    };
    line_of(entry.position(), &text)
}

/// Also prints the user and the session, because the log holds denied and repeated requests too.
/// Requests with secrets keep their short form.
pub(super) fn describe_in_full(entry: &Entry) -> String {
    let short = || kvraft_kv::describe(&entry.payload);
    let Ok(command) = Command::decode(entry.payload.clone()) else { return short() };
    let session = command.session.map(|it| format!(" session={} op={}", it.client, it.op));
    let session = session.unwrap_or_default();
    let text = match &command.request {
        Request::Auth(AuthRequest::Enable { .. }) => short(),
        Request::Auth(
            AuthRequest::AddUser { name, .. } | AuthRequest::ChangePassword { name, .. },
        ) => format!("{} name={}", short(), Escaped(name)),
        request @ (Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::Auth(_)) => {
            format!("{request:?}{session}")
        }
        _ => short(),
    };
    match command.user.is_empty() {
        true => text,
        false => format!("{text} user={}", Escaped(&command.user)),
    }
}

fn line_of(Position { term, index }: Position, text: &str) -> String {
    format!("{index}. Term={term}, Index={index}, Entry={text}")
}

#[cfg(test)]
mod tests {
    use kvraft_base::{HardState, Term};

    use super::*;

    /// Users compare servers' logs by the last line of this output, so a log that is empty after a
    /// snapshot must still print its position.
    #[test]
    fn last_line_shows_the_end_of_an_empty_log() {
        let mut out = Vec::new();
        let mut printer = Printer::new(&mut out, false);
        let segment = |path: &str, prev, reset| DumpItem::Segment {
            path: path.into(),
            size_bytes: 0,
            prev: Position::new(Term(7), Index(prev)),
            reset,
            hard_state: HardState::default(),
            attested: Index(prev),
        };
        printer.print_item(&segment("1.seg", 100, false));
        printer.print_item(&DumpItem::Released { path: "2.seg".into() });
        printer.print_item(&segment("3.seg", 50_000, true));
        assert_eq!(printer.finish().unwrap(), ExitCode::SUCCESS);
        let text = String::from_utf8(out).unwrap();
        let last = "50000. Term=7, Index=50000, Entry=(only in the table)";
        assert_eq!(text.lines().last(), Some(last), "{text}");
    }
}
