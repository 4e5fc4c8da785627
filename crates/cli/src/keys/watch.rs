//! `kvraft watch`: prints changes as they happen, or runs a command for each.
//!
//! Invariants:
//! - the output and environment variables match etcdctl's;
//! - a running command blocks only its own watch, and events wait at the server.

use std::{
    convert::Infallible,
    ffi::{OsStr, OsString},
    io::IsTerminal as _,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Parser as _;
use futures::TryStreamExt as _;
use kvraft_client::{
    Client, Error, Watch,
    proto::{etcdserverpb::WatchResponse, mvccpb::Event},
};
use kvraft_input::Limit;
use tokio::task::{JoinSet, spawn_blocking};

use crate::{
    common::{
        connection::{Common, Connection},
        diagnosis::{
            Probe, STATUS_TIME_MAX, describe, describe_rejection, leader, probe_all,
            probe_endpoints,
        },
        usage::brief,
    },
    keys::kv::{Reply, WatchOptions, in_quotes, words},
    output::WriteOut,
};

/// Interval between leader checks.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Number of consecutive checks without a leader after which an outage is reported. A normal
/// election ends sooner.
const LEADERLESS_COUNT: u32 = 2;

/// Maximum number of watches per invocation.
const WATCH_COUNT_MAX: usize = 1_000;

/// Print changes to keys as they happen, or run a command for each
///
/// The watch resumes at another server if one fails. The command receives the change in its
/// environment: ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and ETCD_WATCH_VALUE,
/// the last three in double quotes with escapes, as in etcdctl. If the command fails, the watch
/// ends.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft watch color
  kvraft watch user/ --prefix --prev-kv
  kvraft watch color --rev 7                       all changes since revision 7
  kvraft watch config/ --prefix -- systemctl reload nginx
  kvraft watch -i                                  then lines such as: watch user/ --prefix")]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    options: WatchOptions,
    /// Read watches from standard input, one per line, until it ends
    #[arg(short, long)]
    interactive: bool,
    #[command(flatten)]
    common: Common,
}

/// A line of standard input.
#[derive(clap::Parser)]
#[command(no_binary_name = true, disable_help_subcommand = true)]
enum Line {
    Watch(WatchOptions),
}

pub(crate) async fn run(args: WatchArgs) -> Result<()> {
    let client = args.common.connection.client()?;
    tokio::select! {
        ended = watch(&args, &client) => ended,
        never = report_outages(&client, &args.common.connection) => match never {},
    }
}

async fn watch(args: &WatchArgs, client: &Client) -> Result<()> {
    let write_out = args.common.output.write_out;
    if args.interactive {
        ensure!(args.options.is_empty(), "with -i, keys are read from standard input");
        return follow_lines(client, write_out).await;
    }
    let open = async |client: &Client| open(client, &args.options).await;
    follow(args.common.connection.ask(open).await?, args.options.command(), write_out).await
}

/// Opens a watch. A server without a leader rejects it, so this waits for a leader, as an open
/// watch does.
async fn open(client: &Client, options: &WatchOptions) -> Result<Watch> {
    loop {
        let error = match options.watch(client)?.open().await {
            Err(error @ Error::Unavailable { .. }) => error,
            opened => return Ok(opened?),
        };
        // The error names only the last server, which may be a stopped one.
        let probes = probe_endpoints(client, STATUS_TIME_MAX).await;
        if !probes.iter().any(Probe::is_running) {
            return Err(error.into());
        }
        if leader(&probes).is_some() {
            return Ok(options.watch(client)?.open().await?);
        }
    }
}

