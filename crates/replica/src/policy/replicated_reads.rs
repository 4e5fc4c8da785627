//! Selects the reads that `replicate-reads` appends to the log.
//!
//! Such a read is an ordinary transaction without writes, so every release can apply it. It has no
//! session, because repeating it is harmless.

use kvraft_kv::{RangeRequest, Request, RequestOp, TxnRequest};

/// Returns the log request for a linearizable read of one key's current value. Other reads stay out
/// of the log, because every server would execute them, and a range can be large.
#[must_use]
pub fn replicated_read(range: &RangeRequest) -> Option<Request> {
    let is_past = range.revision.0 > 0;
    if range.serializable || is_past || !range.range_end.is_empty() {
        return None;
    }
    let success = vec![RequestOp::Range(range.clone())];
    Some(Request::Txn(TxnRequest { compare: Vec::new(), success, failure: Vec::new() }))
}

#[cfg(test)]
mod tests {
    use kvraft_base::Revision;

    use super::*;

    #[test]
    fn only_a_linearizable_read_of_one_current_key_is_replicated() {
        let get = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        assert!(matches!(replicated_read(&get), Some(Request::Txn(txn)) if txn.is_readonly()));
        for other in [
            RangeRequest { serializable: true, ..get.clone() },
            RangeRequest { revision: Revision(2), ..get.clone() },
            RangeRequest { range_end: "l".into(), ..get },
        ] {
            assert_eq!(replicated_read(&other), None, "{other:?}");
        }
    }
}
