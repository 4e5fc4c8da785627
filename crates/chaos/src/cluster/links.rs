//! TCP proxies that block, delay and throttle the links of servers and clients.
//!
//! A proxy does not parse the traffic, so it works for kvraft and etcd alike.
//! Each direction of a connection follows the rules of its own link.
//!
//! Firewall rules and network namespaces would need root. A proxy identifies the sending server by
//! the owner of its socket, which works only on Linux.
//!
//! Invariants:
//! - bytes are never lost, reordered or changed. As with real TCP, a blocked link holds them, and
//!   the end of the stream, until it is repaired or the connection times out;
//! - a connection is established only while both of its directions are open.

mod pipe;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use kvraft_base::MemberId;
use kvraft_sim::{Endpoint, Fault, Partition};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use self::pipe::{Pipe, Throttle};
use crate::{
    cluster::ports::listen,
    host::{ProcessTable, procfs::Procfs},
    plan::CLIENTS,
};

/// A connection that is blocked for this long is closed. This bounds the open files during a long
/// partition, in which servers keep redialling.
const BLOCKED_TIME_MAX: Duration = Duration::from_secs(15);

/// The pause after a failed `accept`, such as for lack of file descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The coordinator's number in routes and links, which no server has.
const COORDINATOR: MemberId = MemberId(u64::MAX);

/// A proxy's listener, and the address that it forwards to.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) server: u64,
    pub(crate) listener: TcpListener,
    pub(crate) upstream: SocketAddr,
}

impl Route {
    /// The route from the servers to a coordinator, for the `peers` of [`Links::start`]. A fault
    /// that cuts named servers off from the others also cuts them off from the coordinator.
    pub(crate) fn to_coordinator(listener: TcpListener, upstream: SocketAddr) -> Self {
        Self { server: COORDINATOR.0, listener, upstream }
    }
}

/// The server processes, which identify the source of a peer connection.
pub(crate) struct Processes {
    /// Returns the process id of each server. A stale id is harmless, because the ids are used only
    /// to find the owner of a socket.
    pub(crate) pids: Box<dyn Fn() -> BTreeMap<u64, u32> + Send + Sync>,
    /// Whether processes that are not in `pids`, such as a server that joins later, may connect to
    /// peer ports.
    pub(crate) admits_others: bool,
    pub(crate) table: &'static dyn ProcessTable,
}

/// A directed link.
type Link = (Endpoint, Endpoint);

#[derive(Debug, Default)]
struct Rules {
    blocked: BTreeSet<Link>,
    disconnected: BTreeSet<Endpoint>,
    /// A server without links to its peers. Repairs leave it to [`Links::set_cut_off`].
    cut_off: Option<Endpoint>,
    clogged_until: BTreeMap<Link, Instant>,
    lags: BTreeMap<Link, Duration>,
    throttles: BTreeMap<Link, Throttle>,
}

impl Rules {
    fn lag(&self, link: Link) -> Duration {
        self.lags.get(&link).copied().unwrap_or_default()
    }

    fn is_open(&self, link: Link) -> bool {
        let is_between_peers = link.0.is_server() && link.1.is_server();
        let is_cut =
            is_between_peers && self.cut_off.is_some_and(|it| it == link.0 || it == link.1);
        !is_cut
            && !self.blocked.contains(&link)
            && !self.disconnected.contains(&link.0)
            && !self.disconnected.contains(&link.1)
    }
}

struct Shared {
    rules: watch::Sender<Rules>,
    processes: Processes,
    client_connection_count: AtomicU64,
}

/// The link proxies of one cluster. Dropping them closes all connections.
pub struct Links {
    servers: Vec<MemberId>,
    has_coordinator: bool,
    shared: Arc<Shared>,
    _listeners: JoinSet<()>,
}

impl Links {
    /// Starts a proxy in front of each peer address, and returns the addresses that the servers
    /// must advertise. `pids` returns the process id of each server, by its number from 1.
    ///
    /// # Errors
    /// If no loopback port is free.
    pub async fn between_peers(
        peers: &[SocketAddr],
        pids: impl Fn() -> BTreeMap<u64, u32> + Send + Sync + 'static,
    ) -> anyhow::Result<(Self, Vec<SocketAddr>)> {
        let mut routes = Vec::new();
        let mut addresses = Vec::new();
        for (server, &upstream) in (1..).zip(peers) {
            let (listener, address) = listen().await?;
            routes.push(Route { server, listener, upstream });
            addresses.push(address);
        }
        let processes = Processes { pids: Box::new(pids), admits_others: false, table: &Procfs };
        Ok((Self::start(routes, Vec::new(), processes), addresses))
    }

