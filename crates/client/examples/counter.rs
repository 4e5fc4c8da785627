//! Increments a counter with compare-and-swap. Concurrent runs never lose an increment.
//!
//! `cargo run -p kvraft-client --example counter [ENDPOINTS]`

use std::error::Error;

use kvraft_client::{
    Client,
    proto::etcdserverpb::{
        Compare, PutRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
};

const KEY: &str = "counter";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    // In a session, a transaction that is retried after a leader failure takes effect once.
    let client = Client::builder().endpoints(endpoints.split(',')).exactly_once().build()?;
    loop {
        // A missing key has modification revision 0.
        let (count, revision) = match client.get(KEY).await? {
            Some(found) => (str::from_utf8(&found.value)?.parse::<u64>()? + 1, found.mod_revision),
            None => (1, 0),
        };
        let is_unchanged = Compare {
            key: KEY.into(),
            target: CompareTarget::Mod.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        };
        let value = count.to_string().into();
        let put = PutRequest { key: KEY.into(), value, ..PutRequest::default() };
        let request = TxnRequest {
            compare: vec![is_unchanged],
            success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
            ..TxnRequest::default()
        };
        if client.txn(request).await?.succeeded {
            println!("{KEY} is {count}");
            return Ok(client.close().await?);
        }
    }
}
