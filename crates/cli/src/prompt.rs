//! `kvraft client`: an interactive prompt with a persistent connection.
//!
//! It demonstrates leader failover: a write in flight is retried at the next leader with the same
//! operation number, and is applied exactly once.
//!
//! Invariants:
//! - all writes of a prompt belong to one session, and are numbered from 1;
//! - if standard input is not a terminal, it prints only results to standard output, continues
//!   after errors, and then exits non-zero;
//! - a truncated line or transaction is never run;
//! - the runtime has one thread, so while pipelined operations are in flight, every read or write
//!   that may block runs on another thread.

mod connect;
mod editor;
mod pipelined;

use std::{
    ffi::OsString, io::IsTerminal as _, num::NonZeroUsize, os::unix::ffi::OsStringExt as _,
    path::PathBuf, time::Duration,
};

use anyhow::{Context as _, Result, bail};
use clap::{
    CommandFactory as _, FromArgMatches as _,
    error::{ContextKind, ContextValue},
};
use futures::StreamExt as _;
use kvraft_client::{Client, EndpointId, Error};
use kvraft_input::Limit;
use tokio::task::spawn_blocking;
use tonic::Code;

use self::{
    editor::{Editor, Line, Printer},
    pipelined::Pipelined,
};
use crate::{
    admin::status,
    common::{
        client_settings::Settings,
        config_file::ConfigArgs,
        connection::{Common, Connection, parse_service},
        diagnosis::{STATUS_TIME_MAX, describe_rejection, explain, probe_endpoints},
        signals::ctrl_c,
        units::parse_duration,
        usage::brief,
    },
    keys::kv::{
        CompactOptions, DelOptions, DelWarning, GetOptions, PutOptions, Reply, Sections,
        Transaction, compact_with, del_with, get_with, put_with, txn_with, warn_of_deletions,
        words,
    },
    output::{WriteOut, print},
};

/// Interval between leader checks.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before the prompt reports that a command is still being retried.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Read and write keys at an interactive prompt that survives leader failures
///
/// Writes are numbered within a session, so a write whose response was lost is retried and still
/// applied only once. Type `help` at the prompt for the commands; Tab completes, and the arrow keys
/// recall earlier lines. In a script, every line must end with a newline.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft client
  kvraft client --endpoints 127.0.0.1:2379,127.0.0.1:2381,127.0.0.1:2383
  echo 'get color' | kvraft client
  kvraft client --config config/client.toml --ch-capacity 8 < script
  kvraft client 1 --config-dir samples --interval 1s < samples/puts-and-gets.txt
  kvraft client --no-session               for a plain etcd")]
#[command(group = clap::ArgGroup::new("traced")
    .args(["config", "config_dir", "local", "tracing_server"])
    .multiple(true))]
pub(crate) struct ClientArgs {
    /// This client's number; client 1 appears in traces as `client1`
    #[arg(requires = "traced", conflicts_with = "tracing_identity")]
    number: Option<u64>,
    /// Send writes without a session, for a plain etcd; writes with an unknown outcome are not
    /// retried
    #[arg(long)]
    no_session: bool,
    #[command(flatten)]
    config: ConfigArgs,
    /// Pipeline the plain puts and gets, with at most this many in flight; results are printed
    /// with the operation's number. Operations on the same key run in order
    #[arg(long, value_name = "COUNT")]
    ch_capacity: Option<NonZeroUsize>,
    /// Send no requests until all servers have joined; only --command-timeout limits the wait
    #[arg(long)]
    wait_for_all: bool,
    /// Pause for this long after each command, which leaves time to inject a fault
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    interval: Option<Duration>,
    /// Send this client's traces to this tracing server
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_service, conflicts_with = "no_session")]
    tracing_server: Option<String>,
    /// This client's name in traces: one word, unique per client [default: client1]
    #[arg(long, value_name = "NAME")]
    tracing_identity: Option<String>,
    /// File for the command history [default: ~/.kvraft_history]
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    #[command(flatten)]
    common: Common,
}

