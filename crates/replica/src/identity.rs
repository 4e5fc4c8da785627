//! Decides whether a process belongs to this cluster, and may act as the member that it claims.

mod arbiter;
mod peer;

pub use self::{
    arbiter::{Arbiter, Claim, ClaimError, Occupant},
    peer::{Contact, Mismatch, PeerIdentity, Verdict},
};
