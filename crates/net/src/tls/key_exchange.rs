//! Chooses the server's key exchange group as Go's `crypto/tls` does: a post-quantum group if the
//! client supports one, and otherwise a group for which the client has sent a key share.
//!
//! By itself, rustls prefers P-384 whenever the client supports it. Many clients send no key share
//! for that group, and would need a second `ClientHello`, and with it a further round trip.
//!
//! rustls does not expose the key shares, so this module finds their groups in the received bytes.
//! They only select among the enabled groups. rustls still validates the whole message.

use std::io;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{
    LazyConfigAcceptor, StartHandshake,
    rustls::{NamedGroup, crypto::SupportedKxGroup, server::Acceptor},
};
use tokio_util::io::InspectReader;

/// The number of the extension `key_share` (RFC 8446 §4.2).
const KEY_SHARE: u16 = 51;

/// The groups for which a client has sent a key share. Empty in TLS 1.2.
#[derive(Debug, Default)]
pub(crate) struct KeyShares(Vec<NamedGroup>);

impl KeyShares {
    /// Removes the classical groups that lack a key share, unless all of them do.
    pub(crate) fn narrow(&self, groups: &mut Vec<&'static dyn SupportedKxGroup>) {
        let is_classical = |name: NamedGroup| !name.post_quantum_secure();
        let has_key_share = |name: NamedGroup| self.0.contains(&name);
        if groups.iter().any(|group| is_classical(group.name()) && has_key_share(group.name())) {
            groups.retain(|group| !is_classical(group.name()) || has_key_share(group.name()));
        }
    }
}

/// Reads the client's first message, and returns the handshake that continues after it.
pub(crate) async fn read_client_hello<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
) -> io::Result<(StartHandshake<S>, KeyShares)> {
    // rustls bounds this buffer: it fails if the message is still incomplete after 64 KiB.
    let mut received = Vec::new();
    let inspected = InspectReader::new(&mut stream, |bytes| received.extend_from_slice(bytes));
    let accepted = LazyConfigAcceptor::new(Acceptor::default(), inspected).await?.accepted;
    let groups = key_share_groups(&join_records(&received)).unwrap_or_default();
    Ok((StartHandshake::from_parts(accepted, stream), KeyShares(groups)))
}

/// Concatenates the payloads of the complete records (RFC 8446 §5.1).
fn join_records(mut records: &[u8]) -> Vec<u8> {
    let mut payloads = Vec::new();
    while let Some(_type_and_version) = records.split_off(..3)
        && let Some(payload) = take_vector(&mut records)
    {
        payloads.extend_from_slice(payload);
    }
    payloads
}

/// Returns the groups of the key shares in a `ClientHello` (RFC 8446 §4.1.2 and §4.2.8).
fn key_share_groups(mut hello: &[u8]) -> Option<Vec<NamedGroup>> {
    let _header_version_and_random = hello.split_off(..4 + 2 + 32)?;
    let _session_id = take_short_vector(&mut hello)?;
    let _cipher_suites = take_vector(&mut hello)?;
    let _compression_methods = take_short_vector(&mut hello)?;
    let mut extensions = entries(take_vector(&mut hello)?);
    let (_, mut extension) = extensions.find(|(number, _)| *number == KEY_SHARE)?;
    Some(entries(take_vector(&mut extension)?).map(|(group, _)| group.into()).collect())
}

/// Iterates over a list of extensions or key shares. Each has a number and a vector.
fn entries(mut list: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || Some((take_u16(&mut list)?, take_vector(&mut list)?)))
}

/// Takes a vector whose length has two bytes.
fn take_vector<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_u16(bytes)?;
    bytes.split_off(..usize::from(length))
}

/// Takes a vector whose length has one byte.
fn take_short_vector<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = *bytes.split_off_first()?;
    bytes.split_off(..usize::from(length))
}

fn take_u16(bytes: &mut &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes(bytes.split_off(..2)?.try_into().ok()?))
}
