//! `kvraft usage`: shows which prefixes and keys use the space of a cluster or a backup.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, path::PathBuf, time::Duration};

use anyhow::{Result, bail};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use kvraft_base::units::format_size;
use kvraft_client::{Client, Code, Error};
use kvraft_keyspace::usage::{Options, Row, Size, Usage, measure};
use kvraft_migrate::usage::measure_backup;

use super::Terminal;
use crate::{
    common::{
        connection::Connection,
        json::{Json, list, plain},
        progress,
        suggestions::same_shell_flags,
        tables::table,
    },
    keys::kv::in_quotes,
    output::{json_line, print},
};

/// Longer names are shortened in a table.
const NAME_LENGTH_MAX: usize = 100;

/// The output format.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    /// Human-readable tables
    Table,
    /// One line of JSON, with keys in base64
    Json,
}

/// Show which prefixes and keys use the space
///
/// Lists the largest prefixes of any depth, and the largest keys. Live is the size of the current
/// keys and values. History is the size of the overwritten and deleted versions, which a compaction
/// frees. The command reads all of these values, and needs permission to read the prefix.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft usage
  kvraft usage /registry/events/ -n 30
  kvraft usage --separators /:-
  kvraft usage --from monday.db -w json")]
pub(crate) struct UsageArgs {
    /// Measure only the keys with this prefix
    prefix: Option<OsString>,
    /// Measure this backup, continuous backup or etcd snapshot instead of a cluster; a path or
    /// s3://BUCKET/NAME
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
    /// Number of prefixes and keys to show
    #[arg(short = 'n', long, default_value_t = 10)]
    rows: usize,
    /// The ASCII characters at which keys are split into prefixes
    #[arg(long, value_name = "CHARACTERS", default_value = "/", value_parser = parse_separators)]
    #[arg(allow_hyphen_values = true)]
    separators: String,
    /// Measure only the live keys, which is faster
    #[arg(long)]
    no_history: bool,
    /// Output format
    #[arg(short = 'w', long, value_enum, value_name = "FORMAT", default_value_t = Format::Table)]
    write_out: Format,
    #[command(flatten)]
    connection: Connection,
}

fn parse_separators(text: &str) -> Result<String, &'static str> {
    if text.is_ascii() { Ok(text.to_owned()) } else { Err("only ASCII characters are allowed") }
}

pub(crate) async fn run(args: UsageArgs) -> Result<()> {
    let mut options = Options::new(args.prefix.unwrap_or_default().into_vec().into());
    options.separators = args.separators.into_bytes();
    options.has_history = !args.no_history;
    let mut advice = String::new();
    let usage = match &args.from {
        Some(path) => {
            tokio::task::block_in_place(|| measure_backup(path, &options, &Terminal::default()))?
        }
        None => {
            let measure = async |client: &Client| {
                let usage = measure_cluster(client, &options).await?;
                advice = advise(&usage, &same_shell_flags(client, &args.connection));
                Ok(usage)
            };
            args.connection.ask(measure).await?
        }
    };
    if let Some(warning) = &usage.warning {
        eprintln!("warning: {warning}");
    }
    match args.write_out {
        Format::Json => print(&json_line(&to_json(&usage, args.rows))?),
        Format::Table => print((describe(&usage, args.rows) + &advice).as_bytes()),
    }
}

async fn measure_cluster(client: &Client, options: &Options) -> Result<Usage> {
    let bar = progress::bar(0, "{spinner} {msg} {bar:30} {human_pos} of {human_len}");
    let mut shown = "";
    let mut report = |step, done, total| {
        if step != std::mem::replace(&mut shown, step) {
            bar.set_message(step);
            bar.set_length(total);
            bar.enable_steady_tick(Duration::from_millis(200));
        }
        bar.set_position(done);
    };
    let usage = measure(client, options, &mut report).await;
    bar.finish_and_clear();
    if let Err(error) = &usage
        && let Some(Error::Refused { code: Code::PermissionDenied, .. }) = error.downcast_ref()
    {
        bail!(
            "permission denied: name a prefix that this user may read, as in `kvraft usage app/`"
        );
    }
    usage
}

