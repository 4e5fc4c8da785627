//! The coordinator's state machine.
//!
//! The coordinator suggests a candidate, but never appoints a leader. It learns the leader from the
//! servers' reports, preferring the highest term.

mod election;
mod health;
mod waiting;

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::Instant;

use self::{election::Round, waiting::Wait};
use crate::message::{
    Hello, LeaderInfo, MemberEntry, Membership, Report, ToClient, ToCoordinator, ToServer,
};

/// A connection id, assigned by the caller and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// The coordinator's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The number of servers in the cluster: 1 to 7.
    pub num_servers: usize,
    /// Consecutive missed reports after which a server is considered dead.
    pub lost_msgs_thresh: u32,
    /// How often servers report.
    pub report_interval: Duration,
    /// A random cluster token, supplied by the caller.
    pub token: String,
}

/// An input to the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A message was received on a connection.
    Message(LinkId, ToCoordinator),
    /// A connection has ended.
    Closed(LinkId),
    /// Time has passed.
    Tick,
}

/// An output of the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Sends a message to a server.
    Server(LinkId, ToServer),
    /// Sends a message to a client.
    Client(LinkId, ToClient),
    /// Closes a connection.
    Close(LinkId),
    /// An event for logs and traces.
    Event(Event),
}

/// An event for logs and traces. Numbers are server ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A server without data is waiting for the others. It gets this id unless another server
    /// requests it.
    ServerWaiting(u64),
    /// A server with data has connected.
    ServerJoining(u64),
    /// A server has sent its first report since it connected.
    ServerJoined(u64),
    /// The cluster cannot serve yet. The text names what is missing, such as "servers 4 and 5".
    Waiting(String),
    /// The expected number of servers has joined. Emitted once.
    AllServersJoined,
    /// A server is considered dead.
    ServerFailed(u64),
    /// A server that was considered dead has returned.
    ServerRecovered(u64),
    /// The live servers, in order of id.
    ClusterView(Vec<u64>),
    /// The leader has changed.
    NewLeader(u64),
    /// A server was asked for the position of its last log entry, because no live leader is known.
    LogStateAsked(u64),
    /// No server has a leader, and this one was sent a hint to start an election.
    Nominated(u64),
    /// The leader is dead, and `server` was sent a hint to start an election.
    Hinted {
        /// The suggested candidate.
        server: u64,
        /// The dead leader.
        failed: u64,
        /// The dead leader's term.
        term: u64,
        /// The live servers.
        peers: Vec<MemberEntry>,
    },
    /// Too few servers are alive to elect a leader.
    QuorumUnavailable,
    /// A server or client was refused.
    Refused(String),
    /// A client has asked for the leader.
    LeaderAsked(String),
    /// A client was notified of the current leader.
    LeaderTold {
        /// The client.
        client: String,
        /// The leader.
        server: u64,
    },
}

/// The maximum number of clients that are notified of leader changes.
const CLIENTS_MAX: usize = 4096;

/// A coordinator.
#[derive(Clone, Debug)]
pub struct Coordinator {
    settings: Settings,
    /// Servers without data that wait for the cluster to form. The key is the id that the server
    /// requested, or else the lowest free id.
    gathering: BTreeMap<u64, (LinkId, Hello)>,
    /// The cluster's servers, by id.
    servers: BTreeMap<u64, Server>,
    /// The cluster, once a server with data has identified it or this coordinator has formed it.
    cluster: Option<Cluster>,
    /// The server of each open connection that has joined. A server can have several, because the
    /// connections that it abandoned during a partition may arrive after its current one.
    server_links: BTreeMap<LinkId, u64>,
    clients: BTreeMap<LinkId, Client>,
    /// The term and id of the reported leader.
    leader: Option<(u64, u64)>,
    is_view_stale: bool,
    /// Whether [`Event::AllServersJoined`] has been emitted.
    have_all_joined: bool,
    /// The current attempt to have a leader elected.
    round: Option<Round>,
    /// The missing servers or leader, until the cluster can serve its first client.
    wait: Option<Wait>,
}

