//! Opens a connection to a peer port, and exchanges the greeting.
//!
//! Invariant: a timeout covers one step, never the whole handshake, whose duration depends on the
//! distance, on TLS, on the resolver and on whether the peer dials back.
//!
//! Connecting, the TLS handshake and the WebSocket handshake each have 2 s, doubling after a
//! timeout up to 8 s. The greeting has five times that, because the receiver may first connect
//! back. The lookup of a new name has 30 s.

use std::{fmt, io, net::SocketAddr, time::Duration};

use futures::{SinkExt, StreamExt};
use kvraft_base::{ClusterId, MemberId};
use kvraft_net::tls::Stream;
use tokio::{
    net::{TcpStream, UnixStream},
    time,
};
use tokio_tungstenite::tungstenite::{
    self, Message,
    client::IntoClientRequest as _,
    http::{HeaderValue, StatusCode},
};
use tokio_util::either::Either;

use super::{
    CLOSE_TIMEOUT, PeerTls,
    dial::{DialError, Socket},
    frame::{DESCRIBE_HEADER, Hello, HelloResponse, seal, unseal},
    is_tls_response, source_address, tcp, web_socket_config,
};
use crate::{config::UnixUrl, net::lookup::lookup};

/// The initial timeout of a step that takes one or two round trips.
pub(super) const STEP_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The timeout of such a step after repeated timeouts. A longer one would delay the reconnect if a
/// partition interrupts the step, because TCP backs off.
pub(super) const STEP_TIMEOUT_MAX: Duration = Duration::from_secs(8);

/// The timeout of a name lookup. The resolver normally gives up earlier. A lookup continues after
/// this timeout, and the next attempt uses its result.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// A step of the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Lookup,
    Connect,
    Tls,
    Upgrade,
    Greeting,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lookup => "name lookup",
            Self::Connect => "connect",
            Self::Tls => "TLS handshake",
            Self::Upgrade => "WebSocket handshake",
            Self::Greeting => "greeting",
        })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{step} timed out after {timeout:?}")]
pub(super) struct StepTimeout {
    step: Step,
    timeout: Duration,
}

impl StepTimeout {
    /// Whether the port had accepted the connection.
    pub(super) fn is_after_connect(&self) -> bool {
        !matches!(self.step, Step::Lookup | Step::Connect)
    }
}

impl Step {
    pub(super) async fn run<T>(
        self,
        timeout: Duration,
        step: impl Future<Output = T>,
    ) -> Result<T, StepTimeout> {
        time::timeout(timeout, step).await.map_err(|_| StepTimeout { step: self, timeout })
    }
}

/// The timeouts of one attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// For each step between the lookup and the greeting.
    pub(super) step: Duration,
    /// For the response to the greeting.
    pub(super) response: Duration,
}

impl Timeouts {
    /// For a greeting that the peer responds to immediately.
    pub(super) const fn each(step: Duration) -> Self {
        Self { step, response: step }
    }

    /// For a greeting that the peer may verify first, by dialling back in four steps of its own.
    pub(super) fn with_dial_back(step: Duration) -> Self {
        Self { step, response: step * 5 }
    }
}

/// Connects to a peer port, sends `hello`, and reads the answer.
pub(super) async fn exchange_hello(
    address: &str,
    tls: Option<&PeerTls>,
    hello: &Hello,
    timeouts: Timeouts,
) -> Result<(Socket, HelloResponse), DialError> {
    let (mut socket, _) = open(address, tls, timeouts.step, false).await?;
    let response = greet(&mut socket, hello, timeouts.response).await?;
    Ok((socket, response))
}

/// Connects to a peer port, and requests the server's members and identity. Also returns the socket
/// if it still accepts a greeting, which is not the case with a waiting server.
pub(super) async fn open_described(
    address: &str,
    tls: Option<&PeerTls>,
    step_timeout: Duration,
) -> Result<(HelloResponse, Option<Socket>), DialError> {
    let (mut socket, is_described) = open(address, tls, step_timeout, true).await?;
    if is_described {
        let description = Step::Greeting.run(step_timeout, read_response(&mut socket)).await??;
        return Ok((description, Some(socket)));
    }
    let request = Hello::new(ClusterId(0), MemberId::ZERO, MemberId::ZERO);
    let response = greet(&mut socket, &request, step_timeout).await?;
    close(socket).await;
    Ok((response, None))
}

