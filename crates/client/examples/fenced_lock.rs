//! Takes a lock, and writes a key only if the lock is still held.
//!
//! `cargo run -p kvraft-client --example fenced_lock [ENDPOINTS]`

use std::{error::Error, time::Duration};

use kvraft_client::{Client, Operation};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;
    let lease = client.lease(Duration::from_secs(10)).await?;
    let lock = lease.lock("locks/report").await?;
    // The lease can expire while this process is paused, so the server must check the lock.
    let write = client.transaction().when(lock.held()).then(Operation::put("report", "done"));
    let is_written = write.commit().await?.succeeded();
    println!("{}", if is_written { "wrote the report" } else { "lost the lock" });
    // Revoking the lease releases the lock.
    Ok(lease.close().await?)
}
