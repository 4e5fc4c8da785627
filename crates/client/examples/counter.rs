//! Increments a counter with compare-and-swap. Concurrent runs never lose an increment.
//!
//! `cargo run -p kvraft-client --example counter [ENDPOINTS]`

use std::error::Error;

use kvraft_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    // In a session, a transaction that is retried after a leader failure takes effect once.
    let client = Client::builder().endpoints(endpoints.split(',')).exactly_once().build()?;
    let count: u64 = client.update("counter").apply(|old| old.unwrap_or(0) + 1).await?;
    println!("counter is {count}");
    Ok(client.close().await?)
}
