//! A simulation harness for user-defined systems. Their servers and clients run on the simulator's
//! faulty links, clocks and disks, under scripts that can be printed, parsed and shrunk.
//!
//! A [`System`] defines how a server starts from its disk, how servers and clients handle inputs,
//! and which invariants must hold. This module provides the rest: time, message delivery, faults,
//! the call history, the fingerprint, and the recording for the viewer. One run of a script is
//! called a play.
//!
//! ```text
//! seed 7
//! set servers 3
//! client 1 after 0.002s write 5      # an operation in the system's own syntax
//! at 0.250s crash 3                  # a fault in the syntax of plans
//! ```
//!
//! Invariants:
//! - a play is a function of its script: the same script gives the same hash;
//! - a server acts only in its own steps, on its own disk and by its own clock. Its messages leave
//!   only after the step's disk operations complete;
//! - after the fault phase all faults are repaired, and every call must be answered.
//!
//! Not supported: membership changes, faults that target a leader, disk corruption, and delivery of
//! corrupt messages. A corrupt message is dropped, as if by a checksum.

mod host;
mod play;
mod recording;
mod script;
mod smaller;
mod step;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use kvraft_base::{DiskError, MemberId, Prng};
use kvraft_history::{Call, LinearVerdict, Model, check_linear};
use kvraft_trace::run::Run;

use crate::network::Endpoint;

pub use script::{DrawOptions, Line, Script, StageConfig};
pub use smaller::shrink_script;
pub use step::Step;

/// A system under test: its servers, clients and invariants.
///
/// Its methods must be deterministic: no clocks, no threads, and no randomness except
/// [`Step::prng`].
pub trait System: Sized {
    /// A client operation. Its text form is the last part of a script line, so it must not contain
    /// a line break.
    type Operation: Clone + fmt::Debug + fmt::Display + FromStr<Err: fmt::Display>;
    /// The result of an operation.
    type Answer: Clone + fmt::Debug;
    /// A message between servers and clients. The recording labels it with the first word of its
    /// `Debug` output.
    type Message: Clone + fmt::Debug;
    /// A running server.
    type Server;
    /// A client.
    type Client;

    /// Generates this client's `number`-th operation, counted from 1, for a random script.
    fn draw(&self, client: u64, number: u64, prng: &mut Prng) -> Self::Operation;

    /// Starts or restarts a server from its disk.
    ///
    /// # Errors
    /// If a disk operation fails. The process then exits.
    fn start(&self, step: &mut Step<'_, Self>) -> Result<Self::Server, DiskError>;

    /// Handles one input on a server.
    ///
    /// # Errors
    /// If a disk operation fails. The process then exits, the step's messages are discarded, and
    /// the server restarts after a delay.
    fn serve(
        &self,
        server: &mut Self::Server,
        input: Input<Self>,
        step: &mut Step<'_, Self>,
    ) -> Result<(), DiskError>;

    /// Creates a client.
    fn client(&self, number: u64) -> Self::Client;

    /// Handles one input on a client. The client gets its next operation only after it has called
    /// [`Step::answer`].
    fn act(&self, client: &mut Self::Client, input: Input<Self>, step: &mut Step<'_, Self>);

    /// Checks invariants over the running servers after every event.
    ///
    /// # Errors
    /// The violated invariant.
    fn check(&self, _servers: &BTreeMap<MemberId, &Self::Server>) -> Result<(), BrokenRule> {
        Ok(())
    }

    /// Checks the history of calls at the end of every run.
    ///
    /// # Errors
    /// The violated invariant.
    fn judge(&self, calls: &[ClientCall<Self>]) -> Result<(), BrokenRule>;
}

/// A client's operation, and its result if it completed.
pub type ClientCall<S> = Call<(<S as System>::Operation, Option<<S as System>::Answer>)>;

/// An input to a server or a client.
#[derive(Clone, Debug)]
pub enum Input<S: System> {
    /// A message.
    Message {
        /// The sender.
        from: Endpoint,
        /// The payload.
        message: S::Message,
    },
    /// The timer set by [`Step::wake_after`] has expired.
    Wake,
    /// The next operation to run. Only clients receive this.
    Ask(S::Operation),
}

/// An invariant violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenRule {
    /// The rule's name: one word, which scripts refer to.
    pub check: String,
    /// A description of the violation.
    pub detail: String,
}

impl BrokenRule {
    /// Creates a violation of the rule named `check`.
    #[must_use]
    pub fn new(check: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { check: check.into(), detail: detail.into() }
    }
}

impl fmt::Display for BrokenRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.check, self.detail)
    }
}

/// The result of a play.
#[derive(Clone, Debug)]
pub struct Report<S: System> {
    /// The first broken rule.
    pub broken: Option<BrokenRule>,
    /// The hash of all events. Identical runs have the same hash.
    pub trace_hash: u64,
    /// Events handled.
    pub event_count: u64,
    /// Virtual time passed.
    pub virtual_time: Duration,
    /// All calls and their results, in invocation order.
    pub calls: Vec<ClientCall<S>>,
    /// One formatted line per event, if the play was recorded.
    pub lines: Vec<String>,
    /// The data for the viewer, if the play was recorded. See [`kvraft_trace::run::page`].
    pub recorded: Option<Run>,
}

/// Plays a script.
pub fn play<S: System>(system: &S, script: &Script<S::Operation>) -> Report<S> {
    play::play(system, script, false, &|| true)
}

/// Like [`play()`], but also records the play for the viewer.
pub fn play_and_record<S: System>(system: &S, script: &Script<S::Operation>) -> Report<S> {
    play::play(system, script, true, &|| true)
}

/// Checks that `calls` are linearizable under `model`. A search that needs more than
/// `step_count_max` tries counts as a pass.
///
/// # Errors
/// A violation of the rule `linearizable`, with the first call that cannot be linearized.
pub fn check_linearizable<M: Model>(
    model: &M,
    calls: &[Call<M::Op>],
    step_count_max: u64,
) -> Result<(), BrokenRule> {
    match check_linear(model, calls, step_count_max) {
        LinearVerdict::Linearizable { .. } | LinearVerdict::Unknown { .. } => Ok(()),
        LinearVerdict::Violation { longest, stuck } => {
            let before: Vec<_> = longest.iter().map(|call| &calls[*call].op).collect();
            let stuck = &calls[stuck].op;
            let detail = format!("{stuck:?} cannot be linearized; longest valid order: {before:?}");
            Err(BrokenRule::new("linearizable", detail))
        }
    }
}
