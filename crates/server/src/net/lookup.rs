//! Name lookups that concurrent and consecutive connections share.
//!
//! With a silent name server, every lookup takes the resolver's timeout of several seconds, and
//! reaching a peer takes several connections.
//!
//! Invariants:
//! - at most one lookup per name is running, so retries cannot exhaust the blocking threads;
//! - a result is reused only for [`REUSE_FACTOR`] times as long as its lookup took, so a working
//!   resolver is asked practically every time.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    time::Instant,
};

use parking_lot::Mutex;
use tokio::sync::watch;

const REUSE_FACTOR: u32 = 2;

/// The resolver is a resource of the process, so all of its servers share the lookups.
static LOOKUPS: Lookups = Lookups(Mutex::new(BTreeMap::new()));

/// Resolves a `host:port`. Only the resolver's own timeouts apply.
pub(crate) async fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    LOOKUPS.share(address, |address| address.to_socket_addrs().map(Vec::from_iter)).await
}

/// The running and reusable lookups, by `host:port`.
struct Lookups(Mutex<BTreeMap<String, watch::Receiver<Option<Resolved>>>>);

#[derive(Clone)]
struct Resolved {
    addresses: Result<Vec<SocketAddr>, String>,
    expires_at: Instant,
}

impl Lookups {
    async fn share(
        &self,
        address: &str,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let mut lookup = {
            let (mut lookups, now) = (self.0.lock(), Instant::now());
            lookups.retain(|_, lookup| {
                let expires_at = lookup.borrow().as_ref().map(|it| it.expires_at);
                expires_at.map_or_else(|| lookup.has_changed().is_ok(), |at| now < at)
            });
            lookups.entry(address.to_owned()).or_insert_with(|| start(address, resolve)).clone()
        };
        let resolved = lookup.wait_for(Option::is_some).await.map_err(io::Error::other)?.clone();
        resolved.expect("the lookup has ended").addresses.map_err(io::Error::other)
    }
}

fn start(
    address: &str,
    resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> watch::Receiver<Option<Resolved>> {
    let (sender, receiver) = watch::channel(None);
    let address = address.to_owned();
    tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        let addresses = resolve(&address).map_err(|error| error.to_string());
        // A failure is not reused, because the name of a starting peer may appear at any time.
        let factor = if addresses.is_ok() { REUSE_FACTOR } else { 0 };
        let expires_at = Instant::now() + began.elapsed() * factor;
        sender.send_replace(Some(Resolved { addresses, expires_at }));
    });
    receiver
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn retry_joins_the_running_lookup() {
        let lookups = Lookups(Mutex::default());
        let found = vec![SocketAddr::from(([127, 0, 0, 1], 1))];
        let (respond, response) = mpsc::channel();
        let abandoned = lookups.share("peer:1", move |_| Ok(response.recv().unwrap()));
        assert!(abandoned.now_or_never().is_none());
        let mut retry = Box::pin(lookups.share("peer:1", |_| Err(io::Error::other("repeated"))));
        assert!(futures::poll!(&mut retry).is_pending());
        respond.send(found.clone()).unwrap();
        assert_eq!(retry.await.unwrap(), found);
    }

    #[tokio::test]
    async fn failed_lookup_is_repeated() {
        let lookups = Lookups(Mutex::default());
        lookups.share("peer:1", |_| Err(io::Error::other("unknown name"))).await.unwrap_err();
        lookups.share("peer:1", |_| Ok(Vec::new())).await.unwrap();
    }
}