/// Sends `hello`, and reads the response.
pub(super) async fn greet(
    socket: &mut Socket,
    hello: &Hello,
    timeout: Duration,
) -> Result<HelloResponse, DialError> {
    let exchange = async {
        socket.send(Message::Binary(seal(0, &hello.encode()))).await?;
        read_response(socket).await
    };
    Step::Greeting.run(timeout, exchange).await?
}

async fn read_response(socket: &mut Socket) -> Result<HelloResponse, DialError> {
    match socket.next().await.transpose()? {
        Some(Message::Binary(frame)) => Ok(HelloResponse::decode(unseal(0, frame)?)?),
        _ => Err(DialError::Closed),
    }
}

/// Closes a connection whose response has been received, so that an error does not matter.
pub(super) async fn close(mut socket: Socket) {
    drop(time::timeout(CLOSE_TIMEOUT, socket.close(None)).await);
}

/// Opens a WebSocket. Also returns whether the server has agreed to send its description.
async fn open(
    address: &str,
    tls: Option<&PeerTls>,
    step_timeout: Duration,
    wants_description: bool,
) -> Result<(Socket, bool), DialError> {
    let (stream, name, host) = match address.parse::<UnixUrl>() {
        Ok(url) => {
            let stream = Step::Connect.run(step_timeout, UnixStream::connect(url.path())).await?;
            // A path is not a valid host in a URL.
            (Either::Right(stream.map_err(DialError::Connect)?), socket_name(&url), "localhost")
        }
        Err(_) => {
            let named = source_address::split(address).map_or(address, |(named, _)| named);
            (Either::Left(connect_tcp(address, step_timeout).await?), named.to_owned(), named)
        }
    };
    let stream = match tls {
        Some(tls) => {
            let secured = Step::Tls.run(step_timeout, tls.connector.connect(&name, stream));
            secured.await?.map_err(DialError::Tls)?
        }
        None => Stream::open(stream),
    };
    let mut request = format!("ws://{host}/kvraft/peer").into_client_request()?;
    if wants_description {
        request.headers_mut().insert(DESCRIBE_HEADER, HeaderValue::from_static("1"));
    }
    let config = Some(web_socket_config());
    let upgrade = tokio_tungstenite::client_async_with_config(request, stream, config);
    let upgraded = Step::Upgrade.run(step_timeout, upgrade).await?;
    let (socket, response) = upgraded.map_err(|error| match error {
        tungstenite::Error::Http(response) if response.status() == StatusCode::FORBIDDEN => {
            let body = String::from_utf8_lossy(response.body().as_deref().unwrap_or_default());
            let reason = body.lines().next().unwrap_or("its log has the reason");
            DialError::Refused(format!("HTTP 403: {reason}"))
        }
        _ if tls.is_none() && is_tls_response(&error) => DialError::NeedsTls,
        _ => error.into(),
    })?;
    Ok((socket, response.headers().contains_key(DESCRIBE_HEADER)))
}

/// The name for which the server at a Unix socket needs a certificate. As in etcd's client, it is
/// the socket's file name.
pub(super) fn socket_name(url: &UnixUrl) -> String {
    url.path().file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns the socket addresses to connect to.
async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    match source_address::split(address) {
        Some((_, target)) => Ok(vec![target]),
        None => lookup(address).await,
    }
}

async fn connect_tcp(address: &str, timeout: Duration) -> Result<TcpStream, DialError> {
    let targets = Step::Lookup.run(LOOKUP_TIMEOUT, resolve(address)).await?;
    let connecting = tcp::connect(targets.map_err(DialError::Connect)?, || resolve(address));
    Step::Connect.run(timeout, connecting).await?.map_err(DialError::Connect)
}
