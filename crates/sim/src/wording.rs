//! Formats values for violation messages and trace lines.
//!
//! Raft's checks write whole sentences. Other checks print requests, responses and states of many
//! types, so [`plain`] derives their text from `Debug`, without Rust's syntax. No other module of
//! the cluster's simulation uses `Debug` directly, except to round a duration.

use std::fmt::Debug;

use kvraft_base::{HardState, Index, Instant, MemberId, Members, Position};
use kvraft_kv::{WatchResponse, decode_events};

/// Names a log entry: `entry 5 of term 2`.
pub(crate) fn entry_name(position: Position) -> String {
    format!("entry {} of term {}", position.index, position.term)
}

/// Completes "the log …" for a log with this last entry.
pub(crate) fn log_end(last: Position) -> String {
    if last.index == Index::ZERO {
        return "is empty".to_owned();
    }
    format!("ends at {}", entry_name(last))
}

/// Describes a hard state: `term 2 and a vote for server 3`.
pub(crate) fn term_and_vote(state: HardState) -> String {
    match state.vote {
        Some(candidate) => format!("term {} and a vote for server {candidate}", state.term),
        None => format!("term {} and no vote", state.term),
    }
}

/// Names servers: `servers 1, 2 and 3`.
pub(crate) fn server_list(ids: &[MemberId]) -> String {
    let names: Vec<_> = ids.iter().map(ToString::to_string).collect();
    match &names[..] {
        [] => "no server".to_owned(),
        [only] => format!("server {only}"),
        [others @ .., last] => format!("servers {} and {last}", others.join(", ")),
    }
}

/// Describes the quorum that a configuration needs.
pub(crate) fn quorum_of(members: &Members) -> String {
    let text = format!("a majority of {}", server_list(members.voters()));
    if !members.is_joint() {
        return text;
    }
    format!("{text}, and a majority of {}", server_list(members.voters_outgoing()))
}

/// Describes a watch response: `watcher 7 at revision 2: put "k1"`.
pub(crate) fn watch_response(response: &WatchResponse) -> String {
    let content = if response.canceled {
        "cancelled".to_owned()
    } else if response.created {
        "created".to_owned()
    } else if response.deferred.is_some() {
        "the events of a large revision".to_owned()
    } else if response.events.is_empty() {
        "progress".to_owned()
    } else {
        describe_events(response)
    };
    let receiver = match response.watch_id {
        -1 => "the stream".to_owned(),
        id => format!("watcher {id}"),
    };
    format!("{receiver} at revision {}: {content}", response.revision)
}

fn describe_events(response: &WatchResponse) -> String {
    let Ok(events) = decode_events(&response.events) else {
        return "malformed events".to_owned();
    };
    let [event, others @ ..] = events.as_slice() else { return "no event".to_owned() };
    let verb = if event.is_delete { "delete" } else { "put" };
    let first = format!("{verb} {}", brief(&event.kv.key));
    if others.is_empty() { first } else { format!("{first}, and {} more", others.len()) }
}

/// Returns a value's `Debug` text, for hashes, sizes and stable names.
pub(crate) fn debug_text(value: &dyn Debug) -> String {
    format!("{value:?}")
}

/// Formats a value in words: `vote request (last entry 3 of term 2, transfer no)`.
pub(crate) fn plain(value: &dyn Debug) -> String {
    let text = debug_text(value);
    Reader { rest: &text }.read_items().join(", ")
}

/// Formats like [`plain`], without the bulk of large keys and values.
pub(crate) fn brief(value: &dyn Debug) -> String {
    const CHAR_COUNT_MAX: usize = 600;
    let mut text = plain(value);
    if let Some((end, _)) = text.char_indices().nth(CHAR_COUNT_MAX) {
        text.replace_range(end.., "…");
    }
    text
}

/// Replaces the numbers that mean nothing to a reader: the largest one, which stands for no limit,
/// and random ones, of which only the first digits stay.
pub(crate) fn shorten_numbers(text: &str) -> String {
    const DIGIT_COUNT_MAX: usize = 15;
    let mut reader = Reader { rest: text };
    let mut short = String::new();
    while !reader.rest.is_empty() {
        let token = reader.take_token();
        match token.parse::<u64>() {
            Ok(u64::MAX) => short += "unlimited",
            // The numbers in file names start with zeroes.
            Ok(_) if token.len() > DIGIT_COUNT_MAX && !token.starts_with('0') => {
                short += &format!("{}…", &token[..4]);
            }
            _ => short += token,
        }
    }
    short
}

/// Rewords the values in a panic's message. The rest stays, so that it can be found in the code.
pub(crate) fn plain_panic(message: &str) -> String {
    let mut reader = Reader { rest: message };
    let mut text = String::new();
    while let Some(first) = reader.rest.chars().next() {
        let after_name = reader.rest.trim_start_matches(is_name_char);
        if first.is_ascii_uppercase() && opens_group(after_name) {
            text += &reader.read_named();
        } else {
            text += reader.take_token();
        }
    }
    text
}

