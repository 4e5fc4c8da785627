//! `kvraft noop-server`: responds to every request immediately, without doing any work.

use std::{net::SocketAddr, process::ExitCode};

use anyhow::{Context as _, Result};
use tokio::net::TcpListener;

use crate::common::{cancel::cancel_on, signals::interrupted};

/// Respond to every request without doing any work, to measure this machine's upper bound
#[derive(clap::Args, Debug)]
pub(crate) struct NoopServerArgs {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:2379")]
    listen: SocketAddr,
}

pub(crate) async fn run(args: NoopServerArgs) -> Result<ExitCode> {
    let listener = TcpListener::bind(args.listen)
        .await
        .with_context(|| format!("cannot listen on {}", args.listen))?;
    println!("no-op server listening on {}", listener.local_addr()?);
    let stop = cancel_on(interrupted());
    let served = kvraft_loadgen::serve_noop(listener, kvraft_server::CLIENT_STREAMS_MAX, &stop);
    served.await.context("serving failed")?;
    Ok(ExitCode::SUCCESS)
}
