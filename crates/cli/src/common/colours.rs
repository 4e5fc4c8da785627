//! Colours on a terminal. A server has the same colour in the output of every command.

use std::{io::IsTerminal as _, sync::LazyLock};

/// ANSI foreground colours that are legible on dark and light backgrounds, and not used for log
/// levels.
const SERVER_COLOURS: [u8; 7] = [36, 35, 34, 96, 95, 94, 90];

/// The words that precede one server's number.
const LABELS: [&str; 5] = ["server", "Server", "Leader", "leader:", "detected:"];

/// The words that precede a list of servers' numbers.
const LIST_LABELS: [&str; 2] = ["servers", "ServerClusterView:"];

/// Whether standard output is a terminal, and `NO_COLOR` is unset or empty.
pub(crate) fn is_enabled() -> bool {
    static IS_ENABLED: LazyLock<bool> = LazyLock::new(|| {
        let is_refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        !is_refused && std::io::stdout().is_terminal()
    });
    *IS_ENABLED
}

/// Returns `text` in the colour of the server with this number.
pub(crate) fn paint(number: u64, text: &str) -> String {
    let place = usize::try_from(number).unwrap_or_default() % SERVER_COLOURS.len();
    format!("\x1b[{}m{text}\x1b[0m", SERVER_COLOURS[place])
}

/// Colours each server that `text` names, if colours are enabled.
pub(crate) fn highlight(text: &str) -> String {
    if !is_enabled() {
        return text.to_owned();
    }
    text.split_inclusive('\n').map(paint_servers).collect()
}

/// Colours `server2`, `s2`, and the numbers in `server 2` and `servers 2, 3 and 4`.
fn paint_servers(line: &str) -> String {
    let mut painted = String::new();
    let mut previous = "";
    let mut is_in_list = false;
    for word in line.split_inclusive([' ', '=']) {
        let end = word.find(|it: char| !it.is_alphanumeric()).unwrap_or(word.len());
        let (name, rest) = word.split_at(end);
        let digits = match name.strip_prefix("server").or_else(|| name.strip_prefix('s')) {
            Some(digits) => digits,
            None if is_in_list || LABELS.contains(&previous) => name,
            None => "",
        };
        // An address such as 127.0.0.1 is no server's number.
        let is_whole = !rest.contains(char::is_alphanumeric) || rest.starts_with("'s");
        let number = if is_whole { digits.parse().ok() } else { None };
        match number {
            Some(number) => painted += &(paint(number, name) + rest),
            None => painted += word,
        }
        previous = word.trim_end();
        let continues_list = is_in_list && (number.is_some() || previous == "and");
        is_in_list = continues_list || LIST_LABELS.contains(&previous);
    }
    painted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_servers_are_coloured() {
        for marked in [
            "    0.160s  <server3> leads term 2, and commits entries 1 to 66",
            "  85  0.500768s <s1>    reply   answers <server2>'s heartbeat (term 1) to=<server4>",
            "ServerClusterView: <2>, <3>, <4>,",
            "waiting for servers <1>, <4> and <5>",
            "Leader <1> failed: notifying server <2>",
            "New leader: <2>\n",
            "server <2>, 3 entries, 5 servers, 4 clients, session=2",
            "coordinator for servers on 127.0.0.1:23002, tracing server 127.0.0.1:23000",
        ] {
            let mut expected = String::new();
            for (place, part) in marked.split(['<', '>']).enumerate() {
                let digits = part.trim_start_matches(char::is_alphabetic);
                match place % 2 {
                    0 => expected += part,
                    _ => expected += &paint(digits.parse().unwrap(), part),
                }
            }
            assert_eq!(paint_servers(&marked.replace(['<', '>'], "")), expected);
        }
    }
}
