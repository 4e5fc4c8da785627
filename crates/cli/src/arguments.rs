//! Command-line parsing.
//!
//! etcdctl users write `--endpoints` and `-w` before the subcommand. Here each subcommand declares
//! its own flags, so a leading flag is moved after the subcommand. `kvraft -n 5` and
//! `kvraft -n 5 -t` need no subcommand.

mod headings;
mod hints;

use std::{
    ffi::{OsStr, OsString},
    path::Path,
};

use clap::{
    Arg, Args as _, CommandFactory as _, FromArgMatches as _, Parser, Subcommand,
    builder::Resettable,
    error::{ContextKind, ContextValue},
};
use kvraft_client::diagnosis::{remove_url_credentials, without_credentials};

use crate::{access, admin, common::connection::Common, daemons, data, keys, prompt, testing};

/// A replicated, durable key-value store with etcd's API
#[derive(Parser, Debug)]
#[command(
    name = "kvraft",
    version = env!("KVRAFT_BUILD_VERSION"),
    propagate_version = true,
    arg_required_else_help = true,
    after_help = "Begin with `kvraft cluster`, and `kvraft put KEY VALUE` in a second terminal.
`kvraft -n 5` runs a cluster of five servers, and `kvraft -n 5 -t` simulates one.
Flags such as --endpoints, --command-timeout and -w may also stand before the command."
)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    Cluster(daemons::cluster::ClusterArgs),
    Init(admin::init::InitArgs),
    Server(Box<daemons::server::ServerArgs>),
    Etcd(daemons::etcd::EtcdArgs),
    Put(keys::kv::PutArgs),
    Get(keys::kv::GetArgs),
    Del(keys::kv::DelArgs),
    Txn(keys::kv::TxnArgs),
    Compact(keys::kv::CompactArgs),
    Watch(keys::watch::WatchArgs),
    Lease(keys::lease::LeaseArgs),
    Lock(keys::lock::LockArgs),
    Elect(keys::elect::ElectArgs),
    Ui(admin::ui::UiArgs),
    Status(admin::status::StatusArgs),
    Top(admin::top::TopArgs),
    Who(admin::who::WhoArgs),
    Usage(data::usage::UsageArgs),
    Quota(admin::quota::QuotaArgs),
    Member(admin::member::MemberArgs),
    MoveLeader(admin::move_leader::MoveLeaderArgs),
    Auth(access::auth::AuthArgs),
    User(access::user::UserArgs),
    Role(access::role::RoleArgs),
    Client(prompt::ClientArgs),
    Bench(testing::bench::BenchArgs),
    ReplicationTest(testing::replication_test::ReplicationTestArgs),
    Log(data::log::LogArgs),
    Backup(data::backup::BackupArgs),
    Rehearse(data::rehearse::RehearseArgs),
    Export(data::export::ExportArgs),
    Restore(data::restore::RestoreCommand),
    Import(data::restore::ImportArgs),
    Revert(data::revert::RevertArgs),
    Follow(data::follow::FollowArgs),
    Compare(data::compare::CompareArgs),
    Recover(data::recover::RecoverArgs),
    Replay(testing::replay::ReplayArgs),
    Sim(testing::sim::SimArgs),
    Tour(testing::tour::TourArgs),
    Chaos(Box<testing::chaos::ChaosArgs>),
    Check(testing::check::CheckArgs),
    Trace(testing::trace::TraceArgs),
    Coord(daemons::coord::CoordArgs),
    TracingServer(daemons::tracing_server::TracingServerArgs),
    Completion(CompletionArgs),
    /// Write a manual page for each command
    #[command(hide = true)]
    ManPages {
        /// The directory, which is created if needed
        directory: std::path::PathBuf,
    },
    #[command(hide = true)]
    UnderLock(keys::lock::UnderLockArgs),
    #[command(hide = true)]
    LockGuard(keys::lock::GuardArgs),
    #[command(hide = true)]
    NoopServer(testing::noop_server::NoopServerArgs),
}

