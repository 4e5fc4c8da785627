//! Classifies commands by their effect on the state's size. While a disk is nearly full, the node
//! rejects commands that grow the state and admits those that free space.

use bytes::Bytes;

use crate::api::{
    command::Command,
    request::{Request, RequestOp, TxnRequest},
};

/// A command's effect on the size of the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Footprint {
    /// The command may write a value or grant a lease.
    Grows,
    /// The command deletes or compacts, and writes no value.
    Shrinks,
    /// The command neither writes a value nor frees space, and itself takes negligible space.
    Stays,
}

impl Footprint {
    /// Classifies the payload of a log entry. An undecodable payload has no effect.
    #[must_use]
    pub fn of(payload: &Bytes) -> Self {
        let command = Command::decode(payload.clone());
        command.map_or(Self::Stays, |command| Self::of_request(&command.request))
    }

    /// Classifies a request.
    #[must_use]
    pub fn of_request(request: &Request) -> Self {
        match request {
            Request::Put(_) | Request::GrantLease { .. } => Self::Grows,
            // The command only records the remaining time of leases.
            Request::TendLeases { ended, .. } if ended.is_empty() => Self::Stays,
            Request::DeleteRange(_)
            | Request::Compact(_)
            | Request::RevokeLease { .. }
            | Request::TendLeases { .. } => Self::Shrinks,
            Request::Txn(txn) => Self::of_txn(txn),
            Request::OpenSession { .. }
            | Request::CloseSession { .. }
            | Request::Auth(_)
            | Request::SetLimits(_)
            | Request::SetAlarm { .. }
            | Request::SetQuota { .. }
            | Request::RaiseVersion { .. } => Self::Stays,
        }
    }

    /// Classifies a transaction by both of its branches, because the branch taken is known only
    /// when the transaction is applied.
    fn of_txn(txn: &TxnRequest) -> Self {
        let ops = txn.success.iter().chain(&txn.failure).map(|op| match op {
            RequestOp::Put(_) => Self::Grows,
            RequestOp::DeleteRange(_) => Self::Shrinks,
            RequestOp::Txn(inner) => Self::of_txn(inner),
            RequestOp::Range(_) => Self::Stays,
        });
        ops.fold(Self::Stays, |all, one| match (all, one) {
            (Self::Grows, _) | (_, Self::Grows) => Self::Grows,
            (Self::Shrinks, _) | (_, Self::Shrinks) => Self::Shrinks,
            (Self::Stays, Self::Stays) => Self::Stays,
        })
    }
}