    /// Sets the one-way delay of every link between servers.
    pub fn delay_peers(&self, mean: Duration) {
        for (from, to) in self.pairs().map(peer_link) {
            self.apply(&Fault::Lag { from, to, mean }, &[]);
        }
    }

    /// Limits every link between servers to `rate_bytes` per second in each direction, with a
    /// queue of 100 ms.
    pub fn throttle_peers(&self, rate_bytes: u64) {
        let queue_bytes = rate_bytes / 10;
        for (from, to) in self.pairs().map(peer_link) {
            self.apply(&Fault::Throttle { from, to, rate_bytes, queue_bytes }, &[]);
        }
    }

    pub(crate) fn start(peers: Vec<Route>, clients: Vec<Route>, processes: Processes) -> Self {
        let servers = peers.iter().map(|route| MemberId(route.server));
        let servers = servers.filter(|server| *server != COORDINATOR).collect();
        let has_coordinator = peers.iter().any(|route| route.server == COORDINATOR.0);
        let shared = Arc::new(Shared {
            rules: watch::Sender::default(),
            processes,
            client_connection_count: AtomicU64::new(0),
        });
        let routes = peers.into_iter().map(|route| (route, true));
        let routes = routes.chain(clients.into_iter().map(|route| (route, false)));
        let listeners = routes.map(|(route, is_peer)| accept(route, is_peer, Arc::clone(&shared)));
        let listeners = listeners.collect();
        Self { servers, has_coordinator, shared, _listeners: listeners }
    }

    /// Applies a network fault or repair, and ignores other kinds of faults. `targets` is the
    /// fault's target, resolved to server numbers.
    pub(crate) fn apply(&self, fault: &Fault, targets: &[u64]) {
        let targets = targets.iter().map(|server| MemberId(*server));
        self.shared.rules.send_modify(|rules| match *fault {
            Fault::Disconnect(_) => rules.disconnected.extend(targets.map(Endpoint::Server)),
            Fault::Reconnect(_) => targets.for_each(|server| {
                rules.disconnected.remove(&Endpoint::Server(server));
            }),
            Fault::Isolate(_) => {
                targets.for_each(|server| self.partition(rules, &Partition::Isolate(server)));
            }
            Fault::Partition(ref partition) => self.partition(rules, partition),
            Fault::Block { from, to } => rules.blocked.extend([(from, to)]),
            Fault::Unblock { from, to } => rules.blocked.retain(|link| *link != (from, to)),
            Fault::Clog { from, to, lasts } => {
                rules.clogged_until.insert((from, to), Instant::now() + lasts);
            }
            Fault::Lag { from, to, mean } => rules.lags.extend([((from, to), mean)]),
            Fault::Throttle { from, to, rate_bytes, queue_bytes } => {
                rules.throttles.insert((from, to), Throttle::new(rate_bytes, queue_bytes));
            }
            Fault::Unthrottle { from, to } => rules.throttles.retain(|link, _| *link != (from, to)),
            Fault::Heal => {
                let disconnected = std::mem::take(&mut rules.disconnected);
                *rules = Rules { disconnected, cut_off: rules.cut_off, ..Rules::default() };
            }
            _ => {}
        });
    }

    /// Repairs all links, including those of disconnected servers.
    pub fn repair(&self) {
        self.shared
            .rules
            .send_modify(|rules| *rules = Rules { cut_off: rules.cut_off, ..Rules::default() });
    }

    pub(crate) fn set_cut_off(&self, server: Option<u64>) {
        let endpoint = server.map(|server| Endpoint::Server(MemberId(server)));
        self.shared.rules.send_modify(|rules| rules.cut_off = endpoint);
    }

    pub(crate) fn has_cut_off(&self) -> bool {
        self.shared.rules.borrow().cut_off.is_some()
    }

