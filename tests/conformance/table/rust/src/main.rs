//! The client table's program for the crate `etcd-client`. `../README.md` has the protocol.

use std::time::Duration;
use std::{env, io};

use anyhow::{Context, Result, bail};
use etcd_client::{Client, ConnectOptions, ResponseHeader, WatchOptions};
use tokio::time::{sleep, timeout};

/// The pause between renewals, and the timeout of each.
const RENEWAL_TIME: Duration = Duration::from_secs(1);

#[tokio::main(worker_threads = 1)]
async fn main() -> Result<()> {
    let endpoints = env::args().nth(1).context("the endpoints are missing")?;
    let login = env::args().nth(2).map(|it| ConnectOptions::new().with_user("root", it));
    let client = Client::connect(Vec::from_iter(endpoints.split(',')), login).await?;
    for line in io::stdin().lines() {
        let line = line?;
        let client = client.clone();
        tokio::spawn(async move { execute(client, &line).await.expect(&line) });
    }
    Ok(())
}

async fn execute(mut client: Client, line: &str) -> Result<()> {
    match *Vec::from_iter(line.split(' ')) {
        ["get", key, seconds] => report(key, seconds.parse()?, client.get(key, None)).await,
        ["put", key, seconds] => report(key, seconds.parse()?, client.put(key, "", None)).await,
        ["watch", prefix, member] => watch(client, prefix, member.parse()?).await?,
        ["lease", ttl, member] => keep_alive(client, ttl.parse()?, member.parse()?).await?,
        _ => bail!("unknown command"),
    }
    Ok(())
}

async fn report<T>(
    key: &str,
    seconds: u64,
    request: impl Future<Output = Result<T, etcd_client::Error>>,
) {
    match timeout(Duration::from_secs(seconds), request).await {
        Ok(Ok(_)) => println!("ok {key}"),
        Ok(Err(error)) => println!("failed {key} {error}"),
        Err(error) => println!("failed {key} {error}"),
    }
}

async fn watch(mut client: Client, prefix: &str, member: u64) -> Result<()> {
    let mut stream = loop {
        let mut stream = client.watch(prefix, Some(WatchOptions::new().with_prefix())).await?;
        let created = stream.message().await?.context("the watch was not created")?;
        if created.header().map(ResponseHeader::member_id) == Some(member) {
            break stream;
        }
    };
    println!("watching {prefix}");
    let end = loop {
        let response = match stream.message().await {
            Ok(Some(response)) if !response.canceled() => response,
            end => break end,
        };
        if response.events().is_empty() {
            println!("empty {prefix}");
        }
        for pair in response.events().iter().filter_map(|event| event.kv()) {
            println!("event {prefix} {}", pair.mod_revision());
        }
    };
    println!("ended {prefix} {end:?}");
    Ok(())
}

/// The crate leaves renewals to the program. This one opens a new stream after each failure.
async fn keep_alive(mut client: Client, ttl: i64, member: u64) -> Result<()> {
    let id = client.lease_grant(ttl, None).await?.id();
    let (mut keeper, mut responses) = loop {
        let (mut keeper, mut responses) = client.lease_keep_alive(id).await?;
        keeper.keep_alive().await?;
        let first = responses.message().await?.context("the lease was not renewed")?;
        if first.header().map(ResponseHeader::member_id) == Some(member) {
            break (keeper, responses);
        }
    };
    loop {
        let renewal = async {
            keeper.keep_alive().await?;
            responses.message().await
        };
        match timeout(RENEWAL_TIME, renewal).await {
            Ok(Ok(Some(response))) if response.ttl() > 0 => println!("renewed"),
            Ok(Ok(Some(_))) => break,
            _ => match timeout(RENEWAL_TIME, client.lease_keep_alive(id)).await {
                Ok(Ok(stream)) => (keeper, responses) = stream,
                Ok(Err(etcd_client::Error::LeaseKeepAliveError(_))) => break,
                _ => {}
            },
        }
        sleep(RENEWAL_TIME).await;
    }
    println!("lost");
    Ok(())
}
