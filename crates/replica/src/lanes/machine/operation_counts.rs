//! Counters of the operations that a server has executed.

use kvraft_kv::{Answer, Response, ResponseOp, TxnResponse};

/// Operation counts since the server started, including operations inside transactions. They are
/// not part of the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationCounts {
    /// Ranges that were read.
    pub ranges: u64,
    /// Keys that were written.
    pub puts: u64,
    /// Ranges that were deleted.
    pub deletes: u64,
    /// Transactions, excluding nested ones.
    pub txns: u64,
    /// Leases granted.
    pub lease_grants: u64,
    /// Leases that clients revoked.
    pub lease_revokes: u64,
}

impl OperationCounts {
    pub(crate) fn add_response(&mut self, response: &Response) {
        match response {
            Response::Put(_) => self.puts += 1,
            Response::DeleteRange(_) => self.deletes += 1,
            Response::Txn(txn) => self.add_txn(txn),
            Response::LeaseGranted { .. } => self.lease_grants += 1,
            Response::LeaseRevoked { .. } => self.lease_revokes += 1,
            _ => {}
        }
    }

    pub(crate) fn add_answer(&mut self, answer: &Answer) {
        match answer {
            Answer::Range(_) => self.ranges += 1,
            Answer::Txn(txn) => self.add_txn(txn),
            _ => {}
        }
    }

    fn add_txn(&mut self, txn: &TxnResponse) {
        self.txns += 1;
        self.add_operations(txn);
    }

    fn add_operations(&mut self, txn: &TxnResponse) {
        for response in &txn.responses {
            match response {
                ResponseOp::Range(_) => self.ranges += 1,
                ResponseOp::Put(_) => self.puts += 1,
                ResponseOp::DeleteRange(_) => self.deletes += 1,
                ResponseOp::Txn(within) => self.add_operations(within),
            }
        }
    }
}
