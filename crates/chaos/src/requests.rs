//! The proxy between a user's command and the client links. It decodes gRPC and the JSON gateway,
//! injects request faults, and records the requests for [`findings`].
//!
//! Invariants:
//! - a fault shows the program only what a real etcd and a real network could show it;
//! - messages that no fault affects are relayed byte for byte;
//! - the proxy writes only keys below [`RequestOptions::writable_prefixes`], and never changes a
//!   value.
//!
//! Not supported: TLS and WebSockets.

mod calls;
mod connection;
mod injector;
mod plan;
mod recorder;
mod streams;
mod summary;
mod wire;

use std::sync::{Arc, atomic::Ordering};

use anyhow::{Result, bail};
use tokio_util::sync::DropGuard;

pub use self::plan::RequestFault;
pub(crate) use self::plan::{KINDS, draw};
use self::{injector::Injector, plan::Effect};
pub use crate::findings::Finding;
use crate::{Cluster, Route, findings};

/// Options for request faults.
#[derive(Clone, Debug, Default)]
pub struct RequestOptions {
    /// The prefixes of the keys that a fault may put again with their current value.
    pub writable_prefixes: Vec<String>,
}

/// The proxies of all servers. Dropping it stops them.
pub(crate) struct RequestProxy {
    injector: Arc<Injector>,
    _stop: DropGuard,
}

impl RequestProxy {
    pub(crate) async fn start(
        routes: Vec<Route>,
        cluster: Arc<Cluster>,
        faults: &[RequestFault],
        options: &RequestOptions,
    ) -> Result<Self> {
        if options.writable_prefixes.is_empty()
            && let Some(fault) = faults.iter().find(|fault| fault.effect == Effect::Write)
        {
            bail!("`{fault}` writes to your keys; allow that with --allow-writes PREFIX");
        }
        let injector = Arc::new(Injector::new(cluster, faults, options)?);
        let stop = injector.tasks.0.clone().drop_guard();
        injector.tasks.spawn(Arc::clone(&injector).observe());
        for route in routes {
            injector.tasks.spawn(connection::accept(Arc::clone(&injector), route));
        }
        Ok(Self { injector, _stop: stop })
    }

    pub(crate) fn request_count(&self) -> u64 {
        self.injector.request_count.load(Ordering::Relaxed)
    }

    /// Ends the recording, and returns the mistakes in it.
    pub(crate) async fn findings(&self, has_failed: bool) -> Vec<Finding> {
        findings::detect(&self.injector.finish().await, has_failed)
    }

    /// The reasons why faults or checks were incomplete.
    pub(crate) fn notes(&self) -> Vec<String> {
        self.injector.notes.lock().iter().cloned().collect()
    }
}
