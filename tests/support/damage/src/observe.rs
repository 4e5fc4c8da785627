//! Waits until each started server serves, exits, or refuses with a cause.
//!
//! A slow server never fails a case before the timeout: an earlier result needs a response or an
//! exit. On a loaded machine, a server that names its damage may count as refusing although it
//! would have recovered later, which only checks less.

use std::{
    fmt,
    process::ExitStatus,
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use kvraft_launcher::Member;

use crate::{api, cluster::Cluster, history::Reading};

/// Polls take CPU time from the servers, so they become rarer while a start lasts.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The time that running servers get for a repair before a named cause counts as a refusal.
const REPAIR_TIME: Duration = Duration::from_secs(5);

/// Words for a shortage of space.
const SPACE_WORDS: [&str; 3] = ["space", "disk is full", "does not fit"];
/// Words for damage in the messages of a running server.
const DAMAGE_WORDS: [&str; 4] = ["damaged", "corrupt", "lost its state", "has no table"];

#[derive(Debug)]
pub(crate) enum State {
    /// The server answers reads, possibly except for those of damaged values.
    Answers(Reading),
    Exited {
        status: ExitStatus,
        message: String,
    },
    /// The server runs, and reads fail with this error.
    Unavailable(String),
}

impl State {
    pub(crate) fn is_serving(&self) -> bool {
        matches!(self, Self::Answers(reading) if reading.refused.is_empty())
    }

    pub(crate) fn has_exited(&self) -> bool {
        matches!(self, Self::Exited { .. })
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Answers(_) if self.is_serving() => write!(f, "serves"),
            Self::Answers(reading) => write!(f, "serves all keys except {:?}", reading.refused),
            Self::Exited { status, message } => write!(f, "ended with {status}: {message}"),
            Self::Unavailable(error) => write!(f, "runs, and reads fail: {error}"),
        }
    }
}

/// The result of one start of all members.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) states: Vec<State>,
    /// The output of `kvraft status`, if a running server did not serve.
    pub(crate) status: String,
    pub(crate) is_timed_out: bool,
}

impl Outcome {
    pub(crate) fn is_serving(&self) -> bool {
        self.states.iter().all(State::is_serving)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let states = (1..).zip(&self.states).map(|(number, state)| format!("m{number} {state}"));
        f.write_str(&states.collect::<Vec<_>>().join("; "))
    }
}

/// The causes for which running members may refuse to serve.
#[derive(Debug, Default)]
pub(crate) struct Tolerance {
    /// The members that may refuse.
    pub(crate) members: Vec<usize>,
    /// Whether damage may keep them from serving, because no member is intact.
    pub(crate) lacks_copy: bool,
    pub(crate) lacks_space: bool,
}

pub(crate) fn names_space(text: &str) -> bool {
    SPACE_WORDS.iter().any(|word| text.to_lowercase().contains(word))
}

/// A report of a finished repair does not explain a refusal.
fn names_damage(text: &str) -> bool {
    let mut lines = text.lines().filter(|line| !line.contains("and repaired"));
    lines.any(|line| DAMAGE_WORDS.iter().any(|word| line.contains(word)))
}

pub(crate) fn observe(cluster: &mut Cluster, tolerance: &Tolerance) -> Result<Outcome> {
    let start = Instant::now();
    let mut next_status = start + REPAIR_TIME;
    let mut outcome = Outcome::default();
    outcome.states.resize_with(cluster.servers.len(), || State::Unavailable(String::new()));
    loop {
        // A read may block until its timeout, so the members are polled at once.
        thread::scope(|scope| {
            for (member, state) in cluster.servers.iter_mut().zip(&mut outcome.states) {
                scope.spawn(|| poll(member, state));
            }
        });
        if outcome.states.iter().all(|state| state.is_serving() || state.has_exited()) {
            return Ok(outcome);
        }
        // A sole member has no peer from which a repair could arrive.
        let is_final = tolerance.lacks_copy && matches!(outcome.states[..], [State::Answers(_)]);
        let may_refuse = tolerance.lacks_copy || tolerance.lacks_space;
        let is_late = start.elapsed() > cluster.timeout;
        if is_final || is_late || (may_refuse && Instant::now() >= next_status) {
            outcome.status = cluster.run(&["status"])?.text;
            next_status = Instant::now() + start.elapsed() / 2;
            if may_refuse && is_refusal(&outcome, tolerance) {
                return Ok(outcome);
            }
        }
        if is_late {
            return Ok(Outcome { is_timed_out: true, ..outcome });
        }
        thread::sleep((start.elapsed() / 5).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

fn poll(member: &mut Member, state: &mut State) {
    if !state.is_serving() && !state.has_exited() {
        let reading = api::read_all(&member.client);
        *state = reading.map_or_else(|error| State::Unavailable(error.to_string()), State::Answers);
    }
    // A wrong response must be judged even if its server has exited since.
    if !state.is_serving() {
        note_exit(member, state);
    }
}

/// Updates `state` if the server has exited. Its message is its error, or its last log line.
pub(crate) fn note_exit(member: &mut Member, state: &mut State) {
    let Some(status) = member.reap() else { return };
    let log = member.log.read();
    let start = log.rfind("\nerror:").or_else(|| log.starts_with("error:").then_some(0));
    let message = start.map_or_else(|| log.lines().last().unwrap_or_default(), |at| &log[at..]);
    *state = State::Exited { status, message: message.trim().to_owned() };
}

/// Whether every running member serves, or has a tolerated cause that a client can see.
fn is_refusal(outcome: &Outcome, tolerance: &Tolerance) -> bool {
    let exited_count = outcome.states.iter().filter(|state| state.has_exited()).count();
    // The messages of the others name the cause.
    let lacks_quorum = exited_count > outcome.states.len() / 2;
    let has_peers = outcome.states.len() > 1;
    let names_cause = |text: &str| {
        let is_short_of_space = tolerance.lacks_space && names_space(text);
        if has_peers {
            return is_short_of_space || (tolerance.lacks_copy && names_damage(text));
        }
        // A full disk does not excuse a sole member that waits for a repair.
        is_short_of_space && !names_damage(text) && !text.contains("snapshot")
    };
    outcome.states.iter().enumerate().all(|(index, state)| match state {
        _ if state.is_serving() || state.has_exited() || lacks_quorum => true,
        _ if !tolerance.members.contains(&index) => false,
        State::Unavailable(error) => names_cause(error) || names_cause(&outcome.status),
        _ => tolerance.lacks_copy || tolerance.lacks_space,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refuses(member_count: usize, status: &str) -> bool {
        let states = (0..member_count).map(|_| State::Unavailable("no leader".into())).collect();
        let outcome = Outcome { states, status: status.to_owned(), is_timed_out: false };
        let tolerance = Tolerance { members: vec![0, 1, 2], lacks_copy: true, lacks_space: false };
        is_refusal(&outcome, &tolerance)
    }

    #[test]
    fn only_a_cluster_that_names_unrepaired_damage_may_run_without_serving() {
        assert!(refuses(3, "m1 has damaged data"));
        assert!(!refuses(1, "m1 has damaged data"));
        assert!(!refuses(3, "m1 has found and repaired damaged data"));
        assert!(!refuses(3, "m1's disk is full"));
    }
}