#[derive(Clone, Debug)]
struct Client {
    name: String,
    wants_progress: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cluster {
    /// This coordinator formed the cluster. The servers derive the cluster id, and none has
    /// reported it yet.
    Gathered,
    /// The cluster id that a server with data has reported.
    Known(u64),
}

#[derive(Clone, Debug)]
struct Server {
    /// The connection that the server used last, or `None` while it is disconnected.
    link: Option<LinkId>,
    hello: Hello,
    report: Report,
    last_contact: Instant,
    is_alive: bool,
    /// Whether the server has yet to send a report on this connection.
    is_new: bool,
    /// Whether the server has ever sent a status report.
    has_joined: bool,
    /// Whether the server was declared dead and has sent no report since.
    has_failed: bool,
}

impl Coordinator {
    /// Creates a coordinator without servers.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            gathering: BTreeMap::new(),
            servers: BTreeMap::new(),
            cluster: None,
            server_links: BTreeMap::new(),
            clients: BTreeMap::new(),
            leader: None,
            is_view_stale: false,
            have_all_joined: false,
            round: None,
            wait: None,
        }
    }

    /// Handles one input, and appends its effects to `out`.
    pub fn step(&mut self, now: Instant, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Message(link, ToCoordinator::Join(hello)) => self.on_join(now, link, hello, out),
            Input::Message(link, ToCoordinator::Report(report)) => {
                self.on_report(now, link, report, out);
            }
            Input::Message(link, ToCoordinator::LogState(report)) => {
                self.on_log_state(link);
                self.on_report(now, link, report, out);
            }
            Input::Message(link, ToCoordinator::GetLeader { client, wants_progress }) => {
                self.on_client(link, Client { name: client, wants_progress }, out);
            }
            Input::Closed(link) => self.on_closed(now, link),
            Input::Tick => {}
        }
        self.check_health(now, out);
        self.suggest_leader(now, out);
        self.announce_wait(now, out);
    }

    /// The live servers, in order of id.
    fn view(&self) -> Vec<u64> {
        self.servers.iter().filter(|(_, server)| server.is_alive).map(|(id, _)| *id).collect()
    }

    fn on_join(&mut self, now: Instant, link: LinkId, hello: Hello, out: &mut Vec<Output>) {
        match (hello.member, hello.cluster) {
            (Some(id), Some(cluster)) => self.on_rejoin(now, link, id, cluster, hello, out),
            _ => self.on_first_join(now, link, hello, out),
        }
    }

    /// Handles the join of a server with data. Its stored identity is trusted.
    fn on_rejoin(
        &mut self,
        now: Instant,
        link: LinkId,
        id: u64,
        cluster: u64,
        hello: Hello,
        out: &mut Vec<Output>,
    ) {
        out.push(Output::Event(Event::ServerJoining(id)));
        match self.cluster {
            Some(Cluster::Known(known)) if known != cluster => {
                return refuse(link, "the server belongs to a different cluster", out);
            }
            _ => self.cluster = Some(Cluster::Known(cluster)),
        }
        for (gathered, _) in std::mem::take(&mut self.gathering).into_values() {
            refuse(gathered, "the server has no data, but the cluster already exists", out);
        }
        let most = self.settings.num_servers.max(SERVERS_KNOWN_MAX);
        if most <= self.servers.len() && !self.servers.contains_key(&id) {
            return refuse(link, "the coordinator has reached its limit of servers", out);
        }
        let before = self.servers.get(&id);
        if before.is_some_and(|server| server.has_failed) {
            out.push(Output::Event(Event::ServerRecovered(id)));
        }
        self.is_view_stale |= before.is_none_or(|server| !server.is_alive);
        let mut server = Server::new(link, hello, now);
        server.is_alive = true;
        server.report = before.map(|server| server.report.clone()).unwrap_or_default();
        server.has_joined = before.is_some_and(|server| server.has_joined);
        self.servers.insert(id, server);
        self.server_links.insert(link, id);
        out.push(Output::Server(link, ToServer::Joined {}));
    }

    /// Handles the join of a server without data. Once the cluster exists, such a server is
    /// rejected, because it may have lost its data after voting.
    fn on_first_join(&mut self, now: Instant, link: LinkId, hello: Hello, out: &mut Vec<Output>) {
        if self.cluster.is_some() {
            let count = self.settings.num_servers;
            let why = format!(
                "coordinator cannot accept this server: all {count} servers have joined; a server \
                 is added to the running cluster with kvraft server --join ENDPOINTS; for a new \
                 cluster, stop all servers, delete their data directories and restart the \
                 coordinator"
            );
            return refuse(link, &why, out);
        }
        // No ids have been announced yet, so a restarted server may replace its earlier entry.
        self.gathering.retain(|_, (_, known)| known.peer != hello.peer);
        let id =
            hello.member.filter(|id| self.is_id_available(*id)).unwrap_or_else(|| self.free_id());
        if let Some(other) = self.gathering.insert(id, (link, hello)) {
            // Another waiting server was given this id without requesting it. Give that server a
            // free id instead.
            self.gathering.insert(self.free_id(), other);
        }
        out.push(Output::Event(Event::ServerWaiting(id)));
        if self.gathering.len() == self.settings.num_servers {
            self.form_cluster(now, out);
        }
    }

    /// Whether a requested member id is valid and no other waiting server has requested it.
    fn is_id_available(&self, id: u64) -> bool {
        let holder = self.gathering.get(&id);
        (1..=ID_MAX).contains(&id) && holder.is_none_or(|(_, other)| other.member != Some(id))
    }

    fn free_id(&self) -> u64 {
        (1..).find(|id| !self.gathering.contains_key(id)).expect("ids never run out")
    }

    /// Sends the membership to all waiting servers.
    fn form_cluster(&mut self, now: Instant, out: &mut Vec<Output>) {
        let gathered = std::mem::take(&mut self.gathering);
        self.cluster = Some(Cluster::Gathered);
        let members: Vec<MemberEntry> =
            gathered.iter().map(|(id, (_, hello))| entry(*id, hello)).collect();
        for (id, (link, hello)) in gathered {
            let token = self.settings.token.clone();
            let members = members.clone();
            let welcome = Membership { member: id, token, members };
            out.push(Output::Server(link, ToServer::Welcome(welcome)));
            // The server must still create its data directory, so it counts as alive only once it
            // sends its first report.
            self.servers.insert(id, Server::new(link, hello, now));
            self.server_links.insert(link, id);
        }
    }

    fn on_report(&mut self, now: Instant, link: LinkId, report: Report, out: &mut Vec<Output>) {
        let Some(&id) = self.server_links.get(&link) else {
            return out.push(Output::Close(link));
        };
        let server = self.servers.get_mut(&id).expect("a server is never forgotten");
        server.link = Some(link);
        let term = report.term;
        let leads = report.leads;
        server.report = report;
        server.last_contact = now;
        if std::mem::take(&mut server.has_failed) {
            out.push(Output::Event(Event::ServerRecovered(id)));
        }
        self.is_view_stale |= !std::mem::replace(&mut server.is_alive, true);
        let is_new = std::mem::take(&mut server.is_new);
        server.has_joined = true;
        if is_new {
            out.push(Output::Event(Event::ServerJoined(id)));
            self.check_all_joined(out);
        }
        let is_newer = self.leader.is_none_or(|(known, _)| known < term);
        if leads && is_newer {
            self.on_leader(term, id, out);
        }
    }

    fn check_all_joined(&mut self, out: &mut Vec<Output>) {
        let joined = self.servers.values().filter(|server| server.has_joined).count();
        if self.have_all_joined || joined < self.settings.num_servers {
            return;
        }
        self.have_all_joined = true;
        out.push(Output::Event(Event::AllServersJoined));
        if let Some((_, leader)) = self.leader {
            self.notify_clients(leader, out);
        }
    }

    fn on_leader(&mut self, term: u64, id: u64, out: &mut Vec<Output>) {
        let before = self.leader.replace((term, id));
        let was_vacant = self.round.take().is_some();
        if before.is_some_and(|(_, before)| before == id) && !was_vacant {
            return;
        }
        out.push(Output::Event(Event::NewLeader(id)));
        self.notify_clients(id, out);
    }

    fn notify_clients(&self, leader: u64, out: &mut Vec<Output>) {
        for (link, client) in &self.clients {
            let client = client.name.clone();
            out.push(Output::Event(Event::LeaderTold { client, server: leader }));
            out.push(self.leader_message(*link, leader));
        }
    }

    /// Subscribes a client to leader changes. The client is notified once a leader is known, at
    /// each leader change, and when all servers have joined.
    fn on_client(&mut self, link: LinkId, client: Client, out: &mut Vec<Output>) {
        if self.clients.len() >= CLIENTS_MAX && !self.clients.contains_key(&link) {
            let why = "the coordinator has reached its limit of clients";
            out.push(Output::Client(link, ToClient::Refused(why.to_owned())));
            return out.push(Output::Close(link));
        }
        out.push(Output::Event(Event::LeaderAsked(client.name.clone())));
        if let Some((_, id)) = self.leader {
            out.push(Output::Event(Event::LeaderTold { client: client.name.clone(), server: id }));
            out.push(self.leader_message(link, id));
        }
        if let Some(awaited) = self.announced_wait()
            && client.wants_progress
        {
            out.push(Output::Client(link, ToClient::Waiting(awaited.to_owned())));
        }
        self.clients.insert(link, client);
    }

    fn leader_message(&self, link: LinkId, leader: u64) -> Output {
        let address = |id| self.servers.get(&id).map(|server: &Server| server.hello.client.clone());
        let client = address(leader).unwrap_or_default();
        let others = self.servers.keys().filter(|id| **id != leader);
        let endpoints =
            std::iter::once(client.clone()).chain(others.filter_map(|id| address(*id))).collect();
        let all_joined = self.have_all_joined;
        let info = LeaderInfo { server: leader, client, endpoints, all_joined };
        let identity = self.servers.get(&leader).and_then(|it| it.report.identity.clone());
        Output::Client(link, ToClient::Leader { info, identity })
    }

    /// Handles a closed connection, which indicates a process or network failure.
    fn on_closed(&mut self, now: Instant, link: LinkId) {
        self.clients.remove(&link);
        self.gathering.retain(|_, (gathering, _)| *gathering != link);
        self.server_links.remove(&link);
        for (id, server) in self.servers.iter_mut().filter(|(_, server)| server.link == Some(link))
        {
            let other = self.server_links.iter().rfind(|(_, owner)| *owner == id);
            server.link = other.map(|(other, _)| *other);
            // Start the reconnection grace period now. The server is not considered dead yet,
            // because it may reconnect immediately.
            server.last_contact = server.last_contact.max(now);
        }
    }
}

impl Server {
    fn new(link: LinkId, hello: Hello, now: Instant) -> Self {
        let link = Some(link);
        let report = Report::default();
        let is_alive = false;
        let is_new = true;
        let has_joined = false;
        let has_failed = false;
        Self { link, hello, report, last_contact: now, is_alive, is_new, has_joined, has_failed }
    }
}

fn entry(id: u64, hello: &Hello) -> MemberEntry {
    let Hello { name, peer, client, .. } = hello.clone();
    MemberEntry { id, name, peer, client }
}

/// The highest member id. Ids are stored in files whose format has only signed integers.
const ID_MAX: u64 = u64::MAX >> 1;

/// The maximum number of tracked servers, including learners.
const SERVERS_KNOWN_MAX: usize = 64;

fn refuse(link: LinkId, why: &str, out: &mut Vec<Output>) {
    out.push(Output::Event(Event::Refused(why.to_owned())));
    out.push(Output::Server(link, ToServer::Refused(why.to_owned())));
    out.push(Output::Close(link));
}

#[cfg(test)]
mod tests;
