//! Imitates a Kubernetes Service. It sends each new connection to a ready member, leaves open
//! connections alone, and refuses connections while no member is ready.

use std::{convert::Infallible, time::Duration};

use anyhow::Result;
use futures::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{sleep, timeout},
};

/// An address of the clients' host, which the members reach too. It is free, because each trial has
/// a network namespace of its own.
pub(super) const ADDRESS: &str = "10.77.0.254:2379";

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn is_ready(member: &str) -> bool {
    let probe = async {
        let mut stream = TcpStream::connect(member).await?;
        stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: member\r\n\r\n").await?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).await?;
        anyhow::Ok(&status == b"HTTP/1.1 200")
    };
    matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(true)))
}

/// Prefers the earliest ready one of `members`, so that chance plays no part.
pub(super) async fn serve(members: Vec<String>) -> Result<Infallible> {
    let (sender, receiver) = watch::channel(None);
    let probe = async {
        loop {
            let results = join_all(members.iter().map(|member| is_ready(member))).await;
            let first = results.iter().position(|is_ready| *is_ready);
            sender.send_replace(first.map(|index| members[index].clone()));
            sleep(PROBE_INTERVAL).await;
        }
    };
    tokio::select! {
        never = probe => never,
        failure = listen(receiver) => failure,
    }
}

async fn listen(mut chosen: watch::Receiver<Option<String>>) -> Result<Infallible> {
    loop {
        chosen.wait_for(Option::is_some).await?;
        let listener = TcpListener::bind(ADDRESS).await?;
        loop {
            let Some(member) = chosen.borrow_and_update().clone() else { break };
            tokio::select! {
                accepted = listener.accept() => drop(tokio::spawn(forward(accepted?.0, member))),
                changed = chosen.changed() => changed?,
            }
        }
    }
}

async fn forward(mut client: TcpStream, member: String) -> Result<()> {
    let mut server = TcpStream::connect(member).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    copy_bidirectional(&mut client, &mut server).await?;
    Ok(())
}