/// Reports when the cluster has no leader, since the watch itself just waits silently.
async fn report_outages(client: &Client, connection: &Connection) -> Infallible {
    let mut leaderless_count = 0_u32;
    loop {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        let probes = probe_endpoints(client, STATUS_TIME_MAX).await;
        if leader(&probes).is_some() || describe_rejection(&probes).is_some() {
            if leaderless_count >= LEADERLESS_COUNT {
                eprintln!("A leader was elected: the watch has resumed.");
            }
            leaderless_count = 0;
            continue;
        }
        leaderless_count = leaderless_count.saturating_add(1);
        if leaderless_count == LEADERLESS_COUNT {
            let probes = probe_all(client, connection, STATUS_TIME_MAX).await;
            eprintln!("{}\nThe watch resumes when there is a leader.", describe(&probes));
        }
    }
}

/// Starts a watch for each input line. Runs until the input ends or a watch fails. A script
/// then fails if one of its lines was rejected.
async fn follow_lines(client: &Client, write_out: WriteOut) -> Result<()> {
    let read_line =
        || spawn_blocking(|| Limit::REQUEST.read_complete_line(std::io::stdin().lock()));
    let mut next_line = read_line();
    let mut watches = JoinSet::new();
    let mut rejected_count = 0_u64;
    loop {
        tokio::select! {
            line = &mut next_line => {
                let Some(line) = line?.context("reading standard input")? else { break };
                next_line = read_line();
                if line.trim().is_empty() {
                    continue;
                }
                if watches.len() == WATCH_COUNT_MAX {
                    eprintln!("error: {line}: the limit of {WATCH_COUNT_MAX} watches is reached");
                    rejected_count += 1;
                    continue;
                }
                match start(client, &line).await {
                    Ok((watch, command)) => {
                        watches.spawn(async move { follow(watch, &command, write_out).await });
                    }
                    Err(error) => {
                        eprintln!("error: {line}: {error:#}");
                        rejected_count += 1;
                    }
                }
            }
            Some(ended) = watches.join_next() => ended.context("a watch task failed")??,
        }
    }
    ensure!(
        rejected_count == 0 || std::io::stdin().is_terminal(),
        "{rejected_count} of the watches did not start"
    );
    Ok(())
}

/// Opens the watch that a line describes, and returns it with its command.
async fn start(client: &Client, line: &str) -> Result<(Watch, Vec<OsString>)> {
    let words = words(line)?.into_iter().map(OsString::from_vec);
    let Line::Watch(options) =
        Line::try_parse_from(words).map_err(|error| anyhow::Error::msg(brief(&error)))?;
    let command = options.command().to_vec();
    Ok((open(client, &options).await?, command))
}

/// Prints each response, and runs the command, if any, for each event.
async fn follow(mut watch: Watch, command: &[OsString], write_out: WriteOut) -> Result<()> {
    loop {
        let response = match watch.try_next().await {
            Ok(Some(response)) => response,
            Ok(None) => return Ok(()),
            Err(error @ Error::Compacted { revision }) => {
                let advice = format!("start at revision {revision} or later: --rev {revision}");
                return Err(anyhow::Error::new(error).context(advice));
            }
            Err(error) => return Err(error.into()),
        };
        Reply::Watch(response.clone()).print(write_out)?;
        if let Some((program, arguments)) = command.split_first() {
            for event in &response.events {
                run_program(&response, event, program, arguments).await?;
            }
        }
    }
}

/// Runs the command for one event.
async fn run_program(
    response: &WatchResponse,
    event: &Event,
    program: &OsStr,
    arguments: &[OsString],
) -> Result<()> {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    let (key, value) = event.kv.as_ref().map_or((&[][..], &[][..]), |kv| (&kv.key, &kv.value));
    let mut command = tokio::process::Command::new(program);
    command
        .args(arguments)
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", in_quotes(event.r#type().as_str_name().as_bytes()))
        .env("ETCD_WATCH_KEY", in_quotes(key))
        .env("ETCD_WATCH_VALUE", in_quotes(value))
        .stdin(Stdio::null());
    let name = String::from_utf8_lossy(program.as_bytes());
    let ended = command.status().await.with_context(|| format!("cannot run {name}"))?;
    if !ended.success() {
        bail!("{name} failed: {ended}");
    }
    Ok(())
}