impl Command {
    /// Whether the command may print without end, and must therefore stop with its reader.
    pub(crate) fn is_stream(&self) -> bool {
        match self {
            Self::Backup(args) => args.continuous,
            Self::Log(args) => args.follow,
            Self::Watch(_)
            | Self::Lease(_)
            | Self::Lock(_)
            | Self::Elect(_)
            | Self::Top(_)
            | Self::Follow(_) => true,
            _ => false,
        }
    }
}

/// Print a completion script for a shell
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  source <(kvraft completion bash)
  kvraft completion fish > ~/.config/fish/completions/kvraft.fish")]
pub(crate) struct CompletionArgs {
    /// The shell to generate the script for
    #[arg(value_enum)]
    pub(crate) shell: clap_complete::Shell,
}

/// Parses the process arguments. Exits on a help request or a usage error.
pub(crate) fn parse() -> Arguments {
    let words = insert_etcd_command(std::env::args_os().collect());
    let words = arrange(&Arguments::command(), expand_shorthand(words));
    let mut command = without_empty_variables(headings::group_commands(Arguments::command()));
    let parsed = command.try_get_matches_from_mut(&words).and_then(|mut matches| {
        Arguments::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
    });
    parsed.unwrap_or_else(|error| exit_with(error, &words))
}

/// Treats empty environment variables as unset, like etcdctl. Env files often have such lines.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |arg: &Arg| {
        let value = arg.get_env().and_then(std::env::var_os);
        value.is_some_and(|value| value.is_empty())
    };
    command
        .mut_args(|arg| if is_empty(&arg) { arg.env(Resettable::Reset) } else { arg })
        .mut_subcommands(without_empty_variables)
}

/// Inserts the `etcd` subcommand if the program is invoked through a link named `etcd`.
fn insert_etcd_command(mut words: Vec<OsString>) -> Vec<OsString> {
    let program = words.first().map(Path::new).and_then(Path::file_stem);
    if program == Some(OsStr::new("etcd")) {
        words.insert(1, "etcd".into());
    }
    words
}

/// Expands `kvraft -n 5` to `kvraft cluster -n 5`, and `kvraft -n 5 -t` to
/// `kvraft sim --plain -n 5`. Other flags of those commands may follow.
fn expand_shorthand(mut words: Vec<OsString>) -> Vec<OsString> {
    let first = words.get(1).and_then(|word| word.to_str()).unwrap_or_default();
    if first != "-t" && !first.starts_with("-n") {
        return words;
    }
    if words.iter().any(|word| word == "-t") {
        words.retain(|word| word != "-t");
        words.splice(1..1, ["sim", "--plain"].map(OsString::from));
    } else {
        words.insert(1, "cluster".into());
    }
    words
}

/// Prints help or a usage error, and exits. For an error, parses the arguments again without
/// environment variables, because clap's usage line would otherwise list every flag set by a
/// variable as required. Help is printed unchanged, so that it lists the variables.
fn exit_with(error: clap::Error, words: &[OsString]) -> ! {
    if !error.use_stderr() {
        error.exit();
    }
    let program = without_environment(headings::group_commands(Arguments::command()));
    let plain = program.try_get_matches_from(words).err();
    let error = plain.filter(|plain| plain.kind() == error.kind()).unwrap_or(error);
    let error = hints::add(error, words);
    // The error repeats the argument, which may be an address with a password.
    let text = error.to_string();
    let mut cleaned = remove_url_credentials(&text);
    if let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue) {
        cleaned = cleaned.replace(value, &without_credentials(value));
    }
    if cleaned == text {
        error.exit();
    }
    crate::output::to_stderr(format_args!("{cleaned}"));
    std::process::exit(error.exit_code())
}

fn without_environment(command: clap::Command) -> clap::Command {
    command.mut_args(|arg| arg.env(Resettable::Reset)).mut_subcommands(without_environment)
}