/// One line at the prompt.
#[derive(clap::Parser, Debug)]
#[command(no_binary_name = true, name = "", help_template = "{subcommands}")]
pub(crate) enum Command {
    /// Write a key: put KEY VALUE
    Put(PutOptions),
    /// Read a key or a range: `get KEY [RANGE_END]`
    Get(GetOptions),
    /// Delete a key or a range: `del KEY [RANGE_END]`
    Del(DelOptions),
    /// Run a transaction; prompts for each part
    Txn,
    /// Delete the history before a revision
    Compact(CompactOptions),
    /// Show the status of each server
    Status,
    /// Show the leader
    Leader,
    /// Show this session and its last operation
    Session,
    /// Exit the prompt
    #[command(alias = "quit")]
    Exit,
}

/// The user pressed Ctrl-C during a command. The text describes the command's outcome.
#[derive(Debug)]
struct Interrupted(&'static str);

impl std::fmt::Display for Interrupted {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(self.0)
    }
}

/// The context of an error in reading the input. It ends the prompt, because the rest of a line or
/// of a transaction would run as separate commands.
#[derive(Debug)]
struct Unreadable;

impl std::fmt::Display for Unreadable {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("the rest of the input was not run")
    }
}

/// The state of a running prompt.
struct Prompt {
    client: Client,
    connection: Connection,
    write_out: WriteOut,
    editor: Editor,
    program: clap::Command,
    /// The parser of [`Command`]. Building it costs more than parsing a line.
    parser: clap::Command,
    is_terminal: bool,
    interval: Option<Duration>,
    failed_count: u64,
    /// The pipeline for puts and gets. `None` unless `ch-capacity` enables pipelining.
    pipelined: Option<Pipelined>,
}

/// Reads and executes lines until the end of input. `program` is the clap definition of `kvraft`,
/// used to recognize commands that only work in a shell.
pub(crate) async fn run(args: ClientArgs, program: clap::Command) -> Result<()> {
    let is_terminal = std::io::stdin().is_terminal();
    let default_history = || Some(std::env::home_dir()?.join(".kvraft_history"));
    let history = is_terminal.then(|| args.history.clone().or_else(default_history)).flatten();
    let settings = Settings::read(&args.config)?;
    let connection = args.common.connection.clone().or(settings.connection());
    let client = connect::connect(&args, &settings, &connection).await?;
    let pipelined = match args.ch_capacity.or(settings.ch_capacity) {
        Some(capacity) => Some(Pipelined::start(&client, capacity).await?),
        None => None,
    };
    let editor = Editor::new(history)?;
    let leader = client.find_leader().await;
    if is_terminal {
        println!("{} Type help for the commands.", leader_text(&client, leader).await);
    }
    let leader_watch =
        is_terminal.then(|| tokio::spawn(watch(client.clone(), leader, editor.printer())));
    let write_out = args.common.output.write_out;
    let mut prompt = Prompt {
        client,
        connection,
        write_out,
        editor,
        program,
        parser: Command::command(),
        is_terminal,
        interval: args.interval,
        failed_count: 0,
        pipelined,
    };
    let outcome = prompt.run().await;
    if let Some(pipelined) = prompt.pipelined.take() {
        prompt.failed_count += pipelined.end().await;
    }
    if let Some(leader_watch) = leader_watch {
        leader_watch.abort();
    }
    // Ignore errors: a session that cannot be closed expires eventually.
    let timeout = Duration::from_secs(3);
    let _closed = tokio::time::timeout(timeout, prompt.client.close()).await;
    outcome?;
    if !is_terminal && prompt.failed_count > 0 {
        bail!("{} commands failed", prompt.failed_count);
    }
    Ok(())
}

