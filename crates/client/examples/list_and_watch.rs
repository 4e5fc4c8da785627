//! Prints the keys below `user/`, and then every change to them, without a gap in between.
//!
//! `cargo run -p kvraft-client --example list_and_watch [ENDPOINTS]`

use std::error::Error;

use futures::TryStreamExt as _;
use kvraft_client::{Client, prefix_end, proto::etcdserverpb::RangeRequest};

const PREFIX: &str = "user/";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let client = Client::builder().endpoints(endpoints.split(',')).build()?;
    let range_end = prefix_end(PREFIX.as_bytes());
    let request = RangeRequest { key: PREFIX.into(), range_end, ..RangeRequest::default() };
    let list = client.range(request).await?;
    for pair in &list.kvs {
        println!("{:?} = {:?}", pair.key, pair.value);
    }
    // Starting right after the list's revision covers the changes made in the meantime.
    let revision = list.header.ok_or("the response has no header")?.revision;
    let mut watch = client.watch(PREFIX).prefix().start_revision(revision + 1).open().await?;
    while let Some(response) = watch.try_next().await? {
        for event in &response.events {
            if let Some(pair) = &event.kv {
                println!("{:?} {:?} = {:?}", event.r#type(), pair.key, pair.value);
            }
        }
    }
    Ok(())
}
