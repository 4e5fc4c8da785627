//! Trace tokens, which carry the sender's vector clock to the receiver of a message.
//!
//! The encoding is GoVector's: three consecutive MessagePack values, which are the sender's name,
//! the trace id, and the clock as a map. Go writes maps in arbitrary order, so two encodings of one
//! token can differ. Only decoded tokens are compared.
//!
//! Decoding accepts untrusted input: it never panics, and allocations are bounded by the input
//! size.

use base64::{Engine as _, engine::general_purpose::STANDARD};

use crate::clock::{CLOCK_NODES_MAX, Components, IDENTITY_SIZE_BYTES_MAX, Identity, VectorClock};

/// The context for continuing a trace on another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The sender's name.
    pub sender: Identity,
    /// The trace id.
    pub trace_id: u64,
    /// The sender's clock.
    pub clock: VectorClock,
}

/// The reason why a token cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The input is truncated.
    #[error("the token is truncated: cannot read {0}")]
    Short(&'static str),
    /// A value has an unexpected MessagePack type.
    #[error("{what}: unexpected MessagePack type {byte:#04x}")]
    Type {
        /// The expected value.
        what: &'static str,
        /// The type byte found.
        byte: u8,
    },
    /// A name is not UTF-8, empty or too long.
    #[error("a node name must be 1 to {IDENTITY_SIZE_BYTES_MAX} bytes of UTF-8")]
    Name,
    /// A node appears twice in the clock.
    #[error("{0:?} appears twice in the clock")]
    Twice(Identity),
    /// The clock names too many nodes.
    #[error("the clock has {0} nodes; the limit is {CLOCK_NODES_MAX}")]
    Nodes(usize),
    /// The input has trailing bytes.
    #[error("the token has {0} trailing bytes")]
    Trailing(usize),
    /// The text is not base64.
    #[error("the token is not valid base64")]
    Base64,
}

impl Token {
    /// Encodes the token in its wire format.
    ///
    /// # Panics
    /// If a name is too long for a node name.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(32 + 24 * self.clock.len());
        put_text(&mut bytes, &self.sender);
        bytes.push(0xcf);
        bytes.extend_from_slice(&self.trace_id.to_be_bytes());
        put_map_header(&mut bytes, self.clock.len());
        for (identity, count) in self.clock.iter() {
            put_text(&mut bytes, identity);
            put_number(&mut bytes, count);
        }
        bytes
    }

    /// Encodes the token as base64, the form used in logs.
    #[must_use]
    pub fn to_base64(&self) -> String {
        STANDARD.encode(self.encode())
    }

    /// Decodes the output of [`Token::encode`] or of GoVector.
    ///
    /// # Errors
    /// [`TokenError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, TokenError> {
        let mut input = Input(bytes);
        let sender = input.text("the sender's name")?.into();
        let trace_id = input.number("the trace's id")?;
        let count = input.map_header("the clock")?;
        if count > CLOCK_NODES_MAX {
            return Err(TokenError::Nodes(count));
        }
        let mut components = Vec::new();
        for _ in 0..count {
            let name = input.text("a node's name")?;
            components.push((name.into(), input.number("a clock component")?));
        }
        if !input.0.is_empty() {
            return Err(TokenError::Trailing(input.0.len()));
        }
        let clock = Components::new(components).map_err(TokenError::Twice)?.into_clock();
        Ok(Self { sender, trace_id, clock })
    }

    /// Decodes a token from base64, the form used in logs.
    ///
    /// # Errors
    /// [`TokenError`].
    pub fn from_base64(text: &str) -> Result<Self, TokenError> {
        Self::decode(&STANDARD.decode(text).map_err(|_| TokenError::Base64)?)
    }
}

fn put_text(bytes: &mut Vec<u8>, text: &str) {
    match u8::try_from(text.len()) {
        Ok(size @ ..=31) => bytes.push(0xa0 | size),
        Ok(size) => bytes.extend_from_slice(&[0xd9, size]),
        Err(_) => panic!("a node name must be shorter than 256 bytes"),
    }
    bytes.extend_from_slice(text.as_bytes());
}

fn put_map_header(bytes: &mut Vec<u8>, count: usize) {
    match u16::try_from(count).expect("a clock names at most 1,024 nodes") {
        count @ ..=15 => bytes.push(0x80 | count.to_be_bytes()[1]),
        count => {
            bytes.push(0xde);
            bytes.extend_from_slice(&count.to_be_bytes());
        }
    }
}

/// Writes a number in its shortest encoding, as GoVector does.
fn put_number(bytes: &mut Vec<u8>, number: u64) {
    let [_, _, _, _, a, b, c, d] = number.to_be_bytes();
    match number {
        0..=0x7f => bytes.push(d),
        0x80..=0xff => bytes.extend_from_slice(&[0xcc, d]),
        0x100..=0xffff => bytes.extend_from_slice(&[0xcd, c, d]),
        0x1_0000..=0xffff_ffff => bytes.extend_from_slice(&[0xce, a, b, c, d]),
        _ => {
            bytes.push(0xcf);
            bytes.extend_from_slice(&number.to_be_bytes());
        }
    }
}

struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, count: usize, what: &'static str) -> Result<&'a [u8], TokenError> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(TokenError::Short(what))?;
        self.0 = rest;
        Ok(taken)
    }

    fn byte(&mut self, what: &'static str) -> Result<u8, TokenError> {
        Ok(self.take(1, what)?[0])
    }

    fn big_endian(&mut self, size: usize, what: &'static str) -> Result<u64, TokenError> {
        Ok(self.take(size, what)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn number(&mut self, what: &'static str) -> Result<u64, TokenError> {
        match self.byte(what)? {
            small @ 0..=0x7f => Ok(u64::from(small)),
            0xcc => self.big_endian(1, what),
            0xcd => self.big_endian(2, what),
            0xce => self.big_endian(4, what),
            0xcf => self.big_endian(8, what),
            byte => Err(TokenError::Type { what, byte }),
        }
    }

    fn size(&mut self, bytes: usize, what: &'static str) -> Result<usize, TokenError> {
        // Sizes have at most four bytes, so the conversion cannot fail.
        Ok(usize::try_from(self.big_endian(bytes, what)?).unwrap_or(usize::MAX))
    }

    fn text(&mut self, what: &'static str) -> Result<&'a str, TokenError> {
        let size = match self.byte(what)? {
            short @ 0xa0..=0xbf => usize::from(short & 0x1f),
            0xd9 => self.size(1, what)?,
            0xda => self.size(2, what)?,
            byte => return Err(TokenError::Type { what, byte }),
        };
        if size == 0 || size > IDENTITY_SIZE_BYTES_MAX {
            return Err(TokenError::Name);
        }
        std::str::from_utf8(self.take(size, what)?).map_err(|_| TokenError::Name)
    }

    fn map_header(&mut self, what: &'static str) -> Result<usize, TokenError> {
        match self.byte(what)? {
            small @ 0x80..=0x8f => Ok(usize::from(small & 0x0f)),
            0xde => self.size(2, what),
            0xdf => self.size(4, what),
            byte => Err(TokenError::Type { what, byte }),
        }
    }
}

#[cfg(test)]
mod tests;