impl Prompt {
    async fn run(&mut self) -> Result<()> {
        loop {
            let text = match self.read("kvraft> ", Limit::REQUEST).await? {
                Line::Text(text)
                    if text.trim().is_empty() || text.trim_start().starts_with('#') =>
                {
                    continue;
                }
                Line::Text(text) => text,
                Line::Cancelled => continue,
                Line::End => return Ok(()),
            };
            match self.execute(&text).await {
                Ok(true) => {}
                Ok(false) => return Ok(()),
                Err(error) if error.is::<Unreadable>() => return Err(error),
                Err(error) if error.is::<Interrupted>() => {
                    self.editor.discard_pending()?;
                    eprintln!("error: {error}");
                }
                Err(error) => {
                    self.failed_count += 1;
                    let lacks_sessions = matches!(
                        error.downcast_ref(),
                        Some(Error::Refused { code: Code::Unimplemented, .. })
                    );
                    let advice = match lacks_sessions {
                        true => "\nIf this is an etcd, start `kvraft client` with --no-session.",
                        false => "",
                    };
                    let error = explain(error, &self.client, &self.connection).await;
                    spawn_blocking(move || eprintln!("error: {error:#}{advice}")).await?;
                }
            }
            if let Some(interval) = self.interval {
                tokio::time::sleep(interval).await;
            }
        }
    }

    async fn read(&mut self, prompt: &'static str, limit: Limit) -> Result<Line> {
        self.editor.read(prompt, limit).await.context(Unreadable)
    }

    /// Executes one line. Returns false to exit.
    async fn execute(&mut self, text: &str) -> Result<bool> {
        let words = words(text)?.into_iter().map(OsString::from_vec);
        let command = match parse(&mut self.parser, words) {
            Ok(command) => command,
            Err(error) if !error.use_stderr() => {
                spawn_blocking(move || print(error.to_string().as_bytes())).await??;
                return Ok(true);
            }
            Err(error) => bail!("{}", describe_parse_error(&error, &self.program)),
        };
        let Some(command) = self.start(command).await? else { return Ok(true) };
        let client = self.client.clone();
        let reply = match command {
            Command::Exit => return Ok(false),
            Command::Leader => {
                let leader = client.find_leader().await;
                println!("{}", leader_text(&client, leader).await);
                return Ok(true);
            }
            Command::Session => {
                println!("{}", session_text(&client));
                return Ok(true);
            }
            Command::Status => {
                let is_table = self.is_terminal && self.write_out == WriteOut::Simple;
                let for_programs = if is_table { None } else { Some(self.write_out) };
                status::show(&client, &self.connection, for_programs, false).await?;
                return Ok(true);
            }
            Command::Put(options) => self.wait_for_reply(put_with(&client, options)).await?,
            Command::Get(options) => self.wait_for_reply(get_with(&client, options)).await?,
            Command::Del(options) => {
                self.warn(options.warning().as_slice()).await?;
                self.wait_for_reply(del_with(&client, options)).await?
            }
            Command::Compact(options) => {
                self.wait_for_reply(compact_with(&client, options)).await?
            }
            Command::Txn => match self.read_txn().await? {
                Some(Transaction { request, warnings }) => {
                    self.warn(&warnings).await?;
                    self.wait_for_reply(txn_with(&client, request)).await?
                }
                None => return Ok(true),
            },
        };
        reply.print(self.write_out)?;
        Ok(true)
    }

    /// Starts `command` if it can be pipelined. Otherwise waits for all pipelined operations, and
    /// returns the command for the caller to run.
    async fn start(&mut self, command: Command) -> Result<Option<Command>> {
        let Some(pipelined) = &mut self.pipelined else { return Ok(Some(command)) };
        match command {
            Command::Put(options) if !options.prev_kv => pipelined.put(options.request()?).await?,
            Command::Get(options) if options.is_plain() => {
                pipelined.get(options.request()?.key).await?;
            }
            command => {
                pipelined.drain().await;
                return Ok(Some(command));
            }
        }
        Ok(None)
    }

    /// Warns of deletions. Ctrl-C during the pause cancels the command.
    async fn warn(&self, warnings: &[DelWarning]) -> Result<()> {
        tokio::select! {
            biased;
            () = warn_of_deletions(warnings) => Ok(()),
            () = ctrl_c(), if self.is_terminal => bail!(Interrupted("nothing was changed")),
        }
    }

    /// Waits for a reply, and reports if it is slow. Ctrl-C cancels the wait.
    async fn wait_for_reply(&self, reply: impl Future<Output = Result<Reply>>) -> Result<Reply> {
        let mut reply = std::pin::pin!(reply);
        let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
        ticks.reset();
        loop {
            tokio::select! {
                reply = &mut reply => return reply,
                _ = ctrl_c(), if self.is_terminal => {
                    bail!(Interrupted("cancelled; a write that was already sent may still be \
                                       applied"));
                }
                _ = ticks.tick() => {
                    if std::io::stderr().is_terminal() {
                        let endpoint = self.client.preferred();
                        let session = session_text(&self.client);
                        eprintln!("no response yet, trying {endpoint}, {session}");
                    }
                }
            }
        }
    }

