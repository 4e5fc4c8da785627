//! The `kvraft` command-line program.
//!
//! This file only dispatches the subcommands. Each has its own module.

// Declared first, so that its macros apply to the modules below.
#[macro_use]
mod output;

mod access;
mod admin;
mod allocator;
mod arguments;
mod common;
mod daemons;
mod data;
mod keys;
mod prompt;
mod testing;
#[cfg(test)]
mod tests;

use std::{num::NonZero, path::Path, process::ExitCode, thread::available_parallelism};

use anyhow::{Context as _, Result};
use clap::CommandFactory as _;
use kvraft_client::diagnosis::remove_url_credentials;
use tokio::runtime::Builder;

use self::arguments::{Arguments, Command, CompletionArgs};

/// A server's blocking threads for reads, snapshot downloads and the watch hub.
const IO_THREAD_COUNT_MAX: usize = 24;

fn main() -> ExitCode {
    kvraft_server::set_memory_release_hook(allocator::release_free_pages);
    common::signals::exit_on_signals_as_init();
    let command = arguments::parse().command;
    if command.is_stream() {
        output::mark_as_stream();
    }
    let code = run(command).unwrap_or_else(|error| {
        if error.is::<output::OutputClosed>() {
            return ExitCode::SUCCESS;
        }
        kvraft_server::log_unfiltered(kvraft_server::Severity::Fatal, &describe(&error));
        ExitCode::FAILURE
    });
    kvraft_server::flush_output();
    code
}

/// Formats an error with its causes. Advice about a data directory gets the directory's path, so
/// that it can be copied.
fn describe(error: &anyhow::Error) -> String {
    let text = remove_url_credentials(&format!("{error:#}"));
    let Some(kvraft_bootstrap::Error::DataDir(path, _)) = error.downcast_ref() else { return text };
    let path = kvraft_base::shell::quote(&path.to_string_lossy());
    text.replace("--data-dir DIR", &format!("--data-dir {path}"))
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Cluster(args) => block_on(daemons::cluster::run(args)),
        Command::Init(args) => block_on(done(admin::init::run(args))),
        Command::Server(args) => serve(daemons::server::run(*args)),
        Command::Etcd(args) => serve(daemons::etcd::run(args)),
        Command::Put(args) => block_on_one_thread(done(keys::kv::put(args))),
        Command::Get(args) => block_on_one_thread(done(keys::kv::get(args))),
        Command::Del(args) => block_on_one_thread(done(keys::kv::del(args))),
        Command::Txn(args) => block_on_one_thread(done(keys::kv::txn(args))),
        Command::Compact(args) => block_on_one_thread(done(keys::kv::compact(args))),
        Command::Watch(args) => block_on(done(keys::watch::run(args))),
        Command::Lease(args) => block_on(done(keys::lease::run(args))),
        Command::Lock(args) => block_on(keys::lock::run(args)),
        Command::UnderLock(args) => keys::lock::run_under_lock(&args),
        Command::LockGuard(args) => keys::lock::run_guard(&args),
        Command::Elect(args) => block_on(done(keys::elect::run(args))),
        Command::Ui(args) => block_on(done(admin::ui::run(args))),
        Command::Status(args) => block_on(admin::status::run(args)),
        Command::Top(args) => block_on(done(admin::top::top(args))),
        Command::Who(args) => block_on(done(admin::who::who(args))),
        Command::Usage(args) => block_on(done(data::usage::run(args))),
        Command::Quota(args) => block_on(done(admin::quota::run(args))),
        Command::Member(args) => block_on(done(admin::member::run(args))),
        Command::MoveLeader(args) => block_on(done(admin::move_leader::run(args))),
        Command::Auth(args) => block_on(done(access::auth::run(args))),
        Command::User(args) => block_on(done(access::user::run(args))),
        Command::Role(args) => block_on(done(access::role::run(args))),
        Command::Client(args) => block_on_one_thread(done(prompt::run(args, Arguments::command()))),
        Command::Bench(args) => block_on(done(testing::bench::run(args))),
        Command::ReplicationTest(args) => block_on(done(testing::replication_test::run(args))),
        Command::Log(args) => data::log::run(&args),
        Command::Backup(args) => block_on(done(data::backup::run(args))),
        Command::Rehearse(args) => block_on(done(data::rehearse::run(args))),
        Command::Export(args) => done_now(data::export::run(&args)),
        Command::Restore(args) => done_now(data::restore::run(&args)),
        Command::Import(args) => done_now(data::restore::import(&args)),
        Command::Revert(args) => block_on(data::revert::run(args)),
        Command::Follow(args) => block_on(done(data::follow::run(args))),
        Command::Compare(args) => done_now(data::compare::run(&args)),
        Command::Recover(args) => block_on(data::recover::run(args)),
        Command::Replay(args) => Ok(testing::replay::run(&args)),
        Command::Sim(args) => Ok(testing::sim::main(&args)),
        Command::Tour(args) => done_now(testing::tour::run(&args)),
        Command::Chaos(args) => block_on(testing::chaos::run(*args)),
        Command::Check(args) => testing::check::run(&args),
        Command::Trace(args) => testing::trace::run(&args),
        Command::Coord(args) => block_on(daemons::coord::run(args)),
        Command::TracingServer(args) => block_on(daemons::tracing_server::run(args)),
        Command::NoopServer(args) => block_on(testing::noop_server::run(args)),
        Command::Completion(args) => completion(&args),
        Command::ManPages { directory } => done_now(write_man_pages(&directory)),
    }
}

/// Maps a command's `Ok(())` to a successful exit code.
async fn done(command: impl Future<Output = Result<()>>) -> Result<ExitCode> {
    command.await.map(|()| ExitCode::SUCCESS)
}

fn done_now(outcome: Result<()>) -> Result<ExitCode> {
    outcome.map(|()| ExitCode::SUCCESS)
}

fn completion(args: &CompletionArgs) -> Result<ExitCode> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Arguments::command(), "kvraft", &mut script);
    output::print(&script)?;
    Ok(ExitCode::SUCCESS)
}

fn write_man_pages(directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(Arguments::command(), directory))
        .with_context(|| format!("cannot write manual pages to {}", directory.display()))
}

/// Runs an async command on a new runtime.
fn block_on(command: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    block_on_runtime(&mut Builder::new_multi_thread(), command)
}

/// Runs a command whose tasks all serve one connection. On one thread, the requests that are ready
/// share a write, and no response has to wake another thread. The command must not block while a
/// request is in flight.
fn block_on_one_thread(command: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    block_on_runtime(&mut Builder::new_current_thread(), command)
}

/// Runs a server, with a bounded number of threads.
///
/// A full blocking pool only delays work. The only blocking tasks that wait for each other are those
/// of snapshot downloads, which take at most four threads.
fn serve(command: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    // Conversions and password hashes each use up to half of the cores.
    let count = available_parallelism().map_or(1, NonZero::get) + IO_THREAD_COUNT_MAX;
    block_on_runtime(Builder::new_multi_thread().max_blocking_threads(count), command)
}

fn block_on_runtime(
    builder: &mut Builder,
    command: impl Future<Output = Result<ExitCode>>,
) -> Result<ExitCode> {
    let runtime = builder.enable_all().build().context("cannot start the runtime")?;
    let outcome = runtime.block_on(command);
    // Do not wait for blocking threads: a read from the terminal cannot be interrupted.
    runtime.shutdown_background();
    outcome
}
