//! The servers under test, with optional TLS and authentication.

use std::{io, num::NonZeroU32, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use kvraft_base::Address;
use kvraft_client::{Client, Error};
use kvraft_net::tls::{Connector, Stream, TlsSettings};
use tokio::net::TcpStream;
use tonic::codegen::http::{HeaderValue, Uri};

/// Timeout for a server's first response.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A server and its connection settings.
#[derive(Clone)]
pub struct Server {
    pub(crate) uri: Uri,
    tls: Option<Arc<Connector>>,
    pub(crate) token: Option<HeaderValue>,
}

/// Probes the endpoints, logs in with a name and password if given, and assigns a server to each of
/// `connection_count` connections, round-robin. Passes unreachable endpoints to `on_skipped`.
pub async fn connect(
    endpoints: &[String],
    tls: Option<&TlsSettings>,
    login: Option<(String, String)>,
    connection_count: NonZeroU32,
    on_skipped: impl Fn(&str),
) -> Result<Vec<Server>> {
    let mut reachable = Vec::new();
    let mut last_error = anyhow!("no endpoint is given");
    for name in endpoints {
        let builder = tls.cloned().map_or_else(Client::builder, |tls| Client::builder().tls(tls));
        let builder = builder.connect_timeout(PROBE_TIMEOUT).request_timeout(PROBE_TIMEOUT);
        let client = builder.endpoints([name]).build()?;
        let (endpoint, _) = client.endpoints().next().expect("the client has one endpoint");
        match client.status(endpoint).await {
            // A rejection also proves that the server is reachable.
            Ok(_) | Err(Error::Refused { .. }) => reachable.push((Server::new(name, tls)?, client)),
            Err(error) => {
                on_skipped(name);
                last_error = anyhow::Error::new(error).context(format!("endpoint {name}"));
            }
        }
    }
    let (_, client) = reachable.first().ok_or(last_error).context("no server can be reached")?;
    let token = log_in(client, login).await?;
    let servers = reachable.iter().cycle().take(connection_count.get() as usize);
    Ok(servers.map(|(server, _)| Server { token: token.clone(), ..server.clone() }).collect())
}

async fn log_in(client: &Client, login: Option<(String, String)>) -> Result<Option<HeaderValue>> {
    let Some((name, password)) = login else { return Ok(None) };
    match client.auth().authenticate(name, password).await {
        Ok(response) => Ok(Some(response.token.parse().context("invalid auth token")?)),
        // Authentication is disabled, so no token is needed.
        Err(Error::Refused { message, .. }) if message.contains("is not enabled") => Ok(None),
        Err(error) => Err(error).context("logging in"),
    }
}

impl Server {
    pub(crate) fn new(name: &str, tls: Option<&TlsSettings>) -> Result<Self> {
        let url = Address::new(name).to_url(if tls.is_some() { "https" } else { "http" });
        let has_tls = Address::new(&url).scheme == Some("https");
        let connector = || Connector::new(&tls.cloned().unwrap_or_default(), &["h2"]);
        Ok(Self {
            uri: url.parse().with_context(|| format!("endpoint {name:?}"))?,
            tls: has_tls.then(connector).transpose()?.map(Arc::new),
            token: None,
        })
    }

    /// Opens a new raw connection.
    pub(crate) async fn connect(&self) -> io::Result<Stream> {
        let address = self.uri.authority().map_or("", |authority| authority.as_str());
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        match &self.tls {
            Some(tls) => tls.connect(address, stream).await,
            None => Ok(Stream::open(stream)),
        }
    }
}
