//! The proof that deleting or truncating a file destroys no last copy.
//!
//! Invariant: every operation that destroys a table or a record segment of an earlier process takes
//! a [`Replacement`], and only the three constructors here create one.

use kvraft_base::{Index, MemberId, Members, Position};

/// Proof that this server's log, or a peer, holds everything that the server has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replacement(());

impl Replacement {
    /// Proof by a log that has lost no entry and begins after `released`, together with a table
    /// that holds the entries up to `checkpointed`. See [`crate::Journal::replacement`].
    pub(crate) fn by_log(released: Index, checkpointed: Index) -> Option<Self> {
        (released <= checkpointed).then_some(Self(()))
    }

    /// Proof by a peer that is sending a snapshot at `position`, to a server whose table holds the
    /// entries up to `checkpointed`.
    #[must_use]
    pub fn by_snapshot(position: Position, checkpointed: Index) -> Option<Self> {
        (checkpointed < position.index).then_some(Self(()))
    }

    /// Proof by a quorum of voters, each of which has verified a table that is newer than this
    /// server's.
    #[must_use]
    pub fn by_quorum(members: &Members, has_verified: impl Fn(MemberId) -> bool) -> Option<Self> {
        members.is_quorum(has_verified).then_some(Self(()))
    }
}
