//! The tracing server, which collects records from nodes and writes them to two files.
//!
//! Invariants:
//! - both files contain each of a node's records once, in the order of its own counter. Duplicates
//!   are dropped. If other nodes reference lost records of a killed node, `RecordsLost`
//!   placeholders fill the gap;
//! - the JSON file has the nodes' own clocks. The ShiViz file has clocks of its own, which are
//!   valid at all times, whichever processes were killed or restarted;
//! - a restarted node resumes from its previous clock;
//! - accepted records reach the files within a second, or immediately when the server stops. In
//!   the ShiViz file, a record whose causes have not arrived takes up to three seconds;
//! - a node that sends invalid data is disconnected, without affecting the others.
//!
//! Limitations: nodes are not authenticated unless client certificates are required, so the server
//! listens on loopback by default. A restart begins new files and resets the known clocks.

mod files;
mod nodes;

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use kvraft_net::recorder::wire::{Frame, Reader, Writer, invalid_data};
use kvraft_net::tls::{Stream, TlsSettings};
use kvraft_trace::{clock, record::Record, shiviz};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{ReadHalf, split},
    sync::mpsc,
    task::JoinHandle,
    time::timeout,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::{
    files::{Output, keep_earlier_traces, write_records},
    nodes::{Batch, Nodes},
};
use crate::{
    config::listen_address,
    net::{listener::Remote, service_port::ServicePort},
};

/// The configuration of a tracing server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct CollectorConfig {
    /// The listen address for nodes.
    #[serde(deserialize_with = "listen_address")]
    pub listen: SocketAddr,
    /// The output file for the trace as JSON lines.
    pub output_file: PathBuf,
    /// The output file for the trace in ShiViz's format.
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

/// Further settings of a tracing server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CollectorOptions {
    omits_tokens: bool,
}

