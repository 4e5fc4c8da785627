//! Takes a lock, and writes a key only if the lock is still held.
//!
//! `cargo run -p kvraft-client --example fenced_lock [ENDPOINTS]`

use std::{error::Error, time::Duration};

use kvraft_client::{
    Client,
    proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request},
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;
    let lease = client.lease(Duration::from_secs(10)).await?;
    let lock = lease.lock("locks/report").await?;
    // The lease can expire while this process is paused, so the server must check the lock.
    let put = PutRequest { key: "report".into(), value: "done".into(), ..PutRequest::default() };
    let request = TxnRequest {
        compare: vec![lock.held()],
        success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
        ..TxnRequest::default()
    };
    let is_written = client.txn(request).await?.succeeded;
    println!("{}", if is_written { "wrote the report" } else { "lost the lock" });
    // Revoking the lease releases the lock.
    Ok(lease.close().await?)
}
