//! The page of `kvraft ui`: the members, load and keys of a running kvraft or etcd cluster.
//! `kvraft status` and the page both report the problems that [`health`] finds.
//!
//! The page polls a JSON API, which this crate serves on loopback and answers through the client
//! library. The API is private to the page, and may change with it.
//!
//! As a client, the page opens no port on servers. It polls because a watch on all keys would
//! receive every write. Changes thus appear up to two seconds late, and the plots cover only the
//! time during which a page was open.
//!
//! Invariants:
//! - every request passes `guard` first, including those for assets;
//! - the cluster sees only the credentials in [`Options`], so it enforces that user's permissions;
//! - keys are written only if [`Options::is_writable`] is set, and only by compare-and-swap;
//! - the cluster is queried only on behalf of an open page.

#![warn(missing_docs)]

mod data;
mod edit;
mod errors;
mod grants;
mod guard;
pub mod health;
mod history;
mod metrics;
mod monitor;
mod overview;
mod probe;
mod routes;
mod search;
mod sizes;
mod tree;

use std::{net::Ipv4Addr, sync::Arc};

use anyhow::{Context as _, Result};
use kvraft_client::{Builder, TlsSettings};
use tokio::net::TcpListener;

use self::{guard::Guard, monitor::Monitor, routes::App, sizes::Sizes};

/// The cluster to show, and how to serve its page.
#[derive(Clone, Debug)]
pub struct Options {
    /// The initial endpoints. The other members are discovered from them.
    pub endpoints: Vec<String>,
    /// The timeouts, TLS settings and credentials of all connections.
    pub client: Builder,
    /// The TLS settings in `client`, for requesting `/metrics`.
    pub tls: Option<TlsSettings>,
    /// The name of the user in `client`.
    pub user: Option<String>,
    /// The same connection as flags, for the commands that findings suggest. Each follows a space.
    pub connection_flags: String,
    /// Whether the page may create, edit and delete keys.
    pub is_writable: bool,
    /// The port on 127.0.0.1, or 0 for any free port.
    pub port: u16,
}

/// The web server of `kvraft ui`, bound to its port and ready to serve.
pub struct Ui {
    listener: TcpListener,
    app: Arc<App>,
}

impl Ui {
    /// Binds the port and generates the page's token. Does not contact the cluster.
    ///
    /// # Errors
    /// The port is in use, or an endpoint or certificate is invalid.
    pub async fn bind(options: Options) -> Result<Self> {
        let port = options.port;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener = listener.with_context(|| format!("cannot listen on 127.0.0.1:{port}"))?;
        let guard = Guard::new(listener.local_addr()?.port())?;
        let monitor = Monitor::new(&options)?;
        Ok(Self {
            listener,
            app: Arc::new(App { guard, monitor, options, sizes: Sizes::default() }),
        })
    }

    /// The page's address. It contains the token, which grants everything that the page can do.
    #[must_use]
    pub fn url(&self) -> String {
        self.app.guard.url()
    }

    /// Serves the page until the future is dropped.
    ///
    /// # Errors
    /// The listener has failed.
    pub async fn serve(self) -> Result<()> {
        let router = axum::Router::new().fallback(routes::handle).with_state(self.app);
        axum::serve(self.listener, router).await.context("cannot serve the page")
    }
}
