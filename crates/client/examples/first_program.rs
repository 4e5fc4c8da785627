//! The Rust program of `docs/getting-started/first-program.md`.

use std::{error::Error, time::Duration};

use futures::TryStreamExt as _;
use kvraft_client::{Client, Condition, Operation};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::var("KVRAFT_ENDPOINTS").map_err(|_| "set KVRAFT_ENDPOINTS")?;
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;

    // 1. Put
    let put = client.put("color", "blue").await?;
    let revision = put.header.ok_or("the response has no header")?.revision;

    // 2. Compare-and-swap
    for color in ["green", "red"] {
        let swap = client
            .transaction()
            .when(Condition::value("color").equals("blue"))
            .then(Operation::put("color", color))
            .commit()
            .await?;
        println!("blue to {color}: {}", swap.succeeded());
    }

    // 3. Lease
    let lease = client.lease_grant(Duration::from_secs(5)).await?;
    let put = Operation::put_with_lease("color", "yellow", lease.id);
    client.transaction().then(put).commit().await?;

    // 4. Watch
    let mut watch = client.watch("color").start_revision(revision).open().await?;
    while let Some(response) = watch.try_next().await? {
        for pair in response.events.into_iter().filter_map(|event| event.kv) {
            // A deletion resets the key's version.
            if pair.version == 0 {
                println!("deleted");
                return Ok(());
            }
            println!("put {}", str::from_utf8(&pair.value)?);
        }
    }
    Ok(())
}
