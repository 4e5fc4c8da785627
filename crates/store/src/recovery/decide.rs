//! The decision of a start, as one table. It reads and writes nothing.
//!
//! Invariants:
//! - a server that has lost data starts only if a peer can restore that data, or its own log does;
//! - a plan destroys data only with the [`Replacement`] that it holds.

use crate::directory::replacement::Replacement;

/// The state of the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Log {
    /// It has every entry since the first, so it replaces any table.
    Whole(Replacement),
    /// It has every entry that it has not released.
    Complete,
    /// Damage has destroyed entries, or may have. No vote can be repeated.
    Damaged,
    /// Its newest segment is missing, truncated or erased, so a vote may be lost too.
    EndLost,
}

/// The state of the table, relative to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The log continues it. With the proof, the two hold everything, so the record files that the
    /// table does not list are leftovers.
    Continued(Option<Replacement>),
    /// The log continues it, but it lists missing record segments, while others are not listed.
    /// It is probably an old copy.
    Mismatched,
    /// It is missing, corrupt or unreadable.
    Unusable,
    /// It ends before the log begins.
    Behind,
    /// It ends before the log begins, and the lost entries in between may be uncommitted.
    BehindLostEntries,
    /// It is a snapshot whose install was interrupted.
    Installed,
    /// It ends at an entry that damage has removed from the log.
    AheadOfDamage,
    /// It ends at an entry that the log lacks for no known reason.
    Ahead,
}

/// The source that makes up for lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fallback {
    /// Other members exist, or may exist.
    Peers,
    /// No other member can restore this server's data.
    Nothing,
    /// An operator runs an offline command that accepts a shorter log.
    Operator,
}

/// The outcome of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// Use the table and the log. With the proof, also delete leftover record files.
    Start(Option<Replacement>),
    /// Use the log, and leave the table unchanged until a snapshot replaces it.
    AwaitSnapshot,
    /// Reset the log to the table, as the interrupted install would have.
    CompleteInstall,
    /// Continue with an empty log after the table.
    RestartLog,
    /// Set the table aside, and create an empty one. With the proof, delete the table if there is
    /// no space for both.
    Rebuild(Option<Replacement>),
    /// Fail, and change nothing.
    Refuse(Refusal),
}

/// The loss that prevents a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Log,
    Table,
    Gap,
}

/// Chooses the plan. The first row that matches applies.
#[rustfmt::skip]
pub(super) fn decide(log: Log, state: State, fallback: Fallback) -> Plan {
    use self::{Fallback::*, Log::*, Plan::*, State::*};
    match (log, state, fallback) {
        // log          table                        fallback
        (Whole(proof),  Unusable,                    Peers | Nothing)    => Rebuild(Some(proof)),
        (Whole(proof),  Mismatched,                  Nothing)            => Rebuild(Some(proof)),

        (_,             Unusable | Mismatched,       Nothing)            => Refuse(Refusal::Table),
        (_,             Unusable,                    Operator)           => Refuse(Refusal::Table),
        (_,             Behind | BehindLostEntries,  Nothing)            => Refuse(Refusal::Gap),
        (Damaged,       _,                           Nothing)            => Refuse(Refusal::Log),
        (EndLost,       _,                           Peers | Nothing)    => Refuse(Refusal::Log),
        (_,             Ahead,                       Peers | Nothing)    => Refuse(Refusal::Log),

        (_,             Unusable,                    Peers)              => Rebuild(None),
        (_,             Behind,                      Peers | Operator)   => AwaitSnapshot,
        (_,             BehindLostEntries,           Peers | Operator)   => RestartLog,
        (_,             AheadOfDamage | Ahead,       _)                  => RestartLog,
        (_,             Mismatched,                  Peers | Operator)   => Start(None),

        (_,             Installed,                   _)                  => CompleteInstall,
        (_,             Continued(proof),            _)                  => Start(proof),
    }
}