    /// The blocked links between servers, as (sender, receiver).
    pub(crate) fn blocked(&self) -> Vec<(u64, u64)> {
        let rules = self.shared.rules.borrow();
        let blocked = self.pairs().filter(|pair| !rules.is_open(peer_link(*pair)));
        blocked.map(|(from, to)| (from.0, to.0)).collect()
    }

    /// The time until all links work normally; `None` if a fault lasts until it is repaired.
    pub(crate) fn time_until_healthy(&self) -> Option<Duration> {
        let rules = self.shared.rules.borrow();
        let is_healing = rules.blocked.is_empty()
            && rules.disconnected.is_empty()
            && rules.throttles.is_empty()
            && rules.lags.values().all(Duration::is_zero);
        let clogs = rules.clogged_until.values().map(|until| *until - Instant::now());
        is_healing.then(|| clogs.max().unwrap_or_default())
    }

    /// The number of client connections so far.
    pub(crate) fn client_connection_count(&self) -> u64 {
        self.shared.client_connection_count.load(Ordering::Relaxed)
    }

    fn partition(&self, rules: &mut Rules, partition: &Partition) {
        let mut pairs: Vec<_> = self.pairs().collect();
        // A ring or a bridge leaves every server connected to some others.
        if self.has_coordinator && !matches!(partition, Partition::Ring | Partition::Bridge(_)) {
            let both_ways = |server: &MemberId| [(*server, COORDINATOR), (COORDINATOR, *server)];
            pairs.extend(self.servers.iter().flat_map(both_ways));
        }
        let cut =
            pairs.into_iter().filter(|(from, to)| partition.blocks(*from, *to, &self.servers));
        rules.blocked.extend(cut.map(peer_link));
    }

    fn pairs(&self) -> impl Iterator<Item = (MemberId, MemberId)> {
        let all = self.servers.iter().flat_map(|from| self.servers.iter().map(|to| (*from, *to)));
        all.filter(|(from, to)| from != to)
    }
}

fn peer_link((from, to): (MemberId, MemberId)) -> Link {
    (Endpoint::Server(from), Endpoint::Server(to))
}

async fn accept(route: Route, is_peer: bool, shared: Arc<Shared>) {
    let Route { server, listener, upstream } = route;
    let mut connections = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_INTERVAL).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        shared.client_connection_count.fetch_add(u64::from(!is_peer), Ordering::Relaxed);
        let shared = Arc::clone(&shared);
        connections.spawn(async move {
            let source = if is_peer { shared.source(&stream).await? } else { CLIENTS };
            shared.relay(stream, upstream, (source, Endpoint::Server(MemberId(server)))).await
        });
    }
}

impl Shared {
    /// Identifies the server that opened a connection to a peer port.
    async fn source(&self, stream: &TcpStream) -> io::Result<Endpoint> {
        let table = self.processes.table;
        let socket = table.remote_socket(stream).await?;
        match (self.processes.pids)().into_iter().find(|(_, pid)| table.has_socket(*pid, socket)) {
            Some((source, _)) => Ok(Endpoint::Server(MemberId(source))),
            None if self.processes.admits_others => Ok(Endpoint::Server(MemberId::ZERO)),
            None => Err(io::ErrorKind::PermissionDenied.into()),
        }
    }

    async fn relay(&self, mut near: TcpStream, upstream: SocketAddr, link: Link) -> io::Result<()> {
        let reverse = (link.1, link.0);
        let [there, back] = [link, reverse].map(|link| Pipe { rules: &self.rules, link });
        // The kernel has completed TCP's handshake with the proxy at once, so add its round trip.
        let accepted = Instant::now();
        there.wait(|rules| Some(accepted + rules.lag(link) + rules.lag(reverse))).await?;
        wait_until_open(&self.rules, &[link, reverse]).await?;
        let mut far = TcpStream::connect(upstream).await?;
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        let (near_reader, near_writer) = near.split();
        let (far_reader, far_writer) = far.split();
        tokio::try_join!(
            there.forward(near_reader, far_writer),
            back.forward(far_reader, near_writer)
        )?;
        Ok(())
    }
}

async fn wait_until_open(rules: &watch::Sender<Rules>, links: &[Link]) -> io::Result<()> {
    let mut rules = rules.subscribe();
    let opened = rules.wait_for(|rules| links.iter().all(|link| rules.is_open(*link)));
    timeout(BLOCKED_TIME_MAX, opened).await?.map(drop).map_err(io::Error::other)
}
