//! A write that depends on earlier values. A salvage that has lost one of them replays the wrong
//! branch, and must then name the key for the operator.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::Disk as _;
use kvraft_kv::{
    Compare, CompareResult, CompareTarget, PutRequest, Request, RequestOp, TxnRequest,
};
use kvraft_simdisk::SimDisk;

use crate::{checks::trials::Tried, wording::plain};

const KEY: &str = "conditional-write";
const WRONG_VALUE: &str = "<wrong branch>";

/// A transaction that writes only if one of these keys is missing.
pub(super) fn request(acknowledged: &BTreeMap<Bytes, Bytes>) -> Request {
    let exists = |key: &Bytes| Compare {
        result: CompareResult::Greater,
        target: CompareTarget::Version(0),
        key: key.clone(),
        range_end: Bytes::new(),
    };
    let put = PutRequest { key: KEY.into(), value: WRONG_VALUE.into(), ..PutRequest::default() };
    Request::Txn(TxnRequest {
        compare: acknowledged.keys().map(exists).collect(),
        success: Vec::new(),
        failure: vec![RequestOp::Put(put)],
    })
}

pub(super) fn check_salvage(disk: &SimDisk) -> Tried {
    let target = SimDisk::default();
    let file = target.create("backup")?;
    let Ok(report) = kvraft_backup::salvage(disk, ("http", "http"), &*file, &mut |_| true) else {
        return Ok(());
    };
    let is_wrong = String::from_utf8_lossy(&target.contents("backup")).contains(WRONG_VALUE);
    if is_wrong && !report.problems.iter().any(|problem| problem.contains(KEY)) {
        return Err(format!(
            "a salvage writes {KEY} wrongly, but reports only {}",
            plain(&report.problems)
        )
        .into());
    }
    Ok(())
}
