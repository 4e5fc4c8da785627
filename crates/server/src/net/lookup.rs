//! Name lookups that keep peers reachable while the name servers are slow or failing.
//!
//! Every connection asks the resolver, and falls back to the name's last known addresses if there
//! is no response in time (RFC 8767).
//!
//! Invariants:
//! - a lookup that hangs does not keep a later one from finding the name's new addresses;
//! - apart from [`EXTRA_LOOKUP_COUNT_MAX`] such lookups, one per name is running;
//! - lookups have their own threads, so hanging ones cannot fill the runtime's blocking pool;
//! - a result never replaces that of a lookup which started later;
//! - a response that the name does not exist ends the fallback, because the addresses may then
//!   belong to another host.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo, lookup_addr};
use kvraft_base::Address;
use kvraft_input::Limit;
use parking_lot::Mutex;
use tokio::{sync::watch, time};

/// The wait for the resolver before the last known addresses are used.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);

/// The age from which a running lookup may have lost its query. The system's resolver would repeat
/// the query only after 5 s.
const REPEAT_DELAY: Duration = Duration::from_secs(1);

/// The limit of lookups that run beside an earlier one of their name, in the whole process.
const EXTRA_LOOKUP_COUNT_MAX: usize = 8;

/// The limit of running lookups in each direction. Further ones start when a caller retries.
const RUNNING_COUNT_MAX: usize = 32;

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
    let parts = Address::new(address).host_and_port();
    let (host, port) = parts.ok_or_else(|| LookupError::new("address has no valid port", false))?;
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let found = getaddrinfo(Some(host), None, Some(hints))?;
    let mut addresses: Vec<_> = found.flatten().map(|info| info.sockaddr).collect();
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

/// The lookups of each address.
struct Lookups<T = Vec<SocketAddr>>(Mutex<BTreeMap<String, Name<T>>>);

struct Name<T> {
    /// Each running lookup holds a clone, and notifies the receivers when it ends.
    latest: watch::Sender<Finished<T>>,
    /// The start of the newest lookup.
    started_at: Option<Instant>,
}

/// The result of the newest lookup that has finished.
struct Finished<T> {
    resolved: Resolved<T>,
    started_at: Option<Instant>,
}

impl<T> Name<T> {
    fn new() -> Self {
        let resolved = Err(LookupError::new("name lookup was cancelled", true));
        let latest = watch::Sender::new(Finished { resolved, started_at: None });
        Self { latest, started_at: None }
    }

    fn running_count(&self) -> usize {
        self.latest.sender_count() - 1
    }

    /// Whether the newest lookup is running, and may still respond soon.
    fn has_recent_lookup(&self) -> bool {
        self.latest.borrow().started_at != self.started_at
            && self.started_at.is_some_and(|at| at.elapsed() < REPEAT_DELAY)
    }
}

impl<T> Finished<T> {
    fn record(&mut self, address: &str, started_at: Instant, resolved: Resolved<T>) {
        if self.started_at > Some(started_at) {
            return;
        }
        self.started_at = Some(started_at);
        match resolved {
            Err(error) if error.is_temporary && self.resolved.is_ok() => {
                tracing::debug!(%address, %error, "name lookup failed; keeping the last addresses");
            }
            resolved => self.resolved = resolved,
        }
    }
}

