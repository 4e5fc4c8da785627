//! The text form of clients: one line for a client's settings, and one for each of its operations.
//!
//! ```text
//! client 1 home 2 pinned session 2.000s
//! client 1 after 0.001s put k0 c1v1
//! client 1 after 0.013s get k0..k9
//! client 1 reserve 0.001s swap k0 c1v2
//! ```

use std::{fmt, time::Duration};

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_history::Action;

use super::{
    ClientPlan, Intent, PlannedOperation,
    clients::{CLIENT_MAX, PAUSE_MIN},
    text::Words,
};
use crate::time::seconds;

pub(super) enum ClientLine {
    /// The client's settings.
    Settings(ClientPlan),
    /// The client's number and one operation.
    Operation(u64, PlannedOperation),
}

/// The maximum size of a key or a value.
pub(crate) const WORD_SIZE_BYTES_MAX: usize = 1024;

/// Writes a client's settings on one line, omitting defaults, followed by its operations.
pub(super) fn write_client(f: &mut impl fmt::Write, client: &ClientPlan) -> fmt::Result {
    let plain = ClientPlan::plain(client.id);
    write!(f, "client {} home {}", client.id, client.home)?;
    if client.is_pinned {
        f.write_str(" pinned")?;
    }
    if let Some(session) = client.session {
        write!(f, " session {}", seconds(session))?;
    }
    let times = [
        ("pause", client.pause_max, plain.pause_max),
        ("attempt", client.attempt_timeout, plain.attempt_timeout),
        ("operation", client.operation_timeout, plain.operation_timeout),
    ];
    for (word, time, _) in times.into_iter().filter(|(_, time, plain)| time != plain) {
        write!(f, " {word} {}", seconds(time))?;
    }
    f.write_char('\n')?;
    for PlannedOperation { after, is_reserve, intent } in &client.operations {
        let when = if *is_reserve { "reserve" } else { "after" };
        writeln!(f, "client {} {when} {} {intent}", client.id, seconds(*after))?;
    }
    Ok(())
}

impl fmt::Display for Intent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(action) => write_action(f, action),
            Self::Stale(action) => {
                f.write_str("stale-")?;
                write_action(f, action)
            }
            Self::Swap { key, value } => write!(f, "swap {} {}", word(key), word(value)),
            Self::Past { key, end, back } => write!(f, "past-get {} {back}", span(key, end)),
            Self::Compact { back } => write!(f, "compact {back}"),
            Self::Together(actions) => {
                for (number, action) in actions.iter().enumerate() {
                    f.write_str(if number == 0 { "together " } else { " + " })?;
                    write_action(f, action)?;
                }
                Ok(())
            }
        }
    }
}

fn write_action(f: &mut fmt::Formatter<'_>, action: &Action) -> fmt::Result {
    match action {
        Action::Put { key, value } => write!(f, "put {} {}", word(key), word(value)),
        Action::Range { key, end } => write!(f, "get {}", span(key, end)),
        Action::Delete { key, end } => write!(f, "delete {}", span(key, end)),
    }
}

fn span(key: &Bytes, end: &Option<Bytes>) -> String {
    end.as_ref().map_or_else(|| word(key), |end| format!("{}..{}", word(key), word(end)))
}

