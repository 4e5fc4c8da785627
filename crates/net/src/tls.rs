//! TLS for servers, clients and peers, with files that are reloaded when they change.
//!
//! rustls runs the protocol. OpenSSL handles certificates and keys, so that kvraft accepts the
//! certificates that etcd accepts.
//!
//! Invariants:
//! - neither [`Acceptor`] nor [`Connector`] falls back to plain text;
//! - every handshake has a deadline and verifies the peer's certificate; sessions are not resumed;
//! - changed files apply to new connections within [`LOOK_INTERVAL`]. An unusable certificate, key
//!   or CA file leaves the previous one in use. An unusable revocation list rejects all handshakes.
//!
//! As in etcd, an established connection stays open when its certificate is revoked or expires.

mod certificate;
mod certificate_cache;
mod chain;
mod client_certificate;
mod credentials;
mod expiry;
mod files;
mod https;
mod key_exchange;
mod profile;
mod rejection;
mod reload;
mod revocation;
mod self_check;
mod settings;
mod signature;
mod stream;
#[cfg(test)]
mod tests;
mod verifier;
mod versions;

use std::{
    io::{self, ErrorKind},
    sync::Arc,
    time::Duration,
};

use kvraft_base::Address;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};

pub use self::{
    client_certificate::ClientCertificate,
    credentials::generate_certificate,
    expiry::{EXPIRY_NOTICE, Expiry},
    https::https_config,
    profile::Purpose,
    rejection::{Reason, Rejection},
    reload::LOOK_INTERVAL,
    self_check::{own_certificate_problems, revocation_warnings},
    settings::{TlsError, TlsSettings},
    stream::Stream,
    versions::TlsVersion,
};
use self::{credentials::Credentials, verifier::Verifier};

/// Longest time that a handshake may take.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Accepts connections over TLS.
#[derive(Debug)]
pub struct Acceptor(Box<Credentials>);

impl Acceptor {
    /// Reads the files. `protocols` are the ALPN protocols that clients may choose, such as `h2`.
    ///
    /// # Errors
    /// [`TlsError`], which names the file.
    pub fn new(settings: &TlsSettings, protocols: &[&str]) -> Result<Self, TlsError> {
        Ok(Self(Box::new(Credentials::for_server(settings, protocols)?)))
    }

    /// Performs the handshake.
    ///
    /// # Errors
    /// [`ErrorKind::UnexpectedEof`] if the client closed the connection, as a port probe does.
    /// Other errors describe the cause and the fix.
    pub async fn accept<S>(&self, stream: S) -> io::Result<Stream>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        Ok(self.accept_with_certificate(stream).await?.0)
    }

    /// Performs the handshake. If the client has presented a trusted certificate, also returns it.
    ///
    /// # Errors
    /// As [`Acceptor::accept`].
    pub async fn accept_with_certificate<S>(
        &self,
        stream: S,
    ) -> io::Result<(Stream, Option<ClientCertificate>)>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let verifier = self.0.verifier(None);
        let handshake = async {
            let (start, shares) = key_exchange::read_client_hello(stream).await?;
            let config = self.0.server_config(Arc::clone(&verifier), &shares);
            start.into_stream(Arc::new(config.map_err(io::Error::other)?)).await
        };
        let stream = complete(&verifier, handshake).await?;
        let presented = verifier.accepted();
        let presented = presented.map(|it| ClientCertificate::new(it.clone(), self.0.is_own(it)));
        Ok((Stream::open(stream), presented))
    }
}

/// Connects to servers over TLS.
#[derive(Debug)]
pub struct Connector(Box<Credentials>);

impl Connector {
    /// Reads the files. `protocols` are the ALPN protocols that the server may choose.
    ///
    /// # Errors
    /// [`TlsError`], which names the file.
    pub fn new(settings: &TlsSettings, protocols: &[&str]) -> Result<Self, TlsError> {
        Ok(Self(Box::new(Credentials::for_client(settings, protocols)?)))
    }

    /// Performs the handshake with the server at `address`, a `host:port`. The server's certificate
    /// must be valid for that host.
    ///
    /// # Errors
    /// The error describes the cause and the fix.
    pub async fn connect<S>(&self, address: &str, stream: S) -> io::Result<Stream>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        Ok(self.connect_with_expiry(address, stream).await?.0)
    }

    /// Performs the handshake, and also returns the expiry of the server's certificate.
    ///
    /// # Errors
    /// As [`Connector::connect`].
    pub async fn connect_with_expiry<S>(
        &self,
        address: &str,
        stream: S,
    ) -> io::Result<(Stream, Option<Expiry>)>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let verifier = self.0.verifier(Some(host(address)));
        let config = self.0.client_config(Arc::clone(&verifier)).map_err(io::Error::other)?;
        let handshake = TlsConnector::from(Arc::new(config)).connect(server_name(address)?, stream);
        let stream = complete(&verifier, handshake).await?;
        Ok((Stream::open(stream), verifier.accepted().map(Expiry::of)))
    }
}

/// Extracts the host from `host:port`. Unlike [`ServerName`], it keeps a trailing dot.
fn host(address: &str) -> &str {
    Address::new(address).host()
}

fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = host(address);
    ServerName::try_from(host.to_owned()).map_err(|_| {
        io::Error::new(ErrorKind::InvalidData, format!("{host:?} is not a valid host name"))
    })
}

async fn complete<T>(
    verifier: &Verifier,
    handshake: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    match timeout(HANDSHAKE_MAX, handshake).await {
        Ok(result) => result.map_err(|error| verifier.explain(error)),
        Err(_) => {
            let text = format!("no TLS handshake within {HANDSHAKE_MAX:?}");
            Err(io::Error::new(ErrorKind::TimedOut, text))
        }
    }
}