    /// Reads the three parts of a transaction; `None` if it was cancelled.
    async fn read_txn(&mut self) -> Result<Option<Transaction>> {
        let mut sections = Sections::default();
        let mut failure = None;
        loop {
            if sections.is_at_start() && self.is_terminal {
                println!("{}  (an empty line ends this part)", sections.title());
            }
            let limit = sections.next_limit().context(Unreadable)?;
            let is_over = match self.read("...> ", limit).await? {
                Line::Cancelled => return Ok(None),
                Line::End if self.is_terminal => return Ok(None),
                Line::End => true,
                Line::Text(line) => match sections.push(&line) {
                    Ok(is_over) => is_over,
                    // Keep reading after a parse error. Otherwise the transaction's remaining lines
                    // would run as separate commands.
                    Err(error) => {
                        if self.is_terminal {
                            eprintln!("error: {error:#}");
                        }
                        failure = failure.or(Some(error));
                        false
                    }
                },
            };
            if is_over {
                return match failure {
                    Some(error) if !self.is_terminal => Err(error),
                    Some(_) if !self.confirm_partial_txn().await? => {
                        bail!("the transaction was not run")
                    }
                    Some(_) | None => sections.finish().map(Some),
                };
            }
        }
    }

    /// Asks whether to run a transaction without the lines that failed to parse. A user may have
    /// retyped such a line correctly, but a pasted transaction might now lack one of its
    /// conditions.
    async fn confirm_partial_txn(&mut self) -> Result<bool> {
        let question = "run it without the rejected lines? (yes/no) ";
        let Line::Text(line) = self.read(question, Limit::REQUEST).await? else { return Ok(false) };
        match line.trim() {
            "yes" | "y" => return Ok(true),
            "no" | "n" => {}
            // Any other input is the next pasted command, so put it back.
            _ => self.editor.unread(line),
        }
        Ok(false)
    }
}

/// Prints each leader change above the line that the user is typing.
async fn watch(client: Client, leader: Option<EndpointId>, printer: Printer) {
    let mut changes = std::pin::pin!(client.leader_changes(leader, LEADER_CHECK_INTERVAL));
    while let Some(leader) = changes.next().await {
        printer.print(format!("{}\n", leader_text(&client, leader).await));
    }
}

async fn leader_text(client: &Client, leader: Option<EndpointId>) -> String {
    let name = client.endpoints().find(|(endpoint, _)| Some(*endpoint) == leader);
    if let Some((_, name)) = name {
        return format!("{name} leads.");
    }
    let refused = describe_rejection(&probe_endpoints(client, STATUS_TIME_MAX).await);
    refused.unwrap_or_else(|| "No leader among the endpoints.".to_owned())
}

fn session_text(client: &Client) -> String {
    match client.session() {
        Some((session, op)) => format!("session {session}, last operation {op}"),
        None => "no session yet".to_owned(),
    }
}

fn parse(
    parser: &mut clap::Command,
    words: impl Iterator<Item = OsString>,
) -> Result<Command, clap::Error> {
    Command::from_arg_matches_mut(&mut parser.try_get_matches_from_mut(words)?)
}

/// Formats a parse error, with a suggestion.
fn describe_parse_error(error: &clap::Error, program: &clap::Command) -> String {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else {
        return brief(error);
    };
    if program.find_subcommand(word).is_some() {
        return format!("{word} is not available at this prompt: run `kvraft {word}` in a shell");
    }
    let near = match error.get(ContextKind::SuggestedSubcommand) {
        _ if word == "set" => "did you mean put? ".to_owned(),
        Some(ContextValue::Strings(near)) if !near.is_empty() => {
            format!("did you mean {}? ", near.join(" or "))
        }
        _ => String::new(),
    };
    format!("unknown command {word:?}: {near}help lists the commands")
}

#[cfg(test)]
mod tests;
