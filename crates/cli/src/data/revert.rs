//! `kvraft revert`: returns keys on a running cluster to an earlier state.

mod commands;
mod deletions;
mod listing;

use std::{path::PathBuf, process::ExitCode};

use anyhow::{Context as _, Result, ensure};
use kvraft_base::Revision;
use kvraft_client::Client;
use kvraft_input::Limit;
use kvraft_migrate::{
    restore::{RestorePoint, parse_time},
    revert::{Backup, Options, Revert, Source, find_deletions},
};
use tokio_util::sync::CancellationToken;

use self::{
    commands::Commands,
    listing::{Listing, Pass},
};
use super::Terminal;
use crate::{
    common::{cancel::cancel_on, connection::Common, signals::Stop},
    keys::kv::{Span, parse_lease},
    output::{WriteOut, to_stderr},
};

/// The command has only listed deletions, because it needs a revision.
const EXIT_USAGE: u8 = 2;

/// Some keys were skipped because of a conflict, an ended lease, their size or a Kubernetes check.
const EXIT_INCOMPLETE: u8 = 3;

/// Bring back deleted keys, or earlier values, from the history or a backup
///
/// Lists the changes, and asks before it makes them. By default it only restores deleted keys. A
/// key that another client changes in the meantime is skipped. After an interruption, run the same
/// command again. Without --to or --from, it lists the recent deletions, each with the command that
/// undoes it. With only --from, it lists those in the backup if the backup's latest state has no
/// key to bring back.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft revert user/ --prefix
  kvraft revert user/ --prefix --to 1080
  kvraft revert config --to 1080 --overwrite --yes
  kvraft revert user/ --prefix --from ./backups
  kvraft revert user/ --prefix --from monday.db --dry-run
  kvraft revert user/ --prefix --from ./backups --at 2026-12-20T14:05:00Z
  kvraft revert /registry/ --prefix --namespace shop --to 1080