fn is_name_char(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

fn opens_group(text: &str) -> bool {
    text.starts_with('(') || text.starts_with(" {")
}

/// Converts `NotLeader` or `range_end` to lowercase words.
fn words_of(name: &str) -> String {
    let mut words = String::new();
    let mut previous = ' ';
    for letter in name.chars() {
        if letter.is_uppercase() && previous.is_lowercase() {
            words.push(' ');
        }
        words.push(if letter == '_' { ' ' } else { letter.to_ascii_lowercase() });
        previous = letter;
    }
    words
}

/// A reader of `Debug` text. It accepts any input, because `Debug` may be written by hand.
struct Reader<'a> {
    rest: &'a str,
}

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        taken
    }

    /// Takes a name, a number, or one other character.
    fn take_token(&mut self) -> &'a str {
        let name_length = self.rest.find(|it| !is_name_char(it)).unwrap_or(self.rest.len());
        let char_length = self.rest.chars().next().map_or(0, char::len_utf8);
        self.take(name_length.max(char_length))
    }

    fn take_quoted(&mut self) -> &'a str {
        let mut is_escaped = true;
        for (at, letter) in self.rest.char_indices() {
            if letter == '"' && !is_escaped {
                return self.take(at + 1);
            }
            is_escaped = letter == '\\' && !is_escaped;
        }
        self.take(self.rest.len())
    }

    /// Reads a bracket and its items.
    fn read_group(&mut self) -> Vec<String> {
        self.rest = &self.rest.trim_start()[1..];
        self.read_items()
    }

    /// Reads items up to and including a closing bracket.
    fn read_items(&mut self) -> Vec<String> {
        let mut items = Vec::new();
        loop {
            let item = self.read_item();
            if !matches!(item.as_str(), "" | "..") {
                items.push(item);
            }
            if self.take_token() != "," {
                return items;
            }
        }
    }

    /// Reads a value, or a field with its value.
    fn read_item(&mut self) -> String {
        self.rest = self.rest.trim_start();
        let mut text = String::new();
        while let Some(first) = self.rest.chars().next() {
            match first {
                ',' | ')' | ']' | '}' => break,
                '"' => text += self.take_quoted(),
                'b' if self.rest.starts_with("b\"") => self.rest = &self.rest[1..],
                '(' | '[' | '{' => match &self.read_group()[..] {
                    [] => text += "none",
                    items => text += &format!("({})", items.join(", ")),
                },
                ':' if self.rest.starts_with(": ") => {
                    self.take(1);
                    return labelled(&text, self.read_item());
                }
                _ if first.is_ascii_alphabetic() => text += &self.read_named(),
                _ => text += self.take_token(),
            }
        }
        text.trim_end().to_owned()
    }

    /// Reads a name, and the fields that follow it.
    fn read_named(&mut self) -> String {
        let name = self.take_token();
        let items = if opens_group(self.rest) { self.read_group() } else { Vec::new() };
        match (name, &items[..]) {
            ("true", []) => "yes".to_owned(),
            ("false", []) => "no".to_owned(),
            ("Some" | "Ok", [value]) => value.clone(),
            ("Err", [error]) => format!("error {error}"),
            ("Instant", [nanos]) => match nanos.parse().map(Instant) {
                Ok(time) if time != Instant::NEVER => time.to_string(),
                _ => "never".to_owned(),
            },
            ("MemberId", [id]) if id.parse() == Ok(u64::MAX) => "unknown server".to_owned(),
            ("MemberId", [id]) => format!("server {id}"),
            ("Position", [term, index]) => format!("{} of {term}", index.replace("index", "entry")),
            (_, []) => words_of(name),
            (_, [value]) => labelled(&words_of(name), value.clone()),
            _ => format!("{} ({})", words_of(name), items.join(", ")),
        }
    }
}

/// Puts a label before a value, without doubling a word as in `term term 3`.
fn labelled(label: &str, value: String) -> String {
    let last_word = label.rsplit(' ').next().unwrap_or_default();
    match value.split_once(' ') {
        Some((first_word, rest)) if first_word == last_word => format!("{label} {rest}"),
        _ => format!("{label} {value}"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use kvraft_base::{Prng, Term};
    use kvraft_raft::Body;

    use super::*;

    #[test]
    fn values_become_words() {
        let last = Position::new(Term(2), Index(3));
        let request = Body::VoteRequest { last, transfer: false };
        assert_eq!(plain(&request), "vote request (last entry 3 of term 2, transfer no)");
        assert_eq!(plain(&[Some(MemberId(1)), None]), "(server 1, none)");
        assert_eq!(plain(&Duration::from_nanos(1_500)), "1.5µs");
    }

    #[test]
    fn internal_numbers_become_words() {
        assert_eq!(plain(&[Instant(1_500_000_000), Instant::NEVER]), "(1.500000s, never)");
        let text = "limit 18446744073709551615, id 5701025096947284453, 0000000000000002.seg 42";
        assert_eq!(shorten_numbers(text), "limit unlimited, id 5701…, 0000000000000002.seg 42");
    }

    #[test]
    fn keys_and_values_stay_as_written() {
        let key = Bytes::from(r#"Some(My_Key) "}, \"#);
        assert_eq!(plain(&(key, true)), r#"("Some(My_Key) \"}, \\", yes)"#);
    }

    #[test]
    fn panic_keeps_its_own_words() {
        let message = "`is_ok()` failed: Raft, really\n left: Some(Term(1))";
        assert_eq!(plain_panic(message), "`is_ok()` failed: Raft, really\n left: term 1");
    }

    #[test]
    fn malformed_text_is_read_to_its_end() {
        let parts = ["A", "b", "(", ")", " {", "}", "[", "\"", "\\", ": ", ",", "é", "…"];
        let mut prng = Prng::new(1);
        for _ in 0..5_000 {
            let text: String = (0..10).map(|_| prng.one_of(&parts)).collect();
            assert!(plain_panic(&format!("A({text} 77")).contains("77"), "{text}");
        }
    }
}
