//! Rewrites malformed `:authority` headers so that such clients can connect.
//!
//! etcd's clients put their dial target into HTTP/2's `:authority`. `etcdctl` 3.4 sends a URL
//! (`http://a:2379`), and etcd's client 3.5.0 a list (`#initially=[a:2379]`). gRPC's C library,
//! used by Python and C++, sends another kind of list (`a:2379,b:2379`), and others send an empty
//! value. These are invalid (RFC 9113 §8.3.1), so the HTTP/2 library resets the stream, and has no
//! setting to allow them.
//!
//! Like etcd, kvraft ignores the authority, so it changes a malformed one before the library
//! sees it. A plain-text value is overwritten. An empty or Huffman-coded one is renamed to a
//! regular header, since a request may omit its authority.
//!
//! Invariants:
//! - names and values keep their encoded and decoded lengths, so frames keep their sizes, and the
//!   header tables of both ends (RFC 7541 §4.1) evict the same entries;
//! - only the first header block of a connection is checked, unless it had to be rewritten;
//! - everything else passes unchanged, for the library to validate;
//! - a connection that sends nothing times out.
//!
//! Not handled: a malformed authority that needs renaming, but is not added to the header table, or
//! is followed by other pseudo-headers, which must not follow a regular header. No etcd client
//! sends either.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    ops::Range,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use http::uri::Authority;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};

/// A reader that rewrites a malformed `:authority`.
#[derive(Debug)]
pub struct AuthorityRewriter<S> {
    stream: S,
    /// `None` once scanning has finished.
    scan: Option<Scan>,
    /// Buffered input. The bytes from `consumed` on are unread.
    buffer: Vec<u8>,
    consumed: usize,
    /// Whether the client uses HTTP/2, once that is known.
    is_http2: Option<bool>,
    /// The timeout for the client to start sending HTTP. `None` once it has.
    idle_timeout: Option<Pin<Box<Sleep>>>,
}

impl<S> AuthorityRewriter<S> {
    /// `timeout` limits the time for detecting the client's protocol.
    pub fn new(stream: S, timeout: Duration) -> Self {
        let scan = Some(Scan::default());
        let idle_timeout = Some(Box::pin(sleep(timeout)));
        Self { stream, scan, buffer: Vec::new(), consumed: 0, is_http2: None, idle_timeout }
    }

    /// Returns the connection with rewritten input and unchanged output. Call it after the TLS
    /// handshake, which determines whether the stream supports vectored writes.
    pub fn into_duplex(self) -> impl AsyncRead + AsyncWrite + use<S>
    where
        S: AsyncRead + AsyncWrite,
    {
        let Self { stream, scan, buffer, consumed, is_http2, idle_timeout } = self;
        let (stream, writer) = tokio::io::split(stream);
        tokio::io::join(
            AuthorityRewriter { stream, scan, buffer, consumed, is_http2, idle_timeout },
            writer,
        )
    }

    /// Copies scanned bytes to `to`.
    fn copy_scanned(&mut self, to: &mut ReadBuf<'_>) {
        let ready = self.scan.as_ref().map_or(self.buffer.len(), |scan| scan.passed);
        let size = (ready - self.consumed).min(to.remaining());
        to.put_slice(&self.buffer[self.consumed..self.consumed + size]);
        self.consumed += size;
        if self.consumed == self.buffer.len() {
            self.buffer = Vec::new();
            self.consumed = 0;
            if let Some(scan) = &mut self.scan {
                scan.passed = 0;
            }
        }
    }

    fn has_ready(&self) -> bool {
        self.consumed < self.scan.as_ref().map_or(self.buffer.len(), |scan| scan.passed)
    }
}

impl<S: AsyncRead + Unpin> AuthorityRewriter<S> {
    /// Waits for the client's first bytes, and returns whether it uses HTTP/2. The bytes are not
    /// consumed.
    ///
    /// # Errors
    /// If reading fails or times out.
    pub async fn detect_http2(&mut self) -> io::Result<bool> {
        poll_fn(|context| {
            loop {
                if let Some(is_http2) = self.is_http2 {
                    return Poll::Ready(Ok(is_http2));
                }
                ready!(self.poll_scan(context))?;
            }
        })
        .await
    }

