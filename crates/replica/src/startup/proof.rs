//! The proofs that the operations on a member's old data require.
//!
//! Invariant: only the decisions in [`super`] construct them.

use kvraft_base::MemberId;

/// Allows moving a member's files aside. Either the member's removal is committed and the files
/// belong to that cluster, or they hold no committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetAsideProof(pub(super) ());

/// Allows deleting one folder of old data. The data belongs to a cluster whose leader has just
/// been seen with the whole applied state.
#[derive(Debug, PartialEq, Eq)]
pub struct DeleteProof(pub(super) ());

/// A request that may replace this server's old member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Target {
    /// The peer to ask, as an index into [`Responses::running`](super::Responses::running).
    pub peer: usize,
    /// The member to replace.
    pub member: MemberId,
}

impl Target {
    /// Completes the request after the peer has responded that the replacement is committed.
    #[must_use]
    pub fn on_committed(self) -> SetAsideProof {
        SetAsideProof(())
    }
}
