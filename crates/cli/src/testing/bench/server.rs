//! Connections to the measured servers, with optional TLS and authentication.

use std::{io, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use kvraft_client::{Client, Error};
use kvraft_tls::{Connector, Stream};
use tokio::net::TcpStream;
use tonic::{
    Request, Status,
    codegen::http::Uri,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport,
};

use super::BenchArgs;
use crate::common::{connection::addresses, diagnosis::advice};

/// Timeout for a server's first response.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

/// A server and its connection settings.
#[derive(Clone)]
pub(super) struct Server {
    client: Client,
    pub(super) uri: Uri,
    tls: Option<Arc<Connector>>,
    pub(super) token: Option<Token>,
}

/// A channel that attaches the auth token, if any, to each request.
pub(super) type Channel = InterceptedService<transport::Channel, ShowToken>;

type Token = MetadataValue<Ascii>;

#[derive(Clone, Debug)]
pub(super) struct ShowToken(Option<Token>);

impl Interceptor for ShowToken {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// Returns one server per connection. Skips unreachable servers with a warning.
pub(super) async fn reachable(args: &BenchArgs) -> Result<Vec<Server>> {
    let mut reachable = Vec::new();
    let mut last_error = None;
    for name in &addresses(&args.endpoints) {
        let server = Server::new(args, name)?;
        match server.answers().await {
            Ok(()) => reachable.push(server),
            Err(error) => {
                eprintln!("cannot connect to {name}, going on without it");
                last_error = Some(anyhow::Error::new(error).context(format!("endpoint {name}")));
            }
        }
    }
    let Some(first) = reachable.first() else {
        let error = last_error.unwrap_or_else(|| anyhow::Error::msg("no endpoint is given"));
        let error = error.context("no server can be reached");
        return Err(match advice(&format!("{error:#}")) {
            Some(advice) => anyhow::anyhow!("{error:#}\n{advice}"),
            None => error,
        });
    };
    let token = log_in(args, &first.client).await?;
    reachable.iter_mut().for_each(|server| server.token.clone_from(&token));
    Ok(reachable.iter().cycle().take(args.connection_count() as usize).cloned().collect())
}

async fn log_in(args: &BenchArgs, client: &Client) -> Result<Option<Token>> {
    let Some((name, password)) = args.user.login()? else { return Ok(None) };
    match client.auth().authenticate(name, password.0).await {
        Ok(answer) => Ok(Some(answer.token.parse().context("the token")?)),
        // Authentication is disabled, so no token is needed.
        Err(Error::Refused { message, .. }) if message.contains("is not enabled") => Ok(None),
        Err(error) => Err(error).context("logging in"),
    }
}

impl Server {
    pub(super) fn new(args: &BenchArgs, name: &str) -> Result<Self> {
        let client = args.tls.apply(Client::builder()).endpoints([name]);
        let client = client.connect_timeout(ANSWER_TIME_MAX).request_timeout(ANSWER_TIME_MAX);
        let settings = args.tls.settings();
        let (scheme, address) = match name.split_once("://") {
            Some(parts) => parts,
            None => (if settings.is_some() { "https" } else { "http" }, name),
        };
        let is_secure = scheme == "https";
        let tls = is_secure.then(|| Connector::new(&settings.unwrap_or_default(), &["h2"]));
        let uri = format!("{scheme}://{address}").parse();
        Ok(Self {
            client: client.build()?,
            uri: uri.with_context(|| format!("endpoint {name:?}"))?,
            tls: tls.transpose()?.map(Arc::new),
            token: None,
        })
    }

    async fn answers(&self) -> Result<(), Error> {
        let (endpoint, _) = self.client.endpoints().next().expect("it was given one");
        match self.client.status(endpoint).await {
            // A rejection also proves that the server is reachable.
            Ok(_) | Err(Error::Refused { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Opens a new raw connection.
    pub(super) async fn connect(&self) -> io::Result<Stream> {
        let address = self.uri.authority().map_or("", |authority| authority.as_str());
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        match &self.tls {
            Some(tls) => tls.connect(address, stream).await,
            None => Ok(Stream::open(stream)),
        }
    }
}

/// Opens channels for the gRPC library.
pub(super) async fn channels(args: &BenchArgs, servers: &[Server]) -> Result<Vec<Channel>> {
    let mut channels = Vec::new();
    for Server { uri, token, .. } in servers {
        // A client has a single connection, so each channel needs its own client.
        let server = Server::new(args, &uri.to_string())?;
        server.answers().await.context("opening connections")?;
        let (endpoint, _) = server.client.endpoints().next().expect("it was given one");
        let channel = server.client.channel(endpoint);
        channels.push(InterceptedService::new(channel, ShowToken(token.clone())));
    }
    Ok(channels)
}
