//! Name lookups that keep peers reachable while the name servers are slow or failing.
//!
//! Every connection asks the resolver, and falls back to the name's last known addresses if there
//! is no response in time (RFC 8767).
//!
//! Invariants:
//! - at most one lookup per name is running, so retries cannot exhaust the blocking threads;
//! - a response that the name does not exist ends the fallback, because the addresses may then
//!   belong to another host.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo, lookup_addr};
use kvraft_input::Limit;
use parking_lot::Mutex;
use tokio::{sync::watch, time};

/// The wait for the resolver before the last known addresses are used.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);

/// Finished lookups are dropped when there are this many names, failed ones first. Callers of the
/// peer port choose some of the names.
const NAME_COUNT_MAX: usize = 256;

/// The resolver is a resource of the process, so all of its servers share the lookups.
static LOOKUPS: Lookups = Lookups(Mutex::new(BTreeMap::new()));
static REVERSE_LOOKUPS: Lookups<Vec<String>> = Lookups(Mutex::new(BTreeMap::new()));

/// Resolves a `host:port`. The first lookup of a name has only the resolver's own timeouts.
pub(crate) async fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    LOOKUPS.share(address, resolve).await
}

/// Returns the names of an IP address in the hosts file, or else the resolver's name for it. Like
/// Go, this reads the file itself, because the system's resolver omits its aliases.
pub(crate) async fn reverse_lookup(ip: IpAddr) -> io::Result<Vec<String>> {
    let resolve = move |_: &str| {
        let hosts = Limit::CONFIG.read_text(Path::new("/etc/hosts")).unwrap_or_default();
        let names = names_in_hosts_file(&hosts, ip);
        Ok(if names.is_empty() { vec![lookup_addr(&ip)?] } else { names })
    };
    REVERSE_LOOKUPS.share(&ip.to_string(), resolve).await
}

fn names_in_hosts_file(text: &str, ip: IpAddr) -> Vec<String> {
    let mut names = Vec::new();
    for line in text.lines() {
        let mut words = line.split_once('#').map_or(line, |(entry, _)| entry).split_whitespace();
        if words.next().and_then(|address| address.parse().ok()) == Some(ip) {
            names.extend(words.map(str::to_owned));
        }
    }
    names
}

type Resolved<T = Vec<SocketAddr>> = Result<T, LookupError>;

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
struct LookupError {
    message: String,
    /// Whether the name servers have failed, so that nothing is known about the name.
    is_temporary: bool,
}

impl LookupError {
    fn new(message: &(impl ToString + ?Sized), is_temporary: bool) -> Self {
        Self { message: message.to_string(), is_temporary }
    }
}

impl From<dns_lookup::LookupError> for LookupError {
    fn from(error: dns_lookup::LookupError) -> Self {
        let is_temporary = matches!(error.kind(), LookupErrorKind::Again | LookupErrorKind::System);
        Self::new(&io::Error::from(error), is_temporary)
    }
}