    /// Reads and scans the available input.
    fn poll_scan(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(scan) = &mut self.scan else { return Poll::Ready(Ok(())) };
        let mut space = [0; READ_SIZE_BYTES];
        let mut read = ReadBuf::new(&mut space);
        if Pin::new(&mut self.stream).poll_read(context, &mut read)?.is_pending() {
            if let Some(idle_timeout) = &mut self.idle_timeout {
                ready!(idle_timeout.as_mut().poll(context));
                return Poll::Ready(Err(ErrorKind::TimedOut.into()));
            }
            return Poll::Pending;
        }
        self.buffer.extend_from_slice(read.filled());
        let is_over = read.filled().is_empty() || scan.advance(&mut self.buffer) == Next::Done;
        if scan.preface_seen || is_over {
            self.is_http2.get_or_insert(scan.preface_seen);
            self.idle_timeout = None;
        }
        if is_over {
            self.scan = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityRewriter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while !this.has_ready() {
            if this.scan.is_none() {
                return Pin::new(&mut this.stream).poll_read(context, to);
            }
            ready!(this.poll_scan(context))?;
            if this.scan.is_none() && !this.has_ready() {
                return Poll::Ready(Ok(()));
            }
        }
        this.copy_scanned(to);
        Poll::Ready(Ok(()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    More,
    Done,
}

/// The scanner's position in the client's input.
#[derive(Debug, Default)]
struct Scan {
    /// The buffered bytes before this offset will not be rewritten, and may be passed to the
    /// reader.
    passed: usize,
    /// Remaining bytes of the current frame, which are skipped.
    skip: usize,
    preface_seen: bool,
    has_rewritten: bool,
}

impl Scan {
    fn advance(&mut self, buffer: &mut [u8]) -> Next {
        if !self.preface_seen {
            let size = buffer.len().min(PREFACE.len());
            if buffer[..size] != PREFACE[..size] {
                return Next::Done;
            }
            if size < PREFACE.len() {
                return Next::More;
            }
            self.preface_seen = true;
            self.passed = size;
        }
        loop {
            let skipped = self.skip.min(buffer.len() - self.passed);
            self.passed += skipped;
            self.skip -= skipped;
            let Some((head, rest)) = buffer[self.passed..].split_at_mut_checked(FRAME_HEAD_SIZE)
            else {
                return Next::More;
            };
            let size =
                usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
            if head[3] != HEADERS {
                self.passed += FRAME_HEAD_SIZE;
                self.skip = size;
                continue;
            }
            if size > FRAME_SIZE_MAX {
                return Next::Done;
            }
            let Some(payload) = rest.get_mut(..size) else {
                return Next::More;
            };
            self.has_rewritten |= rewrite(payload, head[4]);
            if !self.has_rewritten {
                return Next::Done;
            }
            self.passed += FRAME_HEAD_SIZE + size;
        }
    }
}

/// Rewrites a malformed authority in a header block. Returns whether it did.
fn rewrite(payload: &mut [u8], flags: u8) -> bool {
    let padding = usize::from(flags & PADDED != 0);
    let priority = if flags & PRIORITY == 0 { 0 } else { 5 };
    let Some(block) = payload.get_mut(padding + priority..) else { return false };
    match find_malformed_authority(block) {
        Some(Malformed::Value(value)) => block[value].fill(NO_HOST),
        Some(Malformed::Name(at)) => block[at] = SET_COOKIE,
        None => return false,
    }
    true
}

/// The part to rewrite in an `:authority` that the HTTP/2 library would reject.
enum Malformed {
    /// The range of the plain-text value.
    Value(Range<usize>),
    /// The offset of the header field's first byte, which encodes its name.
    Name(usize),
}

/// Finds a malformed `:authority` in a header block (RFC 7541 §6).
fn find_malformed_authority(block: &[u8]) -> Option<Malformed> {
    let mut next = 0;
    while let Some(&first) = block.get(next) {
        let at = next;
        let (bits, is_literal) = match first {
            0x80.. => (7, false),
            0x40..0x80 => (6, true),
            0x20..0x40 => (5, false),
            0x00..0x20 => (4, true),
        };
        let name = number(block, &mut next, bits)?;
        if !is_literal {
            continue;
        }
        let is_authority = match name {
            // gRPC's C library sends literal names even if they are in the table.
            0 => read_string(block, &mut next)? == (b":authority".as_slice(), false),
            name => name == 1,
        };
        let (value, is_huffman) = read_string(block, &mut next)?;
        if !is_authority {
            continue;
        }
        if !is_huffman && !value.is_empty() {
            let value_at = next - value.len();
            return Authority::try_from(value).is_err().then_some(Malformed::Value(value_at..next));
        }
        let is_followed = block.get(next).is_some_and(|&field| is_pseudo(field));
        let is_malformed = first == AUTHORITY && !is_followed && !is_plain_huffman(value);
        return is_malformed.then_some(Malformed::Name(at));
    }
    None
}

/// Whether a field with this first byte is a pseudo-header: entries 1 to 7 of the static table in
/// appendix A.
fn is_pseudo(first: u8) -> bool {
    matches!(first, 0x81..=0x87 | 0x41..=0x47 | 0x11..=0x17 | 0x01..=0x07)
}

/// Whether `value` is a Huffman-coded host name or address with an optional port (RFC 7541,
/// appendix B). Codes of equal length are consecutive, and all common characters have 5 to 8 bits.
fn is_plain_huffman(value: &[u8]) -> bool {
    let bit_count = 8 * value.len();
    let bits = |at: usize, count: usize| {
        (at..at + count).fold(0_u8, |bits, at| {
            // Bits past the end read as ones, like the padding.
            let byte = value.get(at / 8).copied().unwrap_or(0xff);
            bits << 1 | byte >> (7 - at % 8) & 1
        })
    };
    let mut at = 0;
    let mut colon_count = 0;
    while at < bit_count {
        at += match (bits(at, 5), bits(at, 6), bits(at, 7), bits(at, 8)) {
            (..0x0a, ..) => 5,
            // Reject the 6-bit Huffman codes of space, `%`, `/` and `=`.
            (_, 0x14 | 0x15 | 0x18 | 0x20, ..) => return false,
            (_, ..0x2e, ..) => 6,
            (_, _, code @ ..0x7c, _) => {
                colon_count += usize::from(code == 0x5c);
                7
            }
            // The 8-bit Huffman codes of `X` and `Z`.
            (.., 0xfc | 0xfd) => 8,
            // Only padding remains.
            (.., 0xff) if bit_count - at < 8 => break,
            _ => return false,
        };
    }
    at > 0 && colon_count <= 1
}

/// Reads a string and its Huffman flag (RFC 7541 §5.2), and advances `at`.
fn read_string<'a>(block: &'a [u8], at: &mut usize) -> Option<(&'a [u8], bool)> {
    let is_huffman = block.get(*at)? & 0x80 != 0;
    let size = number(block, at, 7)?;
    let text = block.get(*at..)?.get(..size)?;
    *at += size;
    Some((text, is_huffman))
}

/// Reads an integer with a prefix of `bits` bits (RFC 7541 §5.1), and advances `at`.
fn number(block: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let full = (1_usize << bits) - 1;
    let mut number = usize::from(*block.get(*at)?) & full;
    *at += 1;
    if number < full {
        return Some(number);
    }
    for shift in [0, 7, 14] {
        let byte = usize::from(*block.get(*at)?);
        *at += 1;
        number += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

/// The buffer size for one read while scanning. It fits a client's first request.
const READ_SIZE_BYTES: usize = 4 * 1024;

/// The HTTP/2 client connection preface (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// HTTP/2 frame constants (RFC 9113 §4.1, §6.2).
const FRAME_HEAD_SIZE: usize = 9;
const FRAME_SIZE_MAX: usize = 16 * 1024;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The first byte of a field with incremental indexing, for the names `:authority` and `set-cookie`
/// (RFC 7541 §6.2.1; entries 1 and 55 of appendix A). Both names have 10 characters.
const AUTHORITY: u8 = 0x40 | 1;
const SET_COOKIE: u8 = 0x40 | 55;

/// The byte that overwrites a malformed `:authority`. The new value parses, but names no host.
const NO_HOST: u8 = b'-';

#[cfg(test)]
mod tests;
