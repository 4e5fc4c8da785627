//! The `kvraft` command-line program.
//!
//! This file only declares and dispatches the subcommands. Each has its own module.

// Declared first, so that its macros apply to the modules below.
#[macro_use]
mod output;

mod arguments;
mod auth_cmd;
mod backup_cmd;
mod backup_file;
mod bench;
mod check_cmd;
mod claims;
mod cluster;
mod config_file;
mod connection;
mod coord_cmd;
mod data_dir;
mod diagnosis;
mod elect_cmd;
mod etcd_args;
mod etcd_cmd;
mod exit_codes;
mod export_cmd;
mod follow_cmd;
mod json;
mod kv_commands;
mod lease_cmd;
mod lock_cmd;
mod log_cmd;
mod member_cmd;
mod move_leader_cmd;
mod noop_server;
mod panics;
mod progress;
mod prompt;
mod recover_cmd;
mod replay_cmd;
mod replication_test_cmd;
mod restore_cmd;
mod role_cmd;
mod server_cmd;
mod signals;
mod sim_cmd;
mod status_cmd;
mod tables;
mod tls_args;
mod top_cmd;
mod trace_cmd;
mod tracing_server_cmd;
mod user_args;
mod user_cmd;
mod watch_cmd;

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{CommandFactory as _, Parser, Subcommand};

/// With the system allocator, a put takes an eighth more instructions. Tests use a counting
/// allocator.
#[cfg(not(test))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A replicated, durable key-value store with etcd's API
#[derive(Parser, Debug)]
#[command(
    name = "kvraft",
    version,
    propagate_version = true,
    arg_required_else_help = true,
    after_help = "Begin with `kvraft cluster`, and `kvraft put KEY VALUE` in a second terminal.
Flags such as --endpoints, --command-timeout and -w may also stand before the command."
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Cluster(cluster::ClusterArgs),
    Server(Box<server_cmd::ServerArgs>),
    Etcd(etcd_cmd::EtcdArgs),
    Put(kv_commands::PutArgs),
    Get(kv_commands::GetArgs),
    Del(kv_commands::DelArgs),
    Txn(kv_commands::TxnArgs),
    Compact(kv_commands::CompactArgs),
    Watch(watch_cmd::WatchArgs),
    Lease(lease_cmd::LeaseArgs),
    Lock(lock_cmd::LockArgs),
    Elect(elect_cmd::ElectArgs),
    Status(status_cmd::StatusArgs),
    Top(top_cmd::TopArgs),
    Who(top_cmd::WhoArgs),
    Member(member_cmd::MemberArgs),
    MoveLeader(move_leader_cmd::MoveLeaderArgs),
    Auth(auth_cmd::AuthArgs),
    User(user_cmd::UserArgs),
    Role(role_cmd::RoleArgs),
    Client(prompt::ClientArgs),
    Bench(bench::BenchArgs),
    ReplicationTest(replication_test_cmd::ReplicationTestArgs),
    Log(log_cmd::LogArgs),
    Backup(backup_cmd::BackupArgs),
    Export(export_cmd::ExportArgs),
    #[command(visible_alias = "import")]
    Restore(restore_cmd::RestoreArgs),
    Follow(follow_cmd::FollowArgs),
    Recover(recover_cmd::RecoverArgs),
    Replay(replay_cmd::ReplayArgs),
    Sim(sim_cmd::SimArgs),
    Check(check_cmd::CheckArgs),
    Trace(trace_cmd::TraceArgs),
    Coord(coord_cmd::CoordArgs),
    TracingServer(tracing_server_cmd::TracingServerArgs),
    Completion(CompletionArgs),
    #[command(hide = true)]
    UnderLock(lock_cmd::UnderLockArgs),
    #[command(hide = true)]
    NoopServer(noop_server::NoopServerArgs),
}

/// Print a completion script for a shell
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  source <(kvraft completion bash)
  kvraft completion fish > ~/.config/fish/completions/kvraft.fish")]
struct CompletionArgs {
    /// The shell to generate the script for
    #[arg(value_enum)]
    shell: clap_complete::Shell,
}

fn main() -> ExitCode {
    let code = run(arguments::parse().command).unwrap_or_else(|error| {
        if error.is::<output::OutputClosed>() {
            return ExitCode::SUCCESS;
        }
        kvraft_server::stderr().line(&format!("error: {error:#}"));
        ExitCode::FAILURE
    });
    kvraft_server::flush_output();
    code
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Cluster(args) => block_on(cluster::run(args)),
        Command::Server(args) => block_on(server_cmd::run(*args)),
        Command::Etcd(args) => block_on(etcd_cmd::run(args)),
        Command::Put(args) => block_on(done(kv_commands::put(args))),
        Command::Get(args) => block_on(done(kv_commands::get(args))),
        Command::Del(args) => block_on(done(kv_commands::del(args))),
        Command::Txn(args) => block_on(done(kv_commands::txn(args))),
        Command::Compact(args) => block_on(done(kv_commands::compact(args))),
        Command::Watch(args) => block_on(done(watch_cmd::run(args))),
        Command::Lease(args) => block_on(done(lease_cmd::run(args))),
        Command::Lock(args) => block_on(lock_cmd::run(args)),
        Command::UnderLock(args) => lock_cmd::run_under_lock(&args),
        Command::Elect(args) => block_on(done(elect_cmd::run(args))),
        Command::Status(args) => block_on(done(status_cmd::run(args))),
        Command::Top(args) => block_on(done(top_cmd::top(args))),
        Command::Who(args) => block_on(done(top_cmd::who(args))),
        Command::Member(args) => block_on(done(member_cmd::run(args))),
        Command::MoveLeader(args) => block_on(done(move_leader_cmd::run(args))),
        Command::Auth(args) => block_on(done(auth_cmd::run(args))),
        Command::User(args) => block_on(done(user_cmd::run(args))),
        Command::Role(args) => block_on(done(role_cmd::run(args))),
        Command::Client(args) => block_on(done(prompt::run(args))),
        Command::Bench(args) => block_on(done(bench::run(args))),
        Command::ReplicationTest(args) => block_on(done(replication_test_cmd::run(args))),
        Command::Log(args) => log_cmd::run(&args),
        Command::Backup(args) => block_on(done(backup_cmd::run(args))),
        Command::Export(args) => done_now(export_cmd::run(&args)),
        Command::Restore(args) => done_now(restore_cmd::run(args)),
        Command::Follow(args) => block_on(done(follow_cmd::run(args))),
        Command::Recover(args) => block_on(recover_cmd::run(args)),
        Command::Replay(args) => Ok(replay_cmd::run(&args)),
        Command::Sim(args) => Ok(sim_cmd::main(&args)),
        Command::Check(args) => check_cmd::run(&args),
        Command::Trace(args) => trace_cmd::run(&args),
        Command::Coord(args) => block_on(coord_cmd::run(args)),
        Command::TracingServer(args) => block_on(tracing_server_cmd::run(args)),
        Command::NoopServer(args) => block_on(noop_server::run(args)),
        Command::Completion(args) => completion(&args),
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

/// Runs an async command on a new runtime.
fn block_on(command: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    let runtime = tokio::runtime::Runtime::new().context("cannot start the runtime")?;
    let outcome = runtime.block_on(command);
    // Do not wait for blocking threads: a read from the terminal cannot be interrupted.
    runtime.shutdown_background();
    outcome
}
