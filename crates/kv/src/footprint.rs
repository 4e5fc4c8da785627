//! Classifies commands by their effect on the state's size. While a disk is nearly full, the node
//! rejects commands that grow the state and admits those that free space.

use bytes::Bytes;

use crate::{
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
    /// The command does neither, and takes negligible space.
    Stays,
}

impl Footprint {
    /// Classifies the payload of a log entry. An undecodable payload has no effect.
    #[must_use]
    pub fn of(payload: &Bytes) -> Self {
        let command = Command::decode(payload.clone());
        command.map_or(Self::Stays, |command| Self::of_request(&command.request))
    }

    pub(crate) fn of_request(request: &Request) -> Self {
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
            | Request::RaiseVersion { .. } => Self::Stays,
        }
    }

    /// Considers both branches, because the branch taken is known only when the transaction is
    /// applied.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CompactRequest, DeleteRangeRequest, Origin, PutRequest, RangeRequest};

    fn of(request: Request) -> Footprint {
        Footprint::of(&Command::new(Origin::default(), 1, request).encode())
    }

    fn txn(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest { compare: Vec::new(), success, failure }
    }

    /// A transaction is classified by the worst case of either branch, at any depth.
    #[test]
    fn command_that_may_put_grows_the_state() {
        let put = || RequestOp::Put(PutRequest::default());
        let delete = || RequestOp::DeleteRange(DeleteRangeRequest::default());
        let range = || RequestOp::Range(RangeRequest::default());
        assert_eq!(of(Request::Put(PutRequest::default())), Footprint::Grows);
        assert_eq!(of(Request::DeleteRange(DeleteRangeRequest::default())), Footprint::Shrinks);
        assert_eq!(of(Request::Compact(CompactRequest::default())), Footprint::Shrinks);
        assert_eq!(of(Request::OpenSession { ttl_ms: 0 }), Footprint::Stays);
        let tend = |ended| Request::TendLeases { left: Vec::new(), ended };
        assert_eq!(of(tend(Vec::new())), Footprint::Stays);
        assert_eq!(of(tend(vec![1])), Footprint::Shrinks);
        assert_eq!(of(Request::Txn(txn(vec![delete()], vec![range()]))), Footprint::Shrinks);
        assert_eq!(of(Request::Txn(txn(vec![delete()], vec![put()]))), Footprint::Grows);
        let inner = RequestOp::Txn(txn(vec![range(), put()], Vec::new()));
        assert_eq!(of(Request::Txn(txn(vec![delete(), inner], Vec::new()))), Footprint::Grows);
        assert_eq!(Footprint::of(&Bytes::from_static(b"no command")), Footprint::Stays);
    }
}
