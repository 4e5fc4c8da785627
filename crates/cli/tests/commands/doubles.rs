//! Test doubles for the commands that move data.

use std::future::poll_fn;

use axum::{Router, extract::Request};
use kvraft_migrate::{Progress, Reporter};
use tonic::{
    Status,
    body::Body,
    client::GrpcService as _,
    transport::{Endpoint, Server, server::TcpIncoming},
};

/// Without this call, a client cannot identify a server as kvraft.
pub(crate) const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// Starts a proxy that lacks one gRPC call, and returns its address. Needs a worker thread.
pub(crate) fn proxy_without(call: &'static str, server: &str) -> String {
    let mut channel = Endpoint::from_shared(format!("http://{server}")).unwrap().connect_lazy();
    let router = Router::new().fallback(move |request: Request| async move {
        if request.uri().path() == call {
            return Status::unimplemented(call).into_http();
        }
        poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        channel.call(request.map(Body::new)).await.unwrap()
    });
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap().with_nodelay(Some(true));
    let address = incoming.local_addr().unwrap().to_string();
    tokio::spawn(Server::builder().add_routes(router.into()).serve_with_incoming(incoming));
    address
}

/// Fails an operation at its first message.
pub(crate) struct NoMessages;

impl Reporter for NoMessages {
    fn info(&self, message: &str) -> anyhow::Result<()> {
        anyhow::bail!("{message}")
    }

    fn warn(&self, message: &str) {
        panic!("{message}");
    }

    fn step(&self, _: &'static str, _: u64) -> Progress {
        Box::new(|_| true)
    }
}
