//! Adds specific advice to usage errors.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Commands of etcdctl and other programs that kvraft does not have, and what to use instead.
const FOREIGN_COMMANDS: [(&str, &str); 10] = [
    (
        "alarm",
        "`kvraft status` shows alarms; NOSPACE for a full disk or quota clears automatically, and \
         `etcdctl alarm disarm` clears the others",
    ),
    ("compaction", "use `kvraft compact`"),
    ("defrag", "servers defragment automatically"),
    ("endpoint", "`kvraft status` shows the state of all servers"),
    ("ls", "`kvraft get PREFIX --prefix --keys-only` lists keys"),
    ("make-mirror", "`kvraft follow` copies all changes to another cluster"),
    ("set", "use `kvraft put KEY VALUE`"),
    ("snapshot", "`kvraft backup` saves all data, and `kvraft restore` creates a cluster from it"),
    ("start", "`kvraft cluster` starts a local cluster, and `kvraft server` one server"),
    (
        "version",
        "`kvraft --version` shows this program's version, and `kvraft status` the servers'",
    ),
];

/// Replaces clap's suggestion if there is specific advice. `words` includes the program's name.
pub(super) fn add(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let words: Vec<&str> = words.iter().skip(1).map(|word| word.to_str().unwrap_or("")).collect();
    let advice = match error.kind() {
        ErrorKind::InvalidSubcommand => for_foreign_command(&error, &words),
        ErrorKind::UnknownArgument => for_setting(&error, &words),
        ErrorKind::MissingRequiredArgument => for_number(&words),
        _ => None,
    };
    let Some(advice) = advice else { return error };
    if error.kind() != ErrorKind::InvalidSubcommand {
        // The usage line also contains the suggested flag.
        error.remove(ContextKind::Usage);
    }
    error.remove(ContextKind::SuggestedSubcommand);
    error.remove(ContextKind::SuggestedArg);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![advice.into()]));
    error
}

fn for_foreign_command(error: &clap::Error, words: &[&str]) -> Option<String> {
    let ContextValue::String(word) = error.get(ContextKind::InvalidSubcommand)? else {
        return None;
    };
    let (_, advice) = FOREIGN_COMMANDS.iter().find(|(name, _)| name == word)?;
    (words.first()? == word).then(|| (*advice).to_owned())
}

/// Advice for a flag of `kvraft server` that is a key of the configuration file.
fn for_setting(error: &clap::Error, words: &[&str]) -> Option<String> {
    let ["server", ..] = words else { return None };
    let ContextValue::String(flag) = error.get(ContextKind::InvalidArg)? else { return None };
    let name = flag.strip_prefix("--")?;
    let setting = kvraft_server::Setting::all().find(|setting| setting.key == name)?;
    Some(format!("use `--set {}=VALUE`", setting.path))
}

/// Advice for `kvraft server 1` and `kvraft client 1` without their settings.
fn for_number(words: &[&str]) -> Option<String> {
    let [command @ ("server" | "client"), number] = words else { return None };
    let number: u64 = number.parse().ok()?;
    let line = format!("kvraft {command} {number} --config-dir samples");
    Some(format!("in the repository, run `{line}`; see docs/getting-started/coordinator.md"))
}
