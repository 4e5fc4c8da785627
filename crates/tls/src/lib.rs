//! TLS for both ends of a connection, with files that are read again when they change.
//!
//! Why apart: servers, clients and the connections between servers need the same, and clients know
//! no server's code.
//!
//! Invariants:
//! - an [`Acceptor`] says nothing in plain text, and a [`Connector`] does not fall back to it;
//! - every handshake has a deadline, and checks the other side's certificate anew: nobody resumes
//!   a session that began before a certificate was revoked;
//! - a change of the files counts for new connections, within [`LOOK_INTERVAL`]. Files that cannot
//!   be used change nothing, and are complained about once.
//!
//! What it lacks: connections that are open stay so when a certificate is revoked or expires.

mod der;
mod expiry;
mod fresh;
mod material;
mod name;
mod revocation;
mod settings;
mod stream;
mod trust;
mod versions;

use std::{
    io::{self, ErrorKind},
    net::Ipv6Addr,
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tokio_rustls::{
    TlsAcceptor, TlsConnector,
    rustls::{
        self, CertificateError, ClientConfig, CommonState, InvalidMessage, ServerConfig,
        pki_types::ServerName,
    },
};

use self::{expiry::moment, fresh::Fresh, name::common_name};
pub use self::{
    fresh::LOOK_INTERVAL,
    settings::{TlsError, TlsSettings},
    stream::Stream,
    versions::TlsVersion,
};

/// Longest time that a handshake may take.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Accepts connections over TLS.
#[derive(Debug)]
pub struct Acceptor {
    config: Fresh<ServerConfig>,
    allowed_cn: Vec<String>,
}

impl Acceptor {
    /// Reads the files. `protocols` are those that clients may choose from, as in `h2` (ALPN);
    /// with none, the subject is not brought up.
    ///
    /// # Errors
    /// [`TlsError`], which names the file.
    pub fn new(settings: &TlsSettings, protocols: &[&str]) -> Result<Self, TlsError> {
        let allowed_cn = settings.allowed_cn.clone();
        let (files, settings, protocols) = (settings.files(), settings.clone(), alpn(protocols));
        let make = move || material::server_config(&settings, &protocols);
        Ok(Self { config: Fresh::new(files, make)?, allowed_cn })
    }

    /// Performs the handshake.
    ///
    /// # Errors
    /// [`ErrorKind::UnexpectedEof`] when the other side has left without a word, as a probe of the
    /// port does. Otherwise what is wrong with it, in words.
    pub async fn accept(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> io::Result<Stream> {
        Ok(self.accept_named(stream).await?.0)
    }

    /// Performs the handshake, and returns the common name of the other side's certificate, too, if
    /// it has shown one that a CA of ours has signed.
    ///
    /// # Errors
    /// As [`Acceptor::accept`].
    pub async fn accept_named(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> io::Result<(Stream, Option<String>)> {
        let accepting = TlsAcceptor::from(self.config.get()).accept(stream);
        let stream = in_time(accepting).await?;
        let connection = stream.get_ref().1;
        check_name(connection, &self.allowed_cn)?;
        let name = name_of(connection).filter(|name| !name.is_empty());
        Ok((Stream::open(stream), name))
    }
}

/// Connects to servers over TLS.
#[derive(Debug)]
pub struct Connector {
    config: Fresh<ClientConfig>,
    allowed_cn: Vec<String>,
}

impl Connector {
    /// Reads the files. `protocols` are those that the server may choose from.
    ///
    /// # Errors
    /// [`TlsError`], which names the file.
    pub fn new(settings: &TlsSettings, protocols: &[&str]) -> Result<Self, TlsError> {
        let allowed_cn = settings.allowed_cn.clone();
        let (files, settings, protocols) = (settings.files(), settings.clone(), alpn(protocols));
        let make = move || material::client_config(&settings, &protocols);
        Ok(Self { config: Fresh::new(files, make)?, allowed_cn })
    }

    /// Performs the handshake with the server at `address`, a `host:port`: its certificate must be
    /// for that host.
    ///
    /// # Errors
    /// What is wrong with the server, in words.
    pub async fn connect(
        &self,
        address: &str,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> io::Result<Stream> {
        let connecting = TlsConnector::from(self.config.get()).connect(host(address)?, stream);
        let stream = in_time(connecting).await?;
        check_name(stream.get_ref().1, &self.allowed_cn)?;
        Ok(Stream::open(stream))
    }
}

fn alpn(protocols: &[&str]) -> Vec<Vec<u8>> {
    protocols.iter().map(|name| name.as_bytes().to_vec()).collect()
}

/// The name that the certificate of the server at `host:port` must have.
fn host(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    if let Some(Ok(address)) = bare.map(str::parse::<Ipv6Addr>) {
        return Ok(ServerName::IpAddress(address.into()));
    }
    ServerName::try_from(host.to_owned())
        .map_err(|_| invalid(format!("{host:?} is no name that a certificate could be for")))
}

async fn in_time<T>(handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match timeout(HANDSHAKE_MAX, handshake).await {
        Ok(done) => done.map_err(in_words),
        Err(_) => {
            let text = format!("no TLS handshake within {HANDSHAKE_MAX:?}");
            Err(io::Error::new(ErrorKind::TimedOut, text))
        }
    }
}

/// The library calls plain text a corrupt message, and says anew every second how long ago a
/// certificate has expired.
fn in_words(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    match inner {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            invalid("it speaks plain text, and this connection needs TLS".to_owned())
        }
        Some(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
            not_after,
            ..
        })) => invalid(format!("its certificate has expired on {}", moment(*not_after).date())),
        _ => error,
    }
}

/// Certificates are only there if they were verified.
fn name_of(connection: &CommonState) -> Option<String> {
    common_name(connection.peer_certificates()?.first()?)
}

fn check_name(connection: &CommonState, allowed: &[String]) -> io::Result<()> {
    if allowed.is_empty() {
        return Ok(());
    }
    let name = name_of(connection).unwrap_or_default();
    if allowed.contains(&name) {
        return Ok(());
    }
    Err(invalid(format!("its certificate has the common name {name:?}, which is not allowed")))
}

fn invalid(text: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::pki_types::UnixTime;

    use super::*;

    /// The text is always the same, so that it is logged once.
    #[test]
    fn who_has_an_expired_certificate_is_told_the_day() {
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        for now in [86_400, 90_000] {
            let why = CertificateError::ExpiredContext { time: at(now), not_after: at(86_399) };
            let error = io::Error::other(rustls::Error::InvalidCertificate(why));
            assert_eq!(in_words(error).to_string(), "its certificate has expired on 1970-01-01");
        }
    }

    /// Whatever stands before the port is what the certificate must be for.
    #[test]
    fn hosts_are_taken_from_addresses() {
        for (address, expected) in [
            ("localhost:2379", Some("localhost")),
            ("127.0.0.1:2379", Some("127.0.0.1")),
            ("[::1]:2379", Some("::1")),
            ("a b:1", None),
            (":1", None),
        ] {
            let found = host(address).ok().map(|name| name.to_str().into_owned());
            assert_eq!(found.as_deref(), expected, "{address}");
        }
    }
}
