//! Reads `/metrics` and `/readyz` from a server's client address.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use http_body_util::{BodyExt as _, Limited};
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use kvraft_base::Address;
use kvraft_client::diagnosis::without_scheme;
use kvraft_net::tls::{Connector, Expiry, Stream, TlsSettings};
use tokio::{
    net::{TcpStream, UnixStream},
    time::timeout,
};

use crate::health::Metrics;

const METRICS_SIZE_BYTES_MAX: usize = 8 << 20;

/// Reads the metrics and the readiness of one server.
#[derive(Clone, Debug)]
pub struct Scraper {
    address: String,
    tls: Option<Arc<Connector>>,
}

/// The response to one request.
struct Page {
    status: StatusCode,
    text: String,
    /// The expiry of the server's certificate.
    expiry: Option<Expiry>,
    /// The times of the request and the response, in seconds since the Unix epoch.
    read_between: Option<(f64, f64)>,
}

impl Scraper {
    /// Takes an endpoint and the TLS settings of its client.
    ///
    /// # Errors
    /// A TLS file is unusable.
    pub fn new(address: &str, tls: Option<&TlsSettings>) -> Result<Self> {
        let connector = || Connector::new(&tls.cloned().unwrap_or_default(), &["http/1.1"]);
        let tls = uses_tls(address, tls).then(connector).transpose()?.map(Arc::new);
        Ok(Self { address: address.to_owned(), tls })
    }

    /// Reads the metrics over a new connection.
    ///
    /// # Errors
    /// The cause, as text.
    pub async fn scrape(&self, time_max: Duration) -> Result<Arc<Metrics>, String> {
        let page = self.get("/metrics", time_max).await.map_err(|error| format!("{error:#}"))?;
        if !page.status.is_success() {
            return Err(page.status.to_string());
        }
        let mut metrics = Metrics::parse(&page.text);
        metrics.presented_expiry = page.expiry;
        metrics.read_between = page.read_between;
        Ok(Arc::new(metrics))
    }

    /// Requests `/readyz` over a new connection.
    ///
    /// # Errors
    /// The server is not ready, with the results of its checks, or does not respond.
    pub async fn check_ready(&self, time_max: Duration) -> Result<()> {
        let Page { status, text, .. } = self.get("/readyz", time_max).await?;
        let checks = text.trim_end().replace('\n', "; ").replace(char::is_control, "");
        ensure!(status.is_success(), "{status}: {checks}");
        Ok(())
    }

    async fn get(&self, path: &str, time_max: Duration) -> Result<Page> {
        timeout(time_max, self.fetch(path)).await.context("timed out").flatten()
    }

    /// Uses HTTP/1, because etcd treats every plain-text HTTP/2 connection as gRPC.
    async fn fetch(&self, path: &str) -> Result<Page> {
        let address = Address::new(&self.address);
        let (stream, name) = if address.is_unix() {
            let file = address.target;
            (
                Stream::open(UnixStream::connect(file).await?),
                file.rsplit('/').next().unwrap_or(file),
            )
        } else {
            let name = without_scheme(&self.address);
            (Stream::open(TcpStream::connect(name).await?), name)
        };
        let (stream, expiry) = match &self.tls {
            Some(tls) => tls.connect_with_expiry(name, stream).await?,
            None => (stream, None),
        };
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let request = Request::get(path).header(header::HOST, name).body(String::new())?;
        // The connection ends once `sender` is dropped. Its errors also fail the request.
        let fetch = async move {
            let response = sender.send_request(request).await?;
            let status = response.status();
            let body = Limited::new(response.into_body(), METRICS_SIZE_BYTES_MAX).collect().await;
            body.map(|body| (status, body.to_bytes())).map_err(|error| anyhow!("{error}"))
        };
        let now = || UNIX_EPOCH.elapsed().ok().map(|time| time.as_secs_f64());
        let sent = now();
        let (response, _closed) = tokio::join!(fetch, connection);
        let (status, body) = response?;
        let text = String::from_utf8_lossy(&body).into_owned();
        Ok(Page { status, text, expiry, read_between: sent.zip(now()) })
    }
}

/// Whether connections to an address use TLS. The scheme decides, and otherwise the settings.
#[must_use]
pub fn uses_tls(address: &str, tls: Option<&TlsSettings>) -> bool {
    Address::new(address).has_tls().unwrap_or_else(|| tls.is_some())
}