fn describe(usage: &Usage, count: usize) -> String {
    let tally = &usage.tally;
    let revision = usage.revision;
    let history =
        |bytes| usage.oldest_revision.map_or_else(|| "unknown".to_owned(), |_| format_size(bytes));
    let Size { key_count, live_bytes, history_bytes, .. } = tally.total();
    let noun = if key_count == 1 { "key" } else { "keys" };
    let mut text =
        format!("{key_count} {noun} at revision {revision}: {} live", format_size(live_bytes));
    text += &match usage.oldest_revision {
        Some(oldest) => {
            format!(", {} of history since revision {oldest}\n", format_size(history_bytes))
        }
        None => ", history not measured\n".to_owned(),
    };
    let cells = |row: &Row<'_>| {
        let Size { key_count, live_bytes, history_bytes, uncounted_bytes_max, .. } = row.size;
        let share = 100.0 * row.size.total_bytes() as f64 / tally.total().total_bytes() as f64;
        let share = format!("{share:.0} %{}", if uncounted_bytes_max > 0 { " *" } else { "" });
        [name(row), key_count.to_string(), format_size(live_bytes), history(history_bytes), share]
    };
    let mut folders = tally.largest_folders(count);
    let keys = tally.largest_keys(count);
    arrange(&mut folders);
    if !folders.is_empty() {
        text += &table(["prefix", "keys", "live", "history", "share"], folders.iter().map(cells));
    }
    if !keys.is_empty() {
        let rows = keys.iter().map(cells).map(|[name, key_count, live, history, share]| {
            [name, if key_count == "0" { "deleted".to_owned() } else { live }, history, share]
        });
        text += &table(["key", "live", "history", "share"], rows);
    }
    let uncounted = folders.iter().chain(&keys).map(|row| row.size.uncounted_bytes_max).max();
    if let Some(bytes) = uncounted.filter(|bytes| *bytes > 0) {
        text += &format!(
            "* May be undercounted by up to {}. A longer PREFIX gives more accurate sizes.\n",
            format_size(bytes)
        );
    }
    text
}

/// Moves each folder below its parent. Siblings keep their order.
fn arrange(folders: &mut [Row<'_>]) {
    let ranked = folders.to_vec();
    folders.sort_by_cached_key(|row| {
        let is_on_path = |index: &usize| row.name.starts_with(ranked[*index].name);
        let mut path: Vec<_> = (0..ranked.len()).filter(is_on_path).collect();
        path.sort_by_key(|index| ranked[*index].name.len());
        path
    });
}

/// A row's name, in quotes if it has spaces or characters that could disturb a terminal.
fn name(row: &Row<'_>) -> String {
    let shown = &row.name[..row.name.len().min(NAME_LENGTH_MAX)];
    let text = match shown.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'"') {
        true => String::from_utf8_lossy(shown).into_owned(),
        false => in_quotes(shown),
    };
    if shown.len() < row.name.len() { text + "…" } else { text }
}

/// Names the command that frees the history, if that is most of the data and worth discarding.
fn advise(usage: &Usage, flags: &str) -> String {
    const HISTORY_BYTES_MIN: u64 = 1_000_000;
    let total = usage.tally.total();
    if total.history_bytes <= total.live_bytes.max(HISTORY_BYTES_MIN) {
        return String::new();
    }
    let command = format!("kvraft compact {}{flags}", usage.revision);
    format!(
        "Most of this is history. `{command}` permanently discards the history of all keys,\nwhich \
         `kvraft revert` needs. The setting auto-compaction does so regularly.\n"
    )
}

fn to_json(usage: &Usage, count: usize) -> Json {
    let sizes = |size: Size| {
        vec![
            ("key_count", plain(size.key_count)),
            ("live_bytes", plain(size.live_bytes)),
            ("history_bytes", plain(usage.oldest_revision.map(|_| size.history_bytes))),
            ("uncounted_bytes_max", plain(size.uncounted_bytes_max)),
        ]
    };
    let named = |label, name: &[u8], size| {
        [vec![(label, plain(STANDARD.encode(name)))], sizes(size)].concat()
    };
    let folder = |row: &Row<'_>| Json::Object(named("prefix", row.name, row.size));
    let key = |row: &Row<'_>| {
        let mut fields = named("key", row.name, row.size);
        fields.push(("is_truncated", plain(row.is_truncated)));
        Json::Object(fields)
    };
    let tally = &usage.tally;
    Json::Object(vec![
        ("revision", plain(usage.revision)),
        ("oldest_revision", plain(usage.oldest_revision)),
        ("total", Json::Object(named("prefix", tally.prefix(), tally.total()))),
        ("prefixes", list(&tally.largest_folders(count), folder)),
        ("keys", list(&tally.largest_keys(count), key)),
    ])
}
