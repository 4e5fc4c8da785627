//! The IO layer of [`kvraft_coord::Coordinator`]: listeners for servers and clients, connections,
//! and a clock.
//!
//! Invariants:
//! - one task runs the coordinator, and connections only relay lines;
//! - a connection that sends invalid data or does not read is closed, without affecting the others.
//!
//! Limitations: clients and servers are not authenticated unless certificates are required, so the
//! coordinator listens on loopback by default. A new server trusts the coordinator's member list as
//! it would its own configuration.

mod member;
mod reporter;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    time::{Duration, Instant as StdInstant},
};

use kvraft_base::Instant;
use kvraft_coord::{
    Coordinator, Input, LINE_SIZE_BYTES_MAX, LinkId, Output, Settings, ToClient, ToCoordinator,
    ToServer, decode, encode,
};
use kvraft_net::recorder::{
    Sender,
    lines::{LineReader, with_token, write_line},
};
use kvraft_net::tls::{Stream, TlsSettings};
use serde::{Deserialize, Serialize};
use tokio::{io::split, sync::mpsc, task::JoinSet, time::MissedTickBehavior};

pub(crate) use self::member::CoordinatorLink;
pub use self::member::{CoordError, Joined, join_coordinator};
use self::reporter::{OptionalTracer, console_line, trace_action};
use crate::{
    config::listen_address,
    net::{listener::Remote, service_port::ServicePort},
    observe::tracer::Tracer,
};

/// The configuration of a coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct CoordConfig {
    /// The number of servers in the cluster, from 1 to 7.
    pub num_servers: usize,
    /// The number of consecutive missed reports after which a server is considered dead. At least
    /// 1.
    pub lost_msgs_thresh: u32,
    /// How often a report is expected, in milliseconds: the servers' `heartbeat-interval`.
    pub report_interval_ms: u64,
    /// The listen address for servers.
    #[serde(deserialize_with = "listen_address")]
    pub listen_servers: SocketAddr,
    /// The listen address for clients.
    #[serde(deserialize_with = "listen_address")]
    pub listen_clients: SocketAddr,
    /// The tracing server's address, as `host:port`. Without it, tracing is disabled.
    pub tracing_server: Option<String>,
    /// The coordinator's name in traces.
    pub tracing_identity: String,
    /// For tests: the interval in milliseconds at which every server receives a hint that the
    /// leader has failed, even if it has not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lie_interval_ms: Option<u64>,
}

impl Default for CoordConfig {
    fn default() -> Self {
        Self {
            num_servers: 3,
            lost_msgs_thresh: 3,
            report_interval_ms: 100,
            listen_servers: SocketAddr::from(([127, 0, 0, 1], 23_002)),
            listen_clients: SocketAddr::from(([127, 0, 0, 1], 23_009)),
            tracing_server: None,
            tracing_identity: "coord".to_owned(),
            lie_interval_ms: None,
        }
    }
}

impl CoordConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// A message that names the key.
    pub fn validate(&self) -> Result<(), String> {
        let max = kvraft_base::limits::VOTERS_MAX;
        if self.num_servers == 0 || self.num_servers > max {
            return Err(format!("num-servers = {}: must be from 1 to {max}", self.num_servers));
        }
        if self.lost_msgs_thresh == 0 {
            return Err("lost-msgs-thresh = 0: must be at least 1".to_owned());
        }
        if !(1..=60_000).contains(&self.report_interval_ms) {
            let given = self.report_interval_ms;
            return Err(format!("report-interval-ms = {given}: must be from 1 to 60000"));
        }
        if self.lie_interval_ms == Some(0) {
            return Err("lie-interval-ms = 0: must be at least 1".to_owned());
        }
        Ok(())
    }
}

/// A running coordinator.
#[derive(Debug)]
pub struct CoordServer {
    servers: SocketAddr,
    clients: SocketAddr,
    tasks: JoinSet<()>,
    trace_sender: Option<Sender>,
}

/// Maximum number of connections, for servers and for clients each.
const CONNECTIONS_MAX: usize = 4096;

/// Maximum number of lines queued for a connection. A slower reader is disconnected.
const LINES_MAX: usize = 64;

/// Maximum number of queued inputs. Beyond this, connections wait.
const INPUTS_MAX: usize = 1024;

