//! `kvraft etcd`: a server that is started with etcd's flags, environment or configuration file.

use std::{ffi::OsString, io::IsTerminal as _, process::ExitCode};

use anyhow::{Result, anyhow, bail};
use clap::Parser as _;
use kvraft_bootstrap::etcd_args::{self, Translated};
use kvraft_server::{LogFormat, LogStyle, Severity, check_files, log_unfiltered};

use super::server::{self, HOLD_KEY, ServerArgs};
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
        let etcd = kvraft_server::ETCD_VERSION;
        let own = env!("CARGO_PKG_VERSION");
        output::print(format!("etcd Version: {etcd}\nkvraft Version: {own}\n").as_bytes())?;
        return Ok(ExitCode::SUCCESS);
    }
    let variables = std::env::vars_os().filter_map(variable_as_text);
    let translated = etcd_args::translate(args.flags.clone(), variables);
    translated.as_ref().map_or_else(|_| style_of_flags(&args.flags), style_of_settings).select();
    let Translated { mut file, flags, is_check_only, notes, mut problems } = translated?;
    for note in &notes {
        log_unfiltered(Severity::Warning, note);
    }
    let mut args = read_variables()?;
    args.check_config = is_check_only;
    args.print_config = flags.is_print_only;
    if !file.given_keys.contains(HOLD_KEY) {
        args.apply_hold(&mut file)?;
    }
    let bootstrap = server::bootstrap(file, flags);
    if problems.is_empty() {
        return server::run_on(bootstrap?, &args, Vec::new()).await;
    }
    // Also check the translated settings, so that all problems are reported together.
    let checked = bootstrap.and_then(|it| Ok(check_files(&it.resolve()?.config)?));
    problems.extend(checked.err().map(|error| format!("{error:#}")));
    bail!("{}", problems.join("\n"))
}

/// Skips a variable that is not UTF-8. A root password variable is kept, so that the server rejects
/// it instead of starting without authentication.
fn variable_as_text((name, value): (OsString, OsString)) -> Option<(String, String)> {
    let name = name.into_string().ok()?;
    let is_kept = value.to_str().is_some() || name.starts_with("ETCD_ROOT_PASSWORD");
    is_kept.then(|| (name, value.to_string_lossy().into_owned()))
}

/// Chooses etcd's JSON, unless a format is given or the output is for a person.
fn log_style(format: Option<LogFormat>, is_check: bool) -> LogStyle {
    match format {
        Some(LogFormat::Json) => LogStyle::Json,
        None if !is_check && !std::io::stderr().is_terminal() => LogStyle::Etcd,
        _ => LogStyle::Text,
    }
}

fn style_of_settings(Translated { file, flags, is_check_only, .. }: &Translated) -> LogStyle {
    let format = file.given_keys.contains("log-format").then_some(file.log_format);
    log_style(format, *is_check_only || flags.is_print_only)
}

/// The style for reporting `flags` that cannot be translated.
fn style_of_flags(flags: &[String]) -> LogStyle {
    let words = || flags.iter().flat_map(|flag| flag.splitn(2, '='));
    let is_check = words().any(|word| matches!(word, "--check-config" | "--print-config"));
    let name = words().skip_while(|word| *word != "--log-format").nth(1);
    let format = name.map(|name| if name == "json" { LogFormat::Json } else { LogFormat::Text });
    log_style(format, is_check)
}

/// Reads the `KVRAFT_` variables of `kvraft server`, such as the login for joining.
fn read_variables() -> Result<ServerArgs> {
    ServerArgs::try_parse_from(["server"]).map_err(|error| {
        // Keep only the first line. The rest shows the usage of `kvraft server`, which would
        // confuse a user who typed etcd's flags.
        let text = error.to_string();
        let reason = text.lines().next().unwrap_or_default();
        anyhow!("{}", reason.trim_start_matches("error: "))
    })
}
