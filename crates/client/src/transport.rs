//! Connections, made when first needed, and what their errors mean.

use std::{
    error::Error as _,
    path::Path,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use kvraft_proto::METADATA_OUTCOME;
use kvraft_session::Failure;
use kvraft_tls::Connector;
use tokio::runtime::{self, Handle};
use tonic::{
    Code, ConnectError, Status,
    metadata::MetadataValue,
    transport::{Channel, Endpoint},
};

use crate::dialer::{Dialer, LastFailure, root_cause};

/// One server of the list and its connection.
#[derive(Debug)]
pub(crate) struct Server {
    /// As the user wrote it.
    pub(crate) name: String,
    endpoint: Endpoint,
    /// The path of a `unix://` or `unixs://` endpoint.
    socket: Option<Arc<Path>>,
    connect_timeout: Duration,
    tls: Option<Arc<Connector>>,
    /// One for each runtime that uses it.
    channels: Mutex<Vec<RuntimeChannel>>,
}

/// A connection, which ends with the runtime in which it was made.
#[derive(Debug)]
struct RuntimeChannel {
    runtime: runtime::Id,
    channel: Channel,
    /// Gone when the runtime has ended. Another one may have its id then.
    life: Weak<LastFailure>,
}

impl Server {
    /// With `tls`, the connection is made over it.
    pub(crate) fn new(
        name: &str,
        connect_timeout: Duration,
        tls: Option<Arc<Connector>>,
    ) -> Result<Self, String> {
        let (address, socket) = match name.split_once("://") {
            None => (name, None),
            Some(("http" | "https", address)) => (address, None),
            // HTTP/2 needs an authority, which servers ignore.
            Some(("unix" | "unixs", path)) => ("localhost:2379", Some(Path::new(path).into())),
            Some((scheme, _)) => {
                return Err(format!(
                    "scheme {scheme} is not supported, use http, https, unix or unixs"
                ));
            }
        };
        let scheme = if tls.is_some() { "https" } else { "http" };
        let uri = format!("{scheme}://{address}");
        let endpoint = Endpoint::from_shared(uri).map_err(|error| error.to_string())?;
        if endpoint.uri().port_u16().is_none() {
            return Err("a port from 1 to 65535 is missing, as in 127.0.0.1:2379".to_owned());
        }
        let endpoint = endpoint
            // The greatest there is: watches that nobody reads must not hold up the rest of the
            // connection. Each stream has a window of its own.
            .initial_connection_window_size(Some((1 << 31) - 1))
            // etcd cuts off clients that ping more often than every five seconds.
            .http2_keep_alive_interval(Duration::from_secs(10))
            .keep_alive_timeout(Duration::from_secs(5));
        let channels = Mutex::default();
        Ok(Self { name: name.to_owned(), endpoint, socket, connect_timeout, tls, channels })
    }

    /// Its connection, which reconnects by itself. The first one needs a running tokio.
    pub(crate) fn channel(&self) -> Channel {
        let runtime = Handle::try_current().ok().map(|runtime| runtime.id());
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        channels.retain(|known| 0 < known.life.strong_count());
        let is_ours = |known: &&RuntimeChannel| runtime.is_none_or(|id| id == known.runtime);
        if let Some(known) = channels.iter().find(is_ours) {
            return known.channel.clone();
        }
        let dialer =
            Dialer::new(self.connect_timeout, self.tls.clone()).with_socket(self.socket.clone());
        let life = dialer.life();
        let channel = self.endpoint.connect_with_connector_lazy(dialer);
        let known = |runtime| RuntimeChannel { runtime, channel: channel.clone(), life };
        channels.extend(runtime.map(known));
        channel
    }

    /// What went wrong in a call to this server, with advice if its port speaks something else.
    pub(crate) fn describe(&self, status: &Status) -> String {
        let text = describe(status);
        // What HTTP/1 or TLS says, read as HTTP/2.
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

/// Whether an endpoint is spoken to over TLS: as its scheme says, or else if there are settings for
/// that.
pub(crate) fn needs_tls(endpoint: &str, has_settings: bool) -> bool {
    endpoint
        .split_once("://")
        .map_or(has_settings, |(scheme, _)| matches!(scheme, "https" | "unixs"))
}

/// gRPC's ResourceExhausted as a number.
const NO_ROOM: u32 = Code::ResourceExhausted as u32;

/// What a failed call says about the request.
pub(crate) fn classify(status: &Status) -> Failure {
    let mut source = status.source();
    if source.is_none() {
        // Only an answer of the server comes without a cause on our side.
        let code = u32::try_from(i32::from(status.code())).expect("gRPC codes are not negative");
        let failure = Failure::of_answer(code, status.message());
        // A kvraft server says more than the code and the words do.
        return match status.metadata().get(METADATA_OUTCOME).map(MetadataValue::as_bytes) {
            // No room: asking again at once brings the same. It is said before anybody looks whether an
            // earlier attempt was done.
            Some(b"failed") if failure == Failure::Unknown && code == NO_ROOM => Failure::Denied,
            Some(b"failed") if failure == Failure::Unknown => Failure::NotSent,
            Some(b"unknown") => Failure::Unknown,
            _ => failure,
        };
    }
    while let Some(cause) = source {
        // Over HTTP/2, hyper cancels only what it has not sent, for example when the server has announced
        // that it stops.
        let is_canceled = cause.downcast_ref().is_some_and(hyper::Error::is_canceled);
        if is_canceled || cause.is::<ConnectError>() {
            return Failure::NotSent;
        }
        source = cause.source();
    }
    Failure::Unknown
}

/// The text of a failed call: the server's own words, or the innermost cause on our side.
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
