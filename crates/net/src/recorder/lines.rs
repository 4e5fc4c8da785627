//! The line protocol between a coordinator and its clients. Each line holds one message, prefixed
//! with a token if the sender has tracing enabled.
//!
//! Invariant: a line that exceeds the size limit closes the connection.

use std::{io, time::Duration};

use kvraft_base::Address;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, ReadHalf, WriteHalf,
    },
    net::{TcpStream, lookup_host},
    time::timeout,
};

use crate::{
    recorder::wire::invalid_data,
    tls::{Connector, Stream, TlsSettings},
};

/// The timeout for connecting to one address. It excludes the name lookup, which only the resolver
/// limits.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// Interval between TCP keepalive probes. Linux drops the connection after nine unanswered probes.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Connects to `address`, a `host:port`, over TLS if it begins with `https://`. If the remote end
/// disappears silently, the connection closes within a minute.
///
/// # Errors
/// When the address is unreachable, connecting takes over 5 s, or either certificate is invalid.
pub async fn connect(address: &str, tls: &TlsSettings) -> io::Result<Stream> {
    let (address, has_tls) = match Address::new(address) {
        Address { scheme: Some("https"), target } => (target, true),
        _ => (address, false),
    };
    let stream = connect_tcp(address).await?;
    stream.set_nodelay(true)?;
    let probes = TcpKeepalive::new().with_time(KEEP_ALIVE_INTERVAL);
    SockRef::from(&stream).set_tcp_keepalive(&probes.with_interval(KEEP_ALIVE_INTERVAL))?;
    if !has_tls {
        return Ok(Stream::open(stream));
    }
    // Create a connector for each connection, so that renewed certificates take effect.
    let connector = Connector::new(tls, &[]).map_err(io::Error::other)?;
    connector.connect(address, stream).await
}

/// Tries the addresses of a host in order.
async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    let mut problem = io::Error::other("the name has no address");
    for address in lookup_host(address).await? {
        problem = match run_step("connect", CONNECT_TIME_MAX, TcpStream::connect(address)).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
    }
    Err(problem)
}

/// Runs `step` with a timeout, whose error contains `name`.
pub(crate) async fn run_step<T>(
    name: &str,
    time_max: Duration,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(time_max, step).await.unwrap_or_else(|_| {
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("{name} timed out after {time_max:?}")))
    })
}

/// A message and its optional trace token.
#[derive(Debug)]
pub struct Line<T> {
    /// The message.
    pub content: T,
    /// The base64-encoded trace token, which this module does not parse.
    pub token: Option<String>,
}

/// Reads lines.
#[derive(Debug)]
pub struct LineReader {
    from: BufReader<ReadHalf<Stream>>,
    size_bytes_max: usize,
    /// A partial line left by a cancelled read.
    partial: Vec<u8>,
}

impl LineReader {
    /// Creates a reader for lines of at most `size_bytes_max` bytes.
    #[must_use]
    pub fn new(from: ReadHalf<Stream>, size_bytes_max: usize) -> Self {
        Self { from: BufReader::new(from), size_bytes_max, partial: Vec::new() }
    }

    /// Reads the next message and parses it with `decode`. Returns `None` once the remote end has
    /// closed the connection. This method is cancel safe: the next call resumes a partial line.
    ///
    /// # Errors
    /// When the connection fails or the line is malformed.
    pub async fn read<T>(
        &mut self,
        decode: impl Fn(&str) -> Result<T, String>,
    ) -> io::Result<Option<Line<T>>> {
        let room = self.size_bytes_max.saturating_sub(self.partial.len());
        let room = u64::try_from(room).unwrap_or(u64::MAX);
        (&mut self.from).take(room).read_until(b'\n', &mut self.partial).await?;
        let bytes = std::mem::take(&mut self.partial);
        if bytes.is_empty() {
            return Ok(None);
        }
        if bytes.last() != Some(&b'\n') {
            return Err(invalid_data("line is too long or truncated"));
        }
        let line = String::from_utf8(bytes).map_err(|error| invalid_data(&error.to_string()))?;
        let (token, text) = match line.strip_prefix('@').and_then(|rest| rest.split_once(' ')) {
            Some((token, text)) => (Some(token.to_owned()), text),
            None => (None, line.as_str()),
        };
        Ok(Some(Line { content: decode(text).map_err(|error| invalid_data(&error))?, token }))
    }
}

/// Prefixes `line` with the trace token, if there is one.
#[must_use]
pub fn with_token(token: Option<String>, line: &str) -> String {
    match token {
        Some(token) => format!("@{token} {line}"),
        None => line.to_owned(),
    }
}

/// Sends a line, which must include its newline.
///
/// # Errors
/// When the connection fails.
pub async fn write_line(writer: &mut WriteHalf<Stream>, line: &str) -> io::Result<()> {
    writer.write_all(line.as_bytes()).await?;
    writer.flush().await
}

#[cfg(test)]
mod tests {
    use tokio::{io::split, net::TcpListener};

    use super::*;

    #[expect(clippy::unnecessary_wraps, reason = "the signature of a decoder")]
    fn text(line: &str) -> Result<String, String> {
        Ok(line.trim_end().to_owned())
    }

    async fn pair() -> (LineReader, WriteHalf<Stream>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let near = connect(&address, &TlsSettings::default()).await.unwrap();
        let (far, _) = listener.accept().await.unwrap();
        (LineReader::new(split(near).0, 16), split(Stream::open(far)).1)
    }

    #[tokio::test]
    async fn cancelled_read_keeps_the_partial_line() {
        let (mut reader, mut writer) = pair().await;
        write_line(&mut writer, "@a b").await.unwrap();
        let soon = Duration::from_millis(50);
        timeout(soon, reader.read(text)).await.unwrap_err();
        write_line(&mut writer, "c\n").await.unwrap();
        let line = reader.read(text).await.unwrap().unwrap();
        assert_eq!((line.token.as_deref(), line.content.as_str()), (Some("a"), "bc"));
    }

    #[tokio::test]
    async fn size_limit_applies_across_cancelled_reads() {
        let (mut reader, mut writer) = pair().await;
        write_line(&mut writer, "0123456789").await.unwrap();
        let soon = Duration::from_millis(50);
        timeout(soon, reader.read(text)).await.unwrap_err();
        write_line(&mut writer, "0123456789\n").await.unwrap();
        let error = reader.read(text).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
