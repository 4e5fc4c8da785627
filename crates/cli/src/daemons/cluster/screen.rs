//! Output of a local cluster: its own messages, and server logs in one colour per server.
//!
//! With JSON logs, standard output carries only the logs, so that it can be piped. Printing never
//! blocks the cluster.

use kvraft_server::{FOUNDING_WARNING, stderr, stdout};

use crate::common::colours;

/// The output destination and style.
#[derive(Clone, Copy, Debug)]
pub(super) struct Screen {
    json: bool,
    coloured: bool,
}

impl Screen {
    pub(super) fn new(json: bool) -> Self {
        Self { json, coloured: !json && colours::is_enabled() }
    }

    pub(super) fn is_coloured(self) -> bool {
        self.coloured
    }

    /// Prints a message of this process.
    pub(super) fn print(self, text: &str) {
        if self.json {
            stderr().line(text);
        } else {
            stdout().line(text);
        }
    }

    /// Returns the function that prints the coordinator's messages.
    pub(super) fn coordinator_printer(self) -> fn(&str) {
        match self.json {
            true => |text| stderr().line(&format!("coord    | {text}")),
            false => |text| stdout().line(&format!("coord    | {}", colours::highlight(text))),
        }
    }

    /// Prints a server's log line.
    pub(super) fn relay(self, number: u64, line: &str) {
        // A local cluster creates its directories itself, so no volume can be missing.
        if line.contains(FOUNDING_WARNING) {
            return;
        }
        let text = if self.json {
            // Insert the server's name as the first field of the object.
            let named = line
                .strip_prefix('{')
                .map(|rest| format!("{{\"server\":\"server-{number}\",{rest}"));
            named.unwrap_or_else(|| line.to_owned())
        } else if self.coloured {
            format!("{} {line}", colours::paint(number, &format!("server-{number} |")))
        } else {
            format!("server-{number} | {line}")
        };
        stdout().line(&text);
    }
}