enum TaskInput {
    Opened(LinkId, mpsc::Sender<String>),
    /// A message and its tracing token.
    Message(LinkId, ToCoordinator, Option<String>),
    Closed(LinkId),
    Tick,
}

/// The side of the protocol that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Servers,
    Clients,
}

impl CoordServer {
    /// Starts the coordinator on the current runtime, with TLS if `tls` has a certificate. The same
    /// certificate is presented to the tracing server. `tell` prints human-readable progress.
    ///
    /// # Errors
    /// The address and the cause, if an address is unavailable or the TLS settings are invalid.
    pub async fn start(
        tls: TlsSettings,
        config: CoordConfig,
        token: String,
        tell: fn(&str),
    ) -> io::Result<Self> {
        let bind = |role, address| {
            ServicePort::bind(role, address, &tls).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot listen on {address}: {error}"))
            })
        };
        let ports =
            [bind("server", config.listen_servers)?, bind("client", config.listen_clients)?];
        let [servers, clients] = ports.each_ref().map(|port| port.address);
        let tracer = config.tracing_server.as_ref().map(|_| {
            Tracer::of_coordinator(&config.tracing_identity, crate::os::random_u64() >> 1)
        });
        let traced = tracer.as_deref().zip(config.tracing_server);
        let trace_sender = traced.map(|(tracer, address)| tracer.start_sender(address, tls));
        let report_interval = Duration::from_millis(config.report_interval_ms);
        let CoordConfig { num_servers, lost_msgs_thresh, .. } = config;
        let settings = Settings { num_servers, lost_msgs_thresh, report_interval, token };
        let (sender, inputs) = mpsc::channel(INPUTS_MAX);
        let mut tasks = JoinSet::new();
        for (port, role) in ports.into_iter().zip([Role::Servers, Role::Clients]) {
            tasks.spawn(accept(port, role, sender.clone()));
        }
        let task = CoordTask {
            coordinator: Coordinator::new(settings),
            links: BTreeMap::new(),
            tracing_clients: BTreeSet::new(),
            tracer: OptionalTracer(tracer),
            print: tell,
            lie_interval: config.lie_interval_ms.map(Duration::from_millis),
        };
        tasks.spawn(task.run(inputs, report_interval / 4));
        Ok(Self { servers, clients, tasks, trace_sender })
    }

    /// The bound listen address for servers.
    #[must_use]
    pub fn servers_address(&self) -> SocketAddr {
        self.servers
    }

    /// The bound listen address for clients.
    #[must_use]
    pub fn clients_address(&self) -> SocketAddr {
        self.clients
    }

    /// Closes all connections, and flushes records to the tracing server if it is reachable.
    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
        if let Some(sender) = self.trace_sender {
            sender.stop().await;
        }
    }
}

struct CoordTask {
    coordinator: Coordinator,
    links: BTreeMap<LinkId, mpsc::Sender<String>>,
    /// Clients that have sent a trace token. Only these clients get trace tokens in their
    /// responses.
    tracing_clients: BTreeSet<LinkId>,
    tracer: OptionalTracer,
    print: fn(&str),
    lie_interval: Option<Duration>,
}

