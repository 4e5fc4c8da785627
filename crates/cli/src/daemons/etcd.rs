//! `kvraft etcd`: a server that is started with etcd's flags, environment or configuration file.

use std::process::ExitCode;

use anyhow::{Result, anyhow, bail};
use clap::Parser as _;
use kvraft_bootstrap::etcd_args;

use super::server::{self, ServerArgs};
use crate::output;

/// Run a server with etcd's own flags, ETCD_ variables or configuration file
#[derive(clap::Args, Debug)]
#[command(
    disable_version_flag = true,
    after_help = "A link to kvraft named etcd does the same.
--check-config checks whether the server could start, and --print-config prints the settings
as a file for `kvraft server`.

Examples:
  kvraft etcd --name s1 --data-dir /var/lib/s1 --listen-client-urls http://127.0.0.1:2379
  kvraft etcd --config-file /etc/etcd/etcd.conf.yml --check-config"
)]
pub(crate) struct EtcdArgs {
    /// etcd's flags, such as --name, --initial-cluster and --listen-client-urls
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAGS")]
    flags: Vec<String>,
}

pub(crate) async fn run(args: EtcdArgs) -> Result<ExitCode> {
    if args.flags.iter().any(|flag| matches!(flag.as_str(), "--version" | "-version")) {
        // Programs that launch etcd parse the first line.
        let (etcd, own) = (kvraft_server::ETCD_VERSION, env!("CARGO_PKG_VERSION"));
        output::print(format!("etcd Version: {etcd}\nkvraft Version: {own}\n").as_bytes())?;
        return Ok(ExitCode::SUCCESS);
    }
    // Skip variables that are not UTF-8. They are not etcd's.
    let environment = std::env::vars_os();
    let texts =
        environment.filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?)));
    let translated = etcd_args::translate(args.flags, texts)?;
    // With JSON logs, print the notes as JSON too, so that they do not break log parsers.
    let is_json = translated.flags.windows(2).any(|pair| pair == ["--log-format", "json"]);
    for note in translated.notes {
        let line = serde_json::json!({"level": "WARN", "message": note});
        kvraft_server::stderr().line(&if is_json { line.to_string() } else { note });
    }
    let mut problems = translated.problems;
    match parse(translated.flags) {
        Ok(args) if problems.is_empty() => return server::run(args).await,
        // Also check the translated settings, so that all problems are reported together.
        Ok(args) => {
            let checked = server::resolve(&args).and_then(|server| Ok(server.check_files()?));
            problems.extend(checked.err().map(|error| format!("{error:#}")));
        }
        Err(error) => problems.push(error.to_string()),
    }
    bail!("{}", problems.join("\n"))
}

fn parse(flags: Vec<String>) -> Result<ServerArgs> {
    let parsed = ServerArgs::try_parse_from(["server".to_owned()].into_iter().chain(flags));
    let mut args = parsed.map_err(|error| {
        // Keep only the first line. The rest shows the usage of `kvraft server`, which would
        // confuse a user who typed etcd's flags.
        let text = error.to_string();
        let reason = text.lines().next().unwrap_or_default();
        anyhow!("{}", reason.trim_start_matches("error: "))
    })?;
    args.is_from_etcd = true;
    Ok(args)
}
