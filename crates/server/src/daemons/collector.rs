//! The tracing server, which collects records from nodes and writes them to two files.
//!
//! Invariants:
//! - both files contain each of a node's records once, in the order of its own counter. Duplicates
//!   are dropped. If other nodes reference lost records of a killed node, `RecordsLost`
//!   placeholders fill the gap;
//! - a restarted node resumes from its previous clock;
//! - accepted records reach the files within a second, or immediately when the server stops;
//! - a node that sends invalid data is disconnected, without affecting the others.
//!
//! Limitations: nodes are not authenticated unless client certificates are required, so the server
//! listens on loopback by default. A restart truncates the files and resets the known clocks.

mod files;
mod nodes;

use std::{
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use kvraft_tls::{Stream, TlsSettings};
use kvraft_trace::{clock, record::Record};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{ReadHalf, split},
    net::TcpListener,
    sync::{mpsc, watch},
    task::{JoinHandle, JoinSet},
    time::timeout,
};

use self::{
    files::{Files, write_records},
    nodes::{Batch, Nodes},
};
use crate::{
    config::listen_address,
    net::listener::{Gate, Listener, Port, Remote, Socket, tcp},
    observe::tracer::wire::{Frame, Reader, Writer},
};

/// The configuration of a tracing server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct CollectorConfig {
    /// The listen address for nodes.
    #[serde(deserialize_with = "listen_address")]
    pub listen: SocketAddr,
    /// The trace, as JSON lines.
    pub output_file: PathBuf,
    /// The trace, for ShiViz.
    pub shiviz_output_file: PathBuf,
}

impl Default for CollectorConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 23_000)),
            output_file: "trace_output.log".into(),
            shiviz_output_file: "shiviz_output.log".into(),
        }
    }
}

/// The reason why a tracing server failed to start or to continue.
#[derive(Debug, thiserror::Error)]
pub enum CollectorError {
    /// The address is in use or is not local.
    #[error("cannot listen for nodes on {address}: {error}")]
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The OS error.
        error: io::Error,
    },
    /// A file cannot be written.
    #[error("cannot write {path}: {error}")]
    File {
        /// The file.
        path: PathBuf,
        /// The OS error.
        error: io::Error,
    },
}

/// A running tracing server.
#[derive(Debug)]
pub struct Collector {
    local_address: SocketAddr,
    stopping: watch::Sender<bool>,
    accepting: JoinHandle<()>,
    writing: JoinHandle<Result<u64, CollectorError>>,
}

/// Maximum number of connected nodes.
const CONNECTIONS_MAX: usize = 1024;

/// Maximum number of batches queued for writing. Beyond this, senders wait.
const BATCHES_MAX: usize = 64;

/// Timeout for a new connection to identify itself.
const HELLO_MAX: Duration = Duration::from_secs(5);

/// Timeout for connections to close at shutdown.
const END_MAX: Duration = Duration::from_secs(1);

/// State shared by all connections.
struct Shared {
    gate: Gate,
    nodes: Mutex<Nodes>,
    stop: watch::Receiver<bool>,
}

impl Collector {
    /// Starts the server on the current runtime. Existing files are overwritten.
    ///
    /// # Errors
    /// [`CollectorError`].
    pub async fn start(config: CollectorConfig) -> Result<Self, CollectorError> {
        Self::start_over(&TlsSettings::default(), config).await
    }

    /// Starts the server, with TLS if `tls` has a certificate.
    ///
    /// # Errors
    /// As [`Collector::start`].
    pub async fn start_over(
        tls: &TlsSettings,
        config: CollectorConfig,
    ) -> Result<Self, CollectorError> {
        let address = config.listen;
        let failed = |error| CollectorError::Listen { address, error };
        let gate = Gate::new(tls).map_err(|error| failed(io::Error::other(error)))?;
        let (listener, local_address) = tcp::bind(address).map_err(failed)?;
        let files = Files::create(&config)?;
        let (to_files, batches) = mpsc::channel(BATCHES_MAX);
        let stopping = watch::Sender::new(false);
        let shared = Shared { gate, nodes: Mutex::default(), stop: stopping.subscribe() };
        let writing = tokio::spawn(write_records(files, batches));
        let accepting = tokio::spawn(accept(listener, Arc::new(shared), to_files));
        Ok(Self { local_address, stopping, accepting, writing })
    }

    /// The bound listen address.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// Waits until writing the files fails, and returns the error.
    ///
    /// # Errors
    /// [`CollectorError::File`].
    pub async fn failed(&mut self) -> Result<(), CollectorError> {
        (&mut self.writing).await.expect("writing does not panic").map(drop)
    }