fn word(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Words<'_> {
    /// Parses the rest of a line after the word `client`.
    pub(super) fn client(&mut self) -> Result<ClientLine, String> {
        let id = self.positive("client")?;
        if id > CLIENT_MAX {
            return Err(format!("a client number must be at most {CLIENT_MAX}: {id}"));
        }
        match self.next("home, after or reserve")? {
            "home" => self.client_settings(id).map(ClientLine::Settings),
            "after" => self.operation(false).map(|operation| ClientLine::Operation(id, operation)),
            "reserve" => self.operation(true).map(|operation| ClientLine::Operation(id, operation)),
            word => Err(format!("not home, after or reserve: {word}")),
        }
    }

    fn client_settings(&mut self, id: u64) -> Result<ClientPlan, String> {
        let mut client = ClientPlan { home: self.server()?, ..ClientPlan::plain(id) };
        if client.home == MemberId::ZERO {
            return Err("a server number must be at least 1".to_owned());
        }
        let mut seen = Vec::new();
        let one_ms = Duration::from_millis(1);
        while let Some(word) = self.0.next() {
            if seen.contains(&word) {
                return Err(format!("{word} is given twice"));
            }
            seen.push(word);
            match word {
                "pinned" => client.is_pinned = true,
                "session" => client.session = Some(self.at_least(one_ms)?),
                "pause" => client.pause_max = self.at_least(PAUSE_MIN)?,
                "attempt" => client.attempt_timeout = self.at_least(one_ms)?,
                "operation" => client.operation_timeout = self.at_least(one_ms)?,
                word => return Err(format!("unknown client setting: {word}")),
            }
        }
        Ok(client)
    }

    fn at_least(&mut self, least: Duration) -> Result<Duration, String> {
        match self.duration()? {
            time if least <= time => Ok(time),
            time => Err(format!("less than {}: {}", seconds(least), seconds(time))),
        }
    }

    fn operation(&mut self, is_reserve: bool) -> Result<PlannedOperation, String> {
        let after = self.duration()?;
        let intent = match self.next("operation")? {
            "together" => Intent::Together(self.together()?),
            "swap" => Intent::Swap { key: self.key()?, value: self.word("value")? },
            "stale-get" => Intent::Stale(self.action("get")?),
            "past-get" => {
                let (key, end) = self.range()?;
                Intent::Past { key, end, back: self.number("revisions back")? }
            }
            "compact" => Intent::Compact { back: self.number("revisions back")? },
            verb => Intent::One(self.action(verb)?),
        };
        Ok(PlannedOperation { after, is_reserve, intent })
    }

    fn together(&mut self) -> Result<Vec<Action>, String> {
        let mut actions: Vec<Action> = Vec::new();
        loop {
            let verb = self.next("put or get")?;
            let action = self.action(verb)?;
            match &action {
                Action::Delete { .. } => {
                    return Err("`together` allows only `put` and `get`, not a delete".to_owned());
                }
                Action::Put { key, .. } if puts(&actions, key) => {
                    return Err(format!("a key is put twice in one transaction: {}", word(key)));
                }
                Action::Put { .. } | Action::Range { .. } => actions.push(action),
            }
            match self.0.next() {
                None => return Ok(actions),
                Some("+") => {}
                Some(word) => {
                    return Err(format!(
                        "expected `+` between the actions of `together`, found: {word}"
                    ));
                }
            }
        }
    }

    fn action(&mut self, verb: &str) -> Result<Action, String> {
        Ok(match verb {
            "put" => Action::Put { key: self.key()?, value: self.word("value")? },
            "get" => self.range().map(|(key, end)| Action::Range { key, end })?,
            "delete" => self.range().map(|(key, end)| Action::Delete { key, end })?,
            word => return Err(format!("no such operation: {word}")),
        })
    }

    fn key(&mut self) -> Result<Bytes, String> {
        let key = self.word("key")?;
        if key.windows(2).any(|pair| pair == b"..") {
            return Err(format!("a key cannot contain `..`: {}", word(&key)));
        }
        Ok(key)
    }

    fn word(&mut self, what: &str) -> Result<Bytes, String> {
        let word = self.next(what)?;
        if word.len() > WORD_SIZE_BYTES_MAX {
            return Err(format!("the {what} is longer than {WORD_SIZE_BYTES_MAX} bytes"));
        }
        Ok(Bytes::copy_from_slice(word.as_bytes()))
    }

    fn range(&mut self) -> Result<(Bytes, Option<Bytes>), String> {
        let word = self.next("key or range")?;
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        match word.split_once("..") {
            _ if word.len() > WORD_SIZE_BYTES_MAX => Err(format!("not a key: {word}")),
            None => Ok((bytes(word), None)),
            Some((key, end)) if !key.is_empty() && key < end && !end.contains("..") => {
                Ok((bytes(key), Some(bytes(end))))
            }
            Some(_) => Err(format!("not a range such as k0..k9: {word}")),
        }
    }
}

/// Whether any action puts this key.
pub(super) fn puts(actions: &[Action], wanted: &Bytes) -> bool {
    actions.iter().any(|action| matches!(action, Action::Put { key, .. } if key == wanted))
}
