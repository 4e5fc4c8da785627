//! Flags that `kvraft server` and `kvraft cluster` share.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use kvraft_server::{ConfigError, ConfigFile, LogFormat, Setting, SettingKind};

use super::setting_flags::{FlagList, SettingFlags};
use crate::common::{config_file::overlay, connection::parse_service};

/// Timing, compaction, logging and diagnostics.
#[derive(clap::Args, Debug)]
pub(super) struct Tuning {
    #[command(flatten)]
    settings: SettingFlags<Self>,
    /// Send traces to this tracing server
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_service)]
    tracing_server: Option<String>,
    /// Set any other key of the configuration file, such as limits.retained-entries=1000
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Log format [default: text]
    #[arg(long, value_parser = log_format_parser())]
    pub(super) log_format: Option<LogFormat>,
    /// DANGER, for tests: data that was not fsynced is lost when a server is killed
    #[arg(long)]
    volatile_disk: bool,
}

impl FlagList for Tuning {
    const FLAGS: &[(&str, &str)] = &[
        ("heartbeat-interval", "TIME"),
        ("election-timeout", "TIME"),
        ("auto-compaction", "RETENTION"),
        ("log-level", "FILTER"),
        ("flight-recorder", "SIZE"),
    ];
}

impl Tuning {
    /// Applies the flags. Call this last, so that `--set` overrides all other flags.
    pub(super) fn apply(&self, file: &mut ConfigFile) -> Result<()> {
        self.settings.apply(file)?;
        overlay!(file, self; tracing_server, log_format);
        file.volatile_disk |= self.volatile_disk;
        let mut lists = BTreeMap::new();
        let errors = self.set.iter().filter_map(|set| apply_override(set, file, &mut lists).err());
        let errors: Vec<_> = errors.map(|error| format!("--set: {error}")).collect();
        ensure!(errors.is_empty(), "{}", errors.join("\n"));
        Ok(())
    }
}

/// Applies one `--set`. It adds to a list that an earlier one has set, unless it is empty. `lists`
/// holds those lists by key.
fn apply_override(
    set: &str,
    file: &mut ConfigFile,
    lists: &mut BTreeMap<&'static str, String>,
) -> Result<(), ConfigError> {
    file.set(set)?;
    let key = set.split('=').next().unwrap_or(set).trim();
    let Some(setting) = Setting::find(key).filter(|it| it.kind == SettingKind::TextList) else {
        return Ok(());
    };
    let added = file.options.get(key).unwrap_or_default();
    let list = lists.entry(setting.key).or_default();
    *list = if list.is_empty() || added.is_empty() { added } else { format!("{list},{added}") };
    file.options.set(key, list)
}

fn log_format_parser() -> impl TypedValueParser<Value = LogFormat> {
    PossibleValuesParser::new(["text", "json"])
        .map(|name| if name == "json" { LogFormat::Json } else { LogFormat::Text })
}