impl CollectorOptions {
    /// Leaves the token records out of the ShiViz file. The other records keep their causal order,
    /// and the JSON file stays complete. The default is `false`.
    #[must_use]
    pub fn omit_tokens(mut self, omits_tokens: bool) -> Self {
        self.omits_tokens = omits_tokens;
        self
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
    /// The trace of an earlier run cannot be renamed.
    #[error("cannot rename the earlier trace {path}: {error}; move it, or choose another file")]
    Rename {
        /// The file.
        path: PathBuf,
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
    stop: DropGuard,
    accepting: JoinHandle<()>,
    writing: JoinHandle<Result<u64, CollectorError>>,
}

/// Maximum number of connected nodes.
const CONNECTIONS_MAX: usize = 1024;

/// Maximum number of batches queued for writing. Beyond this, senders wait.
const BATCHES_MAX: usize = 64;

/// Timeout for a new connection to identify itself.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

impl Collector {
    /// Starts the server on the current runtime, with TLS if `tls` has a certificate. Existing
    /// traces are renamed.
    ///
    /// # Errors
    /// [`CollectorError`].
    pub async fn start(
        tls: &TlsSettings,
        config: CollectorConfig,
        options: CollectorOptions,
    ) -> Result<Self, CollectorError> {
        let address = config.listen;
        let port = ServicePort::bind("node", address, tls);
        let port = port.map_err(|error| CollectorError::Listen { address, error })?;
        keep_earlier_traces([&config.output_file, &config.shiviz_output_file])?;
        let json = Output::create(config.output_file, "")?;
        let shiviz = Output::create(config.shiviz_output_file, &format!("{}\n\n", shiviz::HEADER))?;
        let (to_files, batches) = mpsc::channel(BATCHES_MAX);
        let local_address = port.address;
        let stop = CancellationToken::new();
        let live = shiviz::LiveLog::new(options.omits_tokens);
        let writing = tokio::spawn(write_records(json, shiviz, live, batches));
        let accepting = tokio::spawn(accept(port, to_files, stop.clone()));
        Ok(Self { local_address, stop: stop.drop_guard(), accepting, writing })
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
        let result = (&mut self.writing).await.expect("writing does not panic");
        if let Err(CollectorError::File { path, error }) = &result {
            // Awaiting a finished task again panics, so the next call gets a copy of the error.
            let error = io::Error::new(error.kind(), error.to_string());
            let copy = CollectorError::File { path: path.clone(), error };
            self.writing = tokio::spawn(std::future::ready(Err(copy)));
        }
        result.map(drop)
    }

    /// Closes all connections, flushes the files, and returns the number of records.
    ///
    /// # Errors
    /// [`CollectorError::File`].
    pub async fn stop(self) -> Result<u64, CollectorError> {
        drop(self.stop);
        self.accepting.await.expect("accepting does not panic");
        self.writing.await.expect("writing does not panic")
    }
}

/// Accepts and serves nodes until the server stops.
async fn accept(mut port: ServicePort, files: mpsc::Sender<Batch>, stop: CancellationToken) {
    let nodes = Arc::new(Mutex::new(Nodes::default()));
    let shared = (Arc::clone(&nodes), files.clone());
    let handle = move |stream, from: Remote, _| async move {
        let (nodes, files) = shared;
        let mut identity = String::new();
        let ended = receive_records(stream, &nodes, &files, &mut identity).await;
        nodes.lock().disconnect(&identity);
        match ended {
            Err(error) if !is_closed_by_node(&error) => {
                tracing::warn!(%from, identity, %error, "node connection failed");
            }
            _ => tracing::info!(%from, identity, "node disconnected"),
        }
    };
    stop.run_until_cancelled(port.serve(CONNECTIONS_MAX, handle)).await;
    port.close().await;
    let lost = nodes.lock().final_placeholders();
    // The send fails only if the file writer has failed, and that task reports its own error.
    drop(files.send(lost).await);
}

/// A node that stops closes its connection without waiting for the last acknowledgement.
fn is_closed_by_node(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}

/// Serves one node's connection. Sets `identity` after the handshake, so that the caller has it
/// even after an error.
async fn receive_records(
    stream: Stream,
    nodes: &Mutex<Nodes>,
    files: &mpsc::Sender<Batch>,
    identity: &mut String,
) -> io::Result<()> {
    let (reader, writer) = split(stream);
    let mut reader = Reader::new(reader);
    let mut writer = Writer::new(writer);
    *identity = match read_hello(&mut reader).await {
        Ok(Some(identity)) => identity,
        Ok(None) => return Ok(()),
        Err(error) => {
            writer.write(&Frame::Refused(error.to_string())).await?;
            return Err(error);
        }
    };
    let (session, clock) = nodes.lock().register(identity)?;
    tracing::info!(identity, own = clock.get(identity), "node connected");
    writer.write(&Frame::Welcome(clock)).await?;
    while let Some(frame) = reader.read().await? {
        let lines = match frame {
            Frame::Records(lines) => lines,
            Frame::Bye => return Ok(()),
            _ => return Err(invalid_data("unexpected frame type")),
        };
        let parsed =
            Record::from_json_lines(&lines).map_err(|error| invalid_data(&error.to_string()));
        // Reserve queue space first, so that accepted records always reach the writer, in order.
        let permit =
            files.reserve().await.map_err(|_| io::Error::other("the trace files are closed"))?;
        let appended = parsed.and_then(|records| {
            let mut nodes = nodes.lock();
            let (batch, own) = nodes.append(identity, session, records)?;
            permit.send(batch);
            Ok(own)
        });
        match appended {
            Ok(own) => writer.write(&Frame::Taken(own)).await?,
            Err(error) => {
                writer.write(&Frame::Refused(error.to_string())).await?;
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Reads the node's identity from its `Hello` frame.
async fn read_hello(reader: &mut Reader<ReadHalf<Stream>>) -> io::Result<Option<String>> {
    match timeout(HELLO_TIMEOUT, reader.read()).await?? {
        None => Ok(None),
        Some(Frame::Hello(identity)) if clock::is_identity(&identity) => Ok(Some(identity)),
        Some(Frame::Hello(_)) => {
            Err(invalid_data("an identity must be one word of at most 128 bytes"))
        }
        Some(_) => Err(invalid_data("the first frame must be a handshake")),
    }
}

#[cfg(test)]
mod restart_tests;
#[cfg(test)]
mod tests;
