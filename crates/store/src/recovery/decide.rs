//! The decision of a start, as one table. It reads and writes nothing.
//!
//! "Starting" in `docs/internals/storage.md` describes the same decision in words.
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
    /// It has released its first entries, and has lost none of the others.
    Released,
    /// Damage has destroyed entries, or may have. The server still cannot vote twice in a term.
    Damaged,
    /// Its newest segment is missing, truncated or erased, so a vote may be lost too.
    EndLost,
}

/// The state of the table, relative to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TableState {
    /// It ends within the log. With the proof, the two hold all data, so the record segments that
    /// the table does not list are leftovers.
    Continued(Option<Replacement>),
    /// It ends within the log, but lists missing record segments and omits existing ones. It is
    /// probably an old copy.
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

/// The source that can restore lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fallback {
    /// Other members exist, or may exist.
    Peers,
    /// The server is alone: no other voter can restore its data.
    Nothing,
    /// An operator runs an offline command that accepts a shorter log.
    Operator,
}

/// The outcome of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// Use the table and the log. With the proof, also delete leftover record segments.
    Start(Option<Replacement>),
    /// Use the log, and leave the table unchanged until a snapshot replaces it.
    AwaitSnapshot,
    /// Reset the log to the table, as the interrupted install would have.
    CompleteInstall,
    /// Continue with an empty log after the table.
    RestartLog,
    /// Set the table aside, and create an empty one for the log or a snapshot to fill. With the
    /// proof, delete the old table if there is no space for both.
    Rebuild(Option<Replacement>),
    /// Fail, and change nothing.
    Refuse(Refusal),
}

/// The loss that prevents a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The log may have lost entries or a vote.
    Log,
    /// The table is unusable or outdated, and cannot be rebuilt.
    Table,
    /// The entries between the table and the log are missing.
    Gap,
}

/// Chooses the plan. The first row that matches applies.
///
/// The four groups of rows cover, in order: a table that the log rebuilds, a loss that prevents
/// the start, a loss that peers restore or the operator accepts, and a usable table.
#[rustfmt::skip]
pub(super) fn decide(log: Log, state: TableState, fallback: Fallback) -> Plan {
    use self::{Fallback::*, Log::*, Plan::*, TableState::*};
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
