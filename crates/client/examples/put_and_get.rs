//! The program of `docs/getting-started/coordinator.md`: puts and gets through the coordinator of
//! the folder `samples`, with tracing.

use std::{error::Error, time::Duration};

use kvraft_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    put_and_get("127.0.0.1:23009", "127.0.0.1:23000").await
}

pub(crate) async fn put_and_get(coordinator: &str, tracing: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::builder()
        .coordinator(coordinator)
        .wait_for_coordinator()
        .trace_to(tracing, "example")
        .request_timeout(Duration::from_secs(60))
        .connect()
        .await?;
    for number in 0..10 {
        let key = format!("k{number}");
        client.put(key.clone(), format!("val{number}")).await?;
        let found = client.get(key.clone()).await?.ok_or("the key is missing")?;
        println!("{key} = {}", str::from_utf8(&found.value)?);
        // Leaves you time to stop the leader.
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(client.close().await?)
}