impl CoordTask {
    async fn run(mut self, mut inputs: mpsc::Receiver<TaskInput>, tick: Duration) {
        let began = StdInstant::now();
        let mut ticks = tokio::time::interval(tick.max(Duration::from_millis(1)));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Without `lie_interval`, this timer is never polled, so its period does not matter.
        let mut false_hints =
            tokio::time::interval(self.lie_interval.unwrap_or(Duration::from_secs(3600)));
        let mut out = Vec::new();
        loop {
            let input = tokio::select! {
                input = inputs.recv() => input,
                _ = ticks.tick() => Some(TaskInput::Tick),
                _ = false_hints.tick(), if self.lie_interval.is_some() => {
                    self.send_false_hints();
                    continue;
                }
            };
            let input = match input {
                None => return,
                Some(TaskInput::Opened(link, lines)) => {
                    self.links.insert(link, lines);
                    continue;
                }
                Some(TaskInput::Message(link, message, token)) => {
                    self.tracer.receive(token.as_deref());
                    if token.is_some() && matches!(message, ToCoordinator::GetLeader { .. }) {
                        self.tracing_clients.insert(link);
                    }
                    Input::Message(link, message)
                }
                Some(TaskInput::Closed(link)) => {
                    self.links.remove(&link);
                    self.tracing_clients.remove(&link);
                    Input::Closed(link)
                }
                Some(TaskInput::Tick) => Input::Tick,
            };
            let elapsed = u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX);
            self.coordinator.step(Instant(elapsed), input, &mut out);
            out.drain(..).for_each(|output| self.execute(output));
        }
    }

    fn execute(&mut self, output: Output) {
        match output {
            Output::Server(link, message) => {
                // These go to servers that have not joined and are not tracing yet, so they carry
                // no trace token.
                let is_new = matches!(
                    message,
                    ToServer::Welcome(_) | ToServer::Refused(_) | ToServer::Waiting(_)
                );
                self.send(link, self.attach_token(!is_new, &encode(&message)));
            }
            Output::Client(link, message) => {
                let is_progress = matches!(message, ToClient::Waiting(_));
                let is_traced = self.tracing_clients.contains(&link) && !is_progress;
                self.send(link, self.attach_token(is_traced, &encode(&message)));
            }
            Output::Close(link) => drop(self.links.remove(&link)),
            Output::Event(event) => {
                if let Some(line) = console_line(&event) {
                    (self.print)(&line);
                }
                if let Some(action) = trace_action(&event) {
                    self.tracer.record(&action);
                }
            }
        }
    }

    fn attach_token(&self, is_traced: bool, line: &str) -> String {
        with_token(if is_traced { self.tracer.token() } else { None }, line)
    }

    /// Queues a line. If the queue is full, drops its sender, which closes the connection.
    fn send(&mut self, link: LinkId, line: String) {
        let Some(lines) = self.links.get(&link) else { return };
        if lines.try_send(line).is_err() {
            self.links.remove(&link);
        }
    }

    /// For tests: sends every server a false hint that the leader has failed. The hint always names
    /// server 1.
    fn send_false_hints(&mut self) {
        let hint = encode(&ToServer::LeaderLost { leader: 1 });
        let links: Vec<LinkId> =
            self.links.keys().copied().filter(|link| is_server(*link)).collect();
        links.into_iter().for_each(|link| self.send(link, hint.clone()));
    }
}

/// Server connections have even numbers, and client connections odd ones.
fn is_server(link: LinkId) -> bool {
    link.0.is_multiple_of(2)
}

async fn accept(mut port: ServicePort, role: Role, inputs: mpsc::Sender<TaskInput>) {
    let handle = move |stream, from: Remote, number: u64| async move {
        // Servers get even ids and clients get odd ones, as `is_server` expects.
        let link = LinkId(2 * number + u64::from(role == Role::Clients));
        if let Err(error) = relay(stream, role, link, &inputs).await {
            tracing::info!(%from, %error, "connection closed");
        }
        // Ignore a send error: it happens only at shutdown, when the coordinator task has ended.
        drop(inputs.send(TaskInput::Closed(link)).await);
    };
    port.serve(CONNECTIONS_MAX, handle).await;
}

/// Relays the lines of one connection in both directions, until either side closes it.
async fn relay(
    stream: Stream,
    role: Role,
    link: LinkId,
    inputs: &mpsc::Sender<TaskInput>,
) -> io::Result<()> {
    let (reader, mut writer) = split(stream);
    let (to_write, mut lines) = mpsc::channel(LINES_MAX);
    let closed = |_| io::Error::other("the coordinator is shutting down");
    inputs.send(TaskInput::Opened(link, to_write)).await.map_err(closed)?;
    let write = async {
        while let Some(line) = lines.recv().await {
            write_line(&mut writer, &line).await?;
        }
        Ok(())
    };
    let read = async {
        let mut reader = LineReader::new(reader, LINE_SIZE_BYTES_MAX);
        while let Some(message) = reader.read(decode::<ToCoordinator>).await? {
            let is_from_client = matches!(message.content, ToCoordinator::GetLeader { .. });
            if is_from_client != (role == Role::Clients) {
                return Err(io::Error::other("wrong port: servers and clients use different ones"));
            }
            let input = TaskInput::Message(link, message.content, message.token);
            inputs.send(input).await.map_err(closed)?;
        }
        Ok(())
    };
    tokio::select! {
        ended = write => ended,
        ended = read => ended,
    }
}

#[cfg(test)]
mod tests;