Exit codes: 0 on success; 3 if keys were skipped because of a conflict, an ended lease, their size
or Kubernetes; 2 if it only listed deletions; 1 on an error, or if the changes were not confirmed.")]
pub(crate) struct RevertArgs {
    #[command(flatten)]
    span: Span,
    /// The revision to return to [default with --from: the backup's latest]
    #[arg(long, value_name = "REVISION")]
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    to: Option<i64>,
    /// Read the earlier state from this backup or continuous backup, through a copy in TMPDIR; a
    /// path or s3://BUCKET/NAME
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
    /// For a continuous backup: return to the last revision before this time, such as
    /// 2026-12-20T14:05:00+01:00
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    #[arg(requires = "from", conflicts_with = "to")]
    at: Option<u64>,
    /// Also overwrite keys that were modified since then
    #[arg(long)]
    overwrite: bool,
    /// Also delete keys that were created since then
    #[arg(long)]
    delete_new: bool,
    /// Attach keys whose lease has ended to this lease, in hexadecimal; 0 makes them permanent
    #[arg(long, value_name = "ID", value_parser = parse_lease)]
    fallback_lease: Option<i64>,
    /// Only this Kubernetes Namespace and the objects in it
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// Also write objects that Kubernetes would delete, replace or fail to read
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// List all changes, and make none
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(args: RevertArgs) -> Result<ExitCode> {
    if args.to.is_none() && args.from.is_none() {
        let listed = args.common.connection.ask(async |it| deletions::list(it, &args).await).await;
        if let Err(error) = listed {
            to_stderr(format_args!("error: cannot list the recent deletions: {error:#}\n"));
        }
        to_stderr(format_args!("Nothing was changed: a revert needs --to or --from.\n"));
        return Ok(ExitCode::from(EXIT_USAGE));
    }
    // Handle signals, so that the user learns how to finish an interrupted revert.
    let mut signals = Stop::listen().and_hangup();
    let stop = cancel_on(async move { signals.recv().await });
    let command = args.common.connection.ask(async |client| revert(client, &args, &stop).await);
    let outcome = stop.run_until_cancelled(command).await;
    outcome.context("interrupted; to revert the remaining keys, run the command again")?
}

async fn revert(client: &Client, args: &RevertArgs, stop: &CancellationToken) -> Result<ExitCode> {
    let bounds = args.span.clone().bounds()?;
    let terminal = Terminal { abort: stop.clone(), ..Terminal::default() };
    let backup;
    let source = match &args.from {
        None => Source::History(args.to.context("specify --to or --from")?),
        Some(path) => {
            // Report a wrong endpoint or password before the long copy.
            client.get(bounds.0.clone()).await?;
            let revision = args.to.map(|revision| RestorePoint::Revision(Revision(revision)));
            let point = revision.or_else(|| args.at.map(RestorePoint::Time));
            let open = || Backup::open_range(path, point, &bounds, &terminal);
            backup = tokio::task::block_in_place(open)?;
            Source::Backup(&backup)
        }
    };
    let mut options = Options::default();
    options.overwrite = args.overwrite;
    options.delete_new = args.delete_new;
    options.fallback_lease = args.fallback_lease;
    options.force = args.force;
    let mut revert = Revert::new(client, bounds.clone(), source, options).await?;
    if let Some(name) = &args.namespace {
        revert.set_namespace(name);
    }
    let (code, write_count) = preview_and_apply(&revert, client, args).await?;
    // A running continuous backup has saved the deletion too, so its latest state lacks the keys.
    let (Some(path), None, None, 0) = (&args.from, args.to, args.at, write_count) else {
        return Ok(code);
    };
    let is_script = args.yes || args.dry_run;
    // A script expects the counts in the last line.
    if is_script && args.common.output.write_out == WriteOut::Json {
        return Ok(code);
    }
    let find = || find_deletions(path, &bounds, args.namespace.as_deref(), &terminal);
    let found = tokio::task::block_in_place(find)?;
    deletions::show(&found, client, args)?;
    // A script that repeats a finished revert still succeeds.
    let is_done = found.newest.is_empty() || (is_script && revert.key_count() > 0);
    Ok(if is_done { code } else { ExitCode::from(EXIT_USAGE) })
}

/// Returns the exit code, and the number of keys that were changed, or would be in a dry run.
async fn preview_and_apply(
    revert: &Revert<'_>,
    client: &Client,
    args: &RevertArgs,
) -> Result<(ExitCode, u64)> {
    let commands = Commands::new(client, args);
    let start = |pass| Listing::new(revert, &commands, pass, args.common.output.write_out);
    if args.dry_run || !args.yes {
        let mut listing = start(if args.dry_run { Pass::DryRun } else { Pass::Confirmation });
        revert
            .preview_with_notes(&mut |key, outcome, note| listing.add(key, outcome, note))
            .await?;
        listing.finish()?;
        if args.dry_run {
            return Ok((ExitCode::SUCCESS, listing.write_count()));
        }
        if listing.write_count() == 0 && args.common.output.write_out == WriteOut::Simple {
            return Ok((exit_code(&listing), 0));
        }
        if listing.write_count() > 0 {
            confirm(listing.write_count()).await?;
        }
    }
    let mut listing = start(if args.yes { Pass::Apply } else { Pass::ApplyConfirmed });
    let applied =
        revert.apply_with_notes(&mut |key, outcome, note| listing.add(key, outcome, note)).await;
    applied.with_context(|| {
        let count = listing.write_count();
        format!("the revert stopped after at least {count} changes")
    })?;
    listing.finish()?;
    Ok((exit_code(&listing), listing.write_count()))
}

fn exit_code(listing: &Listing<'_>) -> ExitCode {
    if listing.is_complete() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_INCOMPLETE) }
}

async fn confirm(count: u64) -> Result<()> {
    to_stderr(format_args!("Change {count} key{}? [y/N] ", if count == 1 { "" } else { "s" }));
    let read = || Limit::REQUEST.read_line(std::io::stdin().lock());
    let answer = tokio::task::spawn_blocking(read).await?.context("reading the answer")?;
    let answer = answer.context("nothing was changed: the input ended; in a script, add --yes")?;
    ensure!(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()), "nothing was changed");
    Ok(())
}