impl<T: Clone + Send + Sync + 'static> Lookups<T> {
    /// Waits for a lookup of `address`, but only briefly if an earlier result is known.
    async fn share(
        &self,
        address: &str,
        resolve: impl Fn(&str) -> Resolved<T> + Clone + Send + 'static,
    ) -> io::Result<T> {
        let mut latest = self.join_or_start(address, resolve.clone());
        // `borrow` leaves a result that has just arrived unseen.
        let has_fallback = latest.borrow().resolved.is_ok();
        if has_fallback {
            drop(time::timeout(FALLBACK_DELAY, latest.changed()).await);
        } else {
            while time::timeout(FALLBACK_DELAY, latest.changed()).await.is_err() {
                self.join_or_start(address, resolve.clone());
            }
        }
        latest.borrow().resolved.clone().map_err(io::Error::other)
    }

    /// Starts a lookup unless a running one suffices. The returned channel holds the previous
    /// result until a lookup ends.
    fn join_or_start(
        &self,
        address: &str,
        resolve: impl FnOnce(&str) -> Resolved<T> + Send + 'static,
    ) -> watch::Receiver<Finished<T>> {
        let mut names = self.0.lock();
        Self::evict(&mut names);
        let extra_count: usize =
            names.values().map(|name| name.running_count().saturating_sub(1)).sum();
        let running_count: usize = names.values().map(Name::running_count).sum();
        let name = names.entry(address.to_owned()).or_insert_with(Name::new);
        let latest = name.latest.subscribe();
        let can_join = name.running_count() > 0
            && (name.has_recent_lookup() || extra_count >= EXTRA_LOOKUP_COUNT_MAX);
        if can_join || running_count >= RUNNING_COUNT_MAX {
            return latest;
        }
        let started_at = Instant::now();
        name.started_at = Some(started_at);
        let sender = name.latest.clone();
        let address = address.to_owned();
        let spawned = thread::Builder::new().name("kvraft-lookup".to_owned()).spawn(move || {
            let resolved = resolve(&address);
            sender.send_modify(|finished| finished.record(&address, started_at, resolved));
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start a thread for a name lookup; retrying");
        }
        latest
    }

    /// Evicts failed lookups first, and successful ones only if that is not enough.
    fn evict(names: &mut BTreeMap<String, Name<T>>) {
        let is_running = |name: &Name<T>| name.running_count() > 0;
        if names.len() >= NAME_COUNT_MAX {
            names.retain(|_, name| is_running(name) || name.latest.borrow().resolved.is_ok());
        }
        if names.values().filter(|name| !is_running(name)).count() >= NAME_COUNT_MAX {
            names.retain(|_, name| is_running(name));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use kvraft_wait::{TEST_TIME_MAX, until};

    use super::*;

    fn addresses(port: u16) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, 1], port))]
    }

    /// Runs a lookup to its end, however long that takes, and returns the name's result.
    async fn complete(lookups: &Lookups, response: Resolved) -> Option<Vec<SocketAddr>> {
        let mut latest = lookups.join_or_start("peer:1", move |_| response);
        latest.changed().await.unwrap();
        latest.borrow().resolved.clone().ok()
    }

    /// Starts a lookup that returns the addresses sent to the returned channel.
    fn start_hanging(lookups: &Lookups) -> mpsc::Sender<Vec<SocketAddr>> {
        let (respond, response) = mpsc::channel();
        lookups.join_or_start("peer:1", move |_| Ok(response.recv().unwrap_or_default()));
        respond
    }

    fn running_count(lookups: &Lookups) -> usize {
        lookups.0.lock()["peer:1"].running_count()
    }

    /// Sets the start of the newest lookup, to keep the tests independent of the clock.
    fn set_start(lookups: &Lookups, at: Instant) {
        lookups.0.lock().get_mut("peer:1").unwrap().started_at = Some(at);
    }

    #[tokio::test]
    async fn retry_joins_a_recent_lookup() {
        let lookups = Lookups(Mutex::default());
        let respond = start_hanging(&lookups);
        set_start(&lookups, Instant::now() + TEST_TIME_MAX);
        let mut retry = Box::pin(lookups.share("peer:1", |_| Ok(addresses(2))));
        assert!(futures::poll!(&mut retry).is_pending());
        respond.send(addresses(1)).unwrap();
        assert_eq!(retry.await.unwrap(), addresses(1));
    }

    #[tokio::test]
    async fn hanging_lookup_neither_blocks_nor_overwrites_a_later_one() {
        let lookups = Lookups(Mutex::default());
        let respond = start_hanging(&lookups);
        let found = time::timeout(TEST_TIME_MAX, lookups.share("peer:1", |_| Ok(addresses(2))));
        assert_eq!(found.await.unwrap().unwrap(), addresses(2));
        respond.send(addresses(1)).unwrap();
        until(async || running_count(&lookups) == 0).await;
        let failure = Err(LookupError::new("failed", true));
        assert_eq!(complete(&lookups, failure).await, Some(addresses(2)));
    }

    #[tokio::test]
    async fn number_of_hanging_lookups_is_bounded() {
        let lookups = Lookups(Mutex::default());
        let mut hanging = Vec::new();
        for _ in 0..EXTRA_LOOKUP_COUNT_MAX * 2 {
            hanging.push(start_hanging(&lookups));
            set_start(&lookups, Instant::now().checked_sub(REPEAT_DELAY).unwrap());
        }
        assert_eq!(running_count(&lookups), 1 + EXTRA_LOOKUP_COUNT_MAX);
    }

    #[test]
    fn hanging_lookup_leaves_the_blocking_pool_free() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.max_blocking_threads(1).enable_time().build().unwrap();
        runtime.block_on(async {
            let _respond = start_hanging(&Lookups(Mutex::default()));
            let other_work = tokio::task::spawn_blocking(|| ());
            time::timeout(TEST_TIME_MAX, other_work).await.unwrap().unwrap();
        });
    }

    #[tokio::test]
    async fn lookup_beyond_the_limit_starts_after_another_has_ended() {
        let lookups = Lookups(Mutex::default());
        let mut hanging = Vec::new();
        for number in 0..RUNNING_COUNT_MAX {
            let (respond, response) = mpsc::channel();
            let resolve = move |_: &str| Ok(response.recv().unwrap_or_default());
            lookups.join_or_start(&format!("other{number}:1"), resolve);
            hanging.push(respond);
        }
        let mut waiting = Box::pin(lookups.share("peer:1", |_| Ok(addresses(1))));
        assert!(futures::poll!(&mut waiting).is_pending());
        assert_eq!(lookups.0.lock()["peer:1"].started_at, None);
        hanging.pop().unwrap().send(addresses(2)).unwrap();
        assert_eq!(time::timeout(TEST_TIME_MAX, waiting).await.unwrap().unwrap(), addresses(1));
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
        let respond = start_hanging(&lookups);
        set_start(&lookups, Instant::now() + TEST_TIME_MAX);
        let found = lookups.share("peer:1", |_| Ok(addresses(3))).await;
        assert_eq!(found.unwrap(), addresses(1));
        respond.send(addresses(2)).unwrap();
    }

    #[tokio::test]
    async fn number_of_names_is_bounded() {
        let lookups = Lookups(Mutex::default());
        for number in 0..=NAME_COUNT_MAX {
            lookups.share(&format!("peer{number}:1"), |_| Ok(addresses(1))).await.unwrap();
            // A lookup ends shortly after it has published its result.
            until(async || lookups.0.lock().values().all(|name| name.running_count() == 0)).await;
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