/// Calls the system's resolver. The standard library's call does not expose the kind of error.
fn resolve(address: &str) -> Resolved {
    let (host, port) =
        address.rsplit_once(':').ok_or_else(|| LookupError::new("address has no port", false))?;
    let port = port.parse().map_err(|_| LookupError::new("invalid port", false))?;
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let found = getaddrinfo(Some(host), None, Some(hints))?;
    let mut addresses: Vec<_> = found.flatten().map(|info| info.sockaddr).collect();
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

/// The latest result for each address. Its channel is open while a lookup is running.
struct Lookups<T = Vec<SocketAddr>>(Mutex<BTreeMap<String, watch::Receiver<Resolved<T>>>>);

impl<T: Clone + Send + Sync + 'static> Lookups<T> {
    /// Waits for the lookup of `address`, but only briefly if an earlier result is known.
    async fn share(
        &self,
        address: &str,
        resolve: impl FnOnce(&str) -> Resolved<T> + Send + 'static,
    ) -> io::Result<T> {
        let mut lookup = self.join_or_start(address, resolve);
        let has_fallback = lookup.borrow().is_ok();
        let finished = async { while lookup.changed().await.is_ok() {} };
        if has_fallback {
            drop(time::timeout(FALLBACK_DELAY, finished).await);
        } else {
            finished.await;
        }
        lookup.borrow().clone().map_err(io::Error::other)
    }

    /// Returns the channel of a running lookup, which holds the previous result until it ends.
    fn join_or_start(
        &self,
        address: &str,
        resolve: impl FnOnce(&str) -> Resolved<T> + Send + 'static,
    ) -> watch::Receiver<Resolved<T>> {
        let is_running = |lookup: &watch::Receiver<Resolved<T>>| lookup.has_changed().is_ok();
        let mut lookups = self.0.lock();
        let last = match lookups.get(address) {
            Some(lookup) if is_running(lookup) => return lookup.clone(),
            Some(lookup) => lookup.borrow().clone(),
            None => Err(LookupError::new("name lookup was cancelled", true)),
        };
        // Evict failed lookups first, and successful ones only if that is not enough.
        if lookups.len() >= NAME_COUNT_MAX {
            lookups.retain(|_, lookup| is_running(lookup) || lookup.borrow().is_ok());
        }
        if lookups.values().filter(|lookup| !is_running(lookup)).count() >= NAME_COUNT_MAX {
            lookups.retain(|_, lookup| is_running(lookup));
        }
        let (sender, lookup) = watch::channel(last);
        let address = address.to_owned();
        lookups.insert(address.clone(), lookup.clone());
        tokio::task::spawn_blocking(move || match resolve(&address) {
            Err(error) if error.is_temporary && sender.borrow().is_ok() => {
                tracing::debug!(%address, %error, "name lookup failed; keeping the last addresses");
            }
            resolved => drop(sender.send_replace(resolved)),
        });
        lookup
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt as _;

    use super::*;

    fn addresses(port: u16) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, 1], port))]
    }

    /// Runs a lookup to its end, however long that takes, and returns the name's result.
    async fn complete(lookups: &Lookups, response: Resolved) -> Option<Vec<SocketAddr>> {
        let mut lookup = lookups.join_or_start("peer:1", move |_| response);
        while lookup.changed().await.is_ok() {}
        lookup.borrow().clone().ok()
    }

    #[tokio::test]
    async fn retry_joins_the_running_lookup() {
        let lookups = Lookups(Mutex::default());
        let (respond, response) = mpsc::channel();
        let abandoned = lookups.share("peer:1", move |_| Ok(response.recv().unwrap()));
        assert!(abandoned.now_or_never().is_none());
        let mut retry = Box::pin(lookups.share("peer:1", |_| Ok(addresses(2))));
        assert!(futures::poll!(&mut retry).is_pending());
        respond.send(addresses(1)).unwrap();
        assert_eq!(retry.await.unwrap(), addresses(1));
    }

    #[tokio::test]
    async fn last_addresses_outlast_a_temporary_failure_but_not_an_unknown_name() {
        let lookups = Lookups(Mutex::default());
        let failure = |is_temporary| Err(LookupError::new("failed", is_temporary));
        assert_eq!(complete(&lookups, failure(true)).await, None);
        assert_eq!(complete(&lookups, Ok(addresses(1))).await, Some(addresses(1)));
        assert_eq!(complete(&lookups, failure(true)).await, Some(addresses(1)));
        assert_eq!(complete(&lookups, Ok(addresses(2))).await, Some(addresses(2)));
        assert_eq!(complete(&lookups, failure(false)).await, None);
        assert_eq!(complete(&lookups, failure(true)).await, None);
    }

    #[tokio::test]
    async fn silent_resolver_does_not_block_a_known_name() {
        let lookups = Lookups(Mutex::default());
        complete(&lookups, Ok(addresses(1))).await;
        let (respond, response) = mpsc::channel();
        let found = lookups.share("peer:1", move |_| Ok(response.recv().unwrap())).await;
        assert_eq!(found.unwrap(), addresses(1));
        respond.send(addresses(2)).unwrap();
    }

    #[tokio::test]
    async fn number_of_names_is_bounded() {
        let lookups = Lookups(Mutex::default());
        for number in 0..=NAME_COUNT_MAX {
            lookups.share(&format!("peer{number}:1"), |_| Ok(addresses(1))).await.unwrap();
        }
        assert!(lookups.0.lock().len() <= NAME_COUNT_MAX);
    }

    #[test]
    fn hosts_file_yields_all_names_of_an_address() {
        let text = "10.0.0.1 a b # c\n\n#10.0.0.1 d\n10.0.0.11 e\n10.0.0.1\tf";
        assert_eq!(names_in_hosts_file(text, [10, 0, 0, 1].into()), ["a", "b", "f"]);
    }

    #[test]
    fn resolved_addresses_have_the_port() {
        let found = resolve("localhost:2380").unwrap();
        assert!(found.iter().all(|it| it.ip().is_loopback() && it.port() == 2380), "{found:?}");
        assert!(!found.is_empty());
    }
}
