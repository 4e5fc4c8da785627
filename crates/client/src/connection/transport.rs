//! Lazy connections, and the classification of their errors.

use std::{
    error::Error as _,
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};

use kvraft_base::Address;
use kvraft_coord::ClusterIdentity;
use kvraft_net::tls::Connector;
use kvraft_proto::METADATA_OUTCOME;
use kvraft_session::Failure;
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tonic::{
    ConnectError, Status,
    metadata::MetadataValue,
    transport::{Channel, Endpoint},
};

use crate::connection::dialer::{Dialer, ExpectedCluster, LastFailure, root_cause};

/// The flow control window of a response, and so the most that an unread watch buffers. It allows
/// 200 Mbit/s at a round trip of 300 ms.
const STREAM_WINDOW_SIZE_BYTES: u32 = 8 << 20;

/// A configured server and its connections.
#[derive(Debug)]
pub(crate) struct Server {
    /// The address as configured.
    pub(crate) name: String,
    endpoint: Endpoint,
    /// The path of a `unix://` or `unixs://` endpoint.
    socket: Option<Arc<Path>>,
    pub(crate) connect_timeout: Duration,
    tls: Option<Arc<Connector>>,
    pub(crate) expected_cluster: ExpectedCluster,
    /// One channel per runtime.
    channels: Mutex<Vec<RuntimeChannel>>,
}

/// A connection, which ends with the runtime that created it.
#[derive(Debug)]
struct RuntimeChannel {
    runtime: runtime::Id,
    channel: Channel,
    /// Detects that the runtime has shut down: shutdown drops the channel's `Dialer`, which holds
    /// the last strong reference. Comparing runtime ids is not enough, because a later runtime may
    /// reuse the id.
    liveness: Weak<LastFailure>,
}

impl Server {
    /// Creates a server entry, which connects over TLS if `tls` is set.
    pub(crate) fn new(
        name: &str,
        connect_timeout: Duration,
        tls: Option<Arc<Connector>>,
        expected_cluster: Option<&ClusterIdentity>,
    ) -> Result<Self, String> {
        let (address, socket) = match Address::new(name) {
            address if address.is_tcp() => (address.target, None),
            // HTTP/2 needs an authority, which servers ignore.
            address if address.is_unix() => {
                ("localhost:2379", Some(Path::new(address.target).into()))
            }
            Address { scheme, .. } => {
                let scheme = scheme.unwrap_or_default();
                return Err(format!(
                    "scheme {scheme} is not supported, use http, https, unix or unixs"
                ));
            }
        };
        let scheme = if tls.is_some() { "https" } else { "http" };
        let uri = format!("{scheme}://{address}");
        let endpoint = Endpoint::from_shared(uri).map_err(|error| error.to_string())?;
        if endpoint.uri().port_u16().is_none() {
            return Err("expected a port from 1 to 65535, as in 127.0.0.1:2379".to_owned());
        }
        // A stalled kvraft server fails this client's calls at once, instead of holding them.
        let endpoint = endpoint.user_agent("kvraft").map_err(|error| error.to_string())?;
        let endpoint = endpoint
            // Use the largest HTTP/2 connection window, so that unread watches do not block the
            // rest of the connection. Each stream has its own window.
            .initial_connection_window_size(Some((1 << 31) - 1))
            .initial_stream_window_size(STREAM_WINDOW_SIZE_BYTES)
            // etcd disconnects clients that ping more often than every five seconds.
            .http2_keep_alive_interval(Duration::from_secs(10))
            .keep_alive_timeout(Duration::from_secs(5));
        let name = name.to_owned();
        let channels = Mutex::default();
        let expected_cluster = Arc::new(Mutex::new(expected_cluster.cloned()));
        Ok(Self { name, endpoint, socket, connect_timeout, tls, expected_cluster, channels })
    }

    /// Returns the channel, which reconnects automatically. The first call needs a tokio runtime.
    pub(crate) fn channel(&self) -> Channel {
        let runtime = Handle::try_current().ok().map(|runtime| runtime.id());
        let mut channels = self.channels.lock();
        channels.retain(|known| known.liveness.strong_count() > 0);
        let is_ours = |known: &&RuntimeChannel| runtime.is_none_or(|id| id == known.runtime);
        if let Some(known) = channels.iter().find(is_ours) {
            return known.channel.clone();
        }
        let dialer = Dialer::new(self.connect_timeout, self.tls.clone())
            .with_socket(self.socket.clone())
            .expecting(Arc::clone(&self.expected_cluster));
        let liveness = dialer.liveness();
        let channel = self.endpoint.connect_with_connector_lazy(dialer);
        if let Some(runtime) = runtime {
            channels.push(RuntimeChannel { runtime, channel: channel.clone(), liveness });
        }
        channel
    }

    /// Describes a failed call, with a hint if the port uses another protocol.
    pub(crate) fn describe(&self, status: &Status) -> String {
        let text = describe(status);
        // This error results from parsing an HTTP/1 or TLS response as HTTP/2.
        if status.source().is_none() || !text.contains("frame with invalid size") {
            return text;
        }
        let advice = match self.tls {
            Some(_) => "this port does not speak gRPC",
            None => {
                "this port does not speak gRPC in plain text. Check the port; if it needs TLS, write \
                 https:// before the address"
            }
        };
        format!("{text}: {advice}")
    }
}

/// Whether an endpoint uses TLS. The scheme decides; without one, TLS is used if it is configured.
pub(crate) fn needs_tls(endpoint: &str, has_settings: bool) -> bool {
    Address::new(endpoint).has_tls().unwrap_or(has_settings)
}

/// Classifies a failed call by whether the request may have been applied.
pub(crate) fn classify(status: &Status) -> Failure {
    let mut source = status.source();
    if source.is_none() {
        // A status without a source error came from the server, not from the local transport.
        let code = u32::try_from(i32::from(status.code())).expect("gRPC codes are not negative");
        // A kvraft server's outcome metadata is more precise than the code and message.
        return match status.metadata().get(METADATA_OUTCOME).map(MetadataValue::as_bytes) {
            Some(b"failed") => Failure::of_unapplied(code, status.message()),
            Some(b"unknown") => Failure::Unknown,
            _ => Failure::of_answer(code, status.message()),
        };
    }
    while let Some(cause) = source {
        // Over HTTP/2, hyper cancels only unsent requests, for example after the server has
        // announced its shutdown.
        let is_canceled = cause.downcast_ref().is_some_and(hyper::Error::is_canceled);
        if is_canceled || cause.is::<ConnectError>() {
            return Failure::NotSent;
        }
        source = cause.source();
    }
    Failure::Unknown
}

/// The message of a failed call: the server's message, or the local root cause.
pub(crate) fn describe(status: &Status) -> String {
    let Some(cause) = status.source() else {
        return if status.message().is_empty() {
            status.code().description().to_owned()
        } else {
            status.message().to_owned()
        };
    };
    root_cause(cause).to_string()
}