    /// Closes all connections, flushes the files, and returns the number of records.
    ///
    /// # Errors
    /// [`CollectorError::File`].
    pub async fn stop(self) -> Result<u64, CollectorError> {
        self.stopping.send_replace(true);
        self.accepting.await.expect("accepting does not panic");
        self.writing.await.expect("writing does not panic")
    }
}

/// Accepts and serves nodes until the server stops.
async fn accept(listener: TcpListener, shared: Arc<Shared>, files: mpsc::Sender<Batch>) {
    let mut listener = Listener::new(vec![Port::Tcp(listener)], "nodes");
    let mut nodes = JoinSet::new();
    let mut stop = shared.stop.clone();
    loop {
        let (stream, from) = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stop.wait_for(|stop| *stop) => break,
        };
        while nodes.try_join_next().is_some() {}
        if CONNECTIONS_MAX <= nodes.len() {
            tracing::warn!(%from, "too many nodes are connected: refused");
            continue;
        }
        nodes.spawn(serve(stream, from, Arc::clone(&shared), files.clone()));
    }
    let ended = async { while nodes.join_next().await.is_some() {} };
    if timeout(END_MAX, ended).await.is_err() {
        tracing::warn!("connections of nodes did not end in time and were cut");
    }
    let lost = shared.nodes().last_lost();
    // If the writer has failed, it has already reported the error.
    drop(files.send(lost).await);
}

/// Serves one node until it goes, sends rubbish, or the server stops.
async fn serve(stream: Socket, from: Remote, shared: Arc<Shared>, files: mpsc::Sender<Batch>) {
    let mut stop = shared.stop.clone();
    let mut identity = String::new();
    let ended = tokio::select! {
        ended = converse(stream, &shared, &files, &mut identity) => {
            shared.nodes().left(&identity);
            ended
        }
        _ = stop.wait_for(|stop| *stop) => Ok(()),
    };
    match ended {
        Ok(()) => tracing::info!(%from, identity, "a node has gone"),
        Err(error) => tracing::warn!(%from, identity, "a node's connection ended: {error}"),
    }
}

async fn converse(
    stream: Socket,
    shared: &Shared,
    files: &mpsc::Sender<Batch>,
    identity: &mut String,
) -> io::Result<()> {
    let (reader, writer) = split(shared.gate.let_in(stream).await?);
    let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
    *identity = match greeting(&mut reader).await {
        Ok(Some(identity)) => identity,
        Ok(None) => return Ok(()),
        Err(error) => {
            writer.write(&Frame::Refused(error.to_string())).await?;
            return Err(error);
        }
    };
    let (session, clock) = shared.nodes().welcome(identity)?;
    tracing::info!(identity, own = clock.get(identity), "a node has come");
    writer.write(&Frame::Welcome(clock)).await?;
    while let Some(frame) = reader.read().await? {
        let lines = match frame {
            Frame::Records(lines) => lines,
            Frame::Bye => return Ok(()),
            _ => return Err(rubbish("a frame that nodes do not send")),
        };
        let taken = records_in(&lines);
        // Reserve queue space first, so that accepted records always reach the writer, in order.
        let room = files.reserve().await.map_err(|_| io::Error::other("the files are closed"))?;
        let taken = taken.and_then(|records| {
            let mut nodes = shared.nodes();
            let (batch, own) = nodes.take(identity, session, records)?;
            room.send(batch);
            Ok(own)
        });
        match taken {
            Ok(own) => writer.write(&Frame::Taken(own)).await?,
            Err(error) => {
                writer.write(&Frame::Refused(error.to_string())).await?;
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Parses exactly one record per line.
fn records_in(lines: &str) -> io::Result<Vec<Record>> {
    let records = (1..).zip(lines.lines()).map(|(number, line)| Record::from_json(line, number));
    records.collect::<Result<_, _>>().map_err(|error| rubbish(&error.to_string()))
}

/// Reads the node's identity from its `Hello` frame.
async fn greeting(reader: &mut Reader<ReadHalf<Stream>>) -> io::Result<Option<String>> {
    match timeout(HELLO_MAX, reader.read()).await {
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
        Ok(Ok(None)) => Ok(None),
        Ok(Ok(Some(Frame::Hello(identity)))) if clock::is_identity(&identity) => Ok(Some(identity)),
        Ok(Ok(Some(Frame::Hello(_)))) => Err(rubbish("a node's name is one word of 128 bytes")),
        Ok(Ok(Some(_))) => Err(rubbish("a node names itself first")),
        Ok(Err(error)) => Err(error),
    }
}

fn rubbish(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

impl Shared {
    fn nodes(&self) -> std::sync::MutexGuard<'_, Nodes> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
