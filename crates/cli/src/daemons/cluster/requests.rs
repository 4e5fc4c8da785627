//! Serves the requests of the `kvraft cluster` subcommands, and of clients with `--local`.

use std::{net::SocketAddr, sync::Arc};

use anyhow::Result;
use kvraft_chaos::LocalCluster;
use kvraft_net::control::ClusterStatus;
use rustix::process::{Signal, getpid, kill_process};

use super::screen::Screen;

#[derive(Clone)]
pub(super) struct Responder {
    pub(super) cluster: Arc<LocalCluster>,
    /// The address at which the coordinator serves clients.
    pub(super) coordinator: Option<SocketAddr>,
    pub(super) tracing_server: Option<String>,
    pub(super) screen: Screen,
}

impl Responder {
    pub(super) async fn respond(self, request: String) -> Result<ClusterStatus> {
        let mut fault = request.as_str();
        if request == kvraft_net::control::STOP_REQUEST {
            // The signal takes the same path as an operator's.
            kill_process(getpid(), Signal::TERM)?;
            // An empty fault only requests the status.
            fault = "";
        }
        let status = self.cluster.respond(fault).await?;
        if !status.message.is_empty() {
            self.screen.print(&format!("injected: {}", status.message));
        }
        let Self { coordinator, tracing_server, .. } = self;
        Ok(ClusterStatus { coordinator, tracing_server, ..status })
    }
}
