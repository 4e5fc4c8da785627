//! Usage errors for commands that are read at the prompt or from standard input.

use clap::error::ErrorKind;

/// Condenses a clap error to one line that includes the usage.
pub(crate) fn brief(error: &clap::Error) -> String {
    let text = error.to_string();
    let is_relevant = |line: &&str| !line.is_empty() && !line.starts_with("For more information");
    let mut parts = text.lines().map(str::trim).filter(is_relevant);
    let first = parts.next().unwrap_or_default();
    let mut message = first.strip_prefix("error: ").unwrap_or(first).to_owned();
    let mut usage = None;
    for part in parts {
        if let Some(words) = part.strip_prefix("Usage: ") {
            usage = Some(words);
            break;
        }
        let is_list = message.ends_with(':');
        message.push_str(if is_list { " " } else { "; " });
        message.push_str(part);
    }
    match usage {
        Some(usage) if error.kind() != ErrorKind::InvalidSubcommand => {
            format!("{message}; usage: {usage}")
        }
        _ => message,
    }
}