/// Reorders `words`, so that common flags such as `--endpoints` follow the last subcommand.
fn arrange(program: &clap::Command, words: Vec<OsString>) -> Vec<OsString> {
    let flags = common_flags();
    let mut words = words.into_iter().peekable();
    let mut arranged: Vec<OsString> = words.next().into_iter().collect();
    let mut moved = Vec::new();
    let mut command = program;
    while command.has_subcommands()
        && let Some(word) = words.peek()
    {
        if let Some(next) = command.find_subcommand(word) {
            command = next;
            arranged.extend(words.next());
        } else if let Some(takes_next_word) = find(&flags, word) {
            moved.extend(words.next());
            if takes_next_word {
                // The value of `kvraft cluster --coord` is optional.
                moved.extend(words.next_if(|next| !is_flag(next)));
            }
        } else {
            // Put an unknown subcommand ahead of the moved flags, so that clap's error names it and
            // not one of the flags.
            if !is_flag(word) {
                arranged.extend(words.next());
            }
            break;
        }
    }
    // Drop the moved flags if there is no subcommand, so that clap reports the missing subcommand
    // instead of unknown flags.
    if command.get_name() != program.get_name() || words.peek().is_some() {
        arranged.extend(moved);
    }
    arranged.extend(words);
    arranged
}

fn is_flag(word: &OsStr) -> bool {
    word != "-" && word.as_encoded_bytes().starts_with(b"-")
}

/// The flags shared by all client commands, and the one shared by the coordinated processes.
fn common_flags() -> clap::Command {
    Common::augment_args(clap::Command::new("flags")).arg(Arg::new("config_dir").long("config-dir"))
}

/// Returns whether the next word is this flag's value, or `None` if `word` is not one of `flags`.
fn find(flags: &clap::Command, word: &OsStr) -> Option<bool> {
    let word = word.to_str()?;
    let (flag, has_inline_value) = match word.strip_prefix("--") {
        Some(long) => {
            let (name, value) = long.split_once('=').map_or((long, None), |(n, v)| (n, Some(v)));
            let flag = flags.get_arguments().find(|flag| flag.get_long() == Some(name))?;
            (flag, value.is_some())
        }
        None => {
            let mut letters = word.strip_prefix('-')?.chars();
            let letter = letters.next()?;
            let flag = flags.get_arguments().find(|flag| flag.get_short() == Some(letter))?;
            (flag, letters.next().is_some())
        }
    };
    Some(flag.get_action().takes_values() && !has_inline_value && !flag.is_require_equals_set())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arranged(line: &str) -> String {
        let words = line.split(' ').map(OsString::from).collect();
        let words = arrange(&Arguments::command(), words);
        words.join(OsStr::new(" ")).into_string().unwrap()
    }

    #[test]
    fn flags_may_precede_the_command() {
        for (typed, understood) in [
            ("kvraft -w json get k", "kvraft get -w json k"),
            ("kvraft -wjson --endpoints=a:1 get k", "kvraft get -wjson --endpoints=a:1 k"),
            ("kvraft --endpoints a:1 member list", "kvraft member list --endpoints a:1"),
            ("kvraft member --endpoints a:1 list", "kvraft member list --endpoints a:1"),
            ("kvraft -w json lock l -- put -w x", "kvraft lock -w json l -- put -w x"),
            ("kvraft --local get k", "kvraft get --local k"),
            ("kvraft --config-dir d server 1", "kvraft server --config-dir d 1"),
            ("kvraft get k -w json", "kvraft get k -w json"),
            ("kvraft cluster --coord -n 5", "kvraft cluster --coord -n 5"),
            ("kvraft --bogus get k", "kvraft --bogus get k"),
            ("kvraft --endpoints a:1 endpoint health", "kvraft endpoint --endpoints a:1 health"),
            ("kvraft --endpoints a:1", "kvraft"),
        ] {
            assert_eq!(arranged(typed), understood);
        }
    }
}
