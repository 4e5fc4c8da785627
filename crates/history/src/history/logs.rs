//! Parses histories from client logs, which any program may write and whose lines may be in any
//! order.
//!
//! Validation is strict because the checkers ignore a response without a request, so a history with
//! wrong ids would pass as linearizable.

use std::{collections::BTreeSet, time::Duration};

use super::{Answer, History, HistoryError, HistoryEvent, OpName, Outcome, Seen};

impl History {
    /// Parses client logs for checking. Accepts the JSON lines of [`History::from_jsonl`] and sorts
    /// them by time.
    ///
    /// # Errors
    /// The first line that is not an event or is inconsistent with the others: a response without
    /// an earlier request, a duplicate request or response, or an impossible revision.
    pub fn from_logs(text: &str) -> Result<Self, HistoryError> {
        Self::from_logs_within(text, Duration::ZERO)
    }

    /// Parses logs of clients whose clocks differ by up to `clock_error`. Operations separated by
    /// less than that are treated as concurrent.
    ///
    /// # Errors
    /// See [`History::from_logs`].
    pub fn from_logs_within(text: &str, clock_error: Duration) -> Result<Self, HistoryError> {
        let (numbers, events): (Vec<usize>, _) = super::text::events(text)?.into_iter().unzip();
        let history = Self { events };
        // A history that records every operation's position comes from a single source, such as the
        // simulator, so events with equal timestamps are already in order. In other histories,
        // operations with equal timestamps may have overlapped.
        let is_exact = history.has_places() && history.unplaced().is_none();
        let mut lines: Vec<_> = numbers.into_iter().zip(history.events).collect();
        lines.sort_by_key(|(_, event)| {
            let is_request = matches!(event, HistoryEvent::Invoked { .. });
            let at = event.at() + if is_request { Duration::ZERO } else { clock_error };
            (at, !is_exact && !is_request)
        });
        let mut names = Names::default();
        for (line_number, event) in &lines {
            let fits = names.take(event);
            fits.map_err(|reason| HistoryError { line_number: *line_number, reason })?;
        }
        Ok(Self { events: lines.into_iter().map(|(_, event)| event).collect() })
    }
}

#[derive(Default)]
struct Names {
    invoked: BTreeSet<OpName>,
    completed: BTreeSet<OpName>,
}

impl Names {
    fn take(&mut self, event: &HistoryEvent) -> Result<(), String> {
        match event {
            HistoryEvent::Invoked { name, .. } if !self.invoked.insert(*name) => {
                Err(format!("{name} is invoked twice: each operation needs its own `op`"))
            }
            HistoryEvent::Completed { name, .. } if !self.invoked.contains(name) => Err(format!(
                "{name} has a response but no earlier request: a response needs the `client` and \
                 `op` of its request, and an `at` that is not earlier"
            )),
            HistoryEvent::Completed { name, .. } if !self.completed.insert(*name) => {
                Err(format!("{name} has two responses"))
            }
            HistoryEvent::Completed { outcome: Outcome::Ok(seen), .. } if !seen.has_revision() => {
                Err(format!(
                    "invalid revision {}: histories are checked against etcd's revisions, which \
                     begin at 1 with an empty store",
                    seen.revision
                ))
            }
            HistoryEvent::Invoked { .. }
            | HistoryEvent::Completed { .. }
            | HistoryEvent::Placed { .. } => Ok(()),
        }
    }
}

impl Seen {
    /// Whether the revision is valid. Only rejections may lack one.
    fn has_revision(&self) -> bool {
        self.revision > 0 || matches!(self.answers[..], [Answer::TooOld | Answer::TooNew])
    }
}
