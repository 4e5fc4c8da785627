//! Leaves large values out of a recording that has no state machine.
//!
//! Consensus depends only on the length of a value, so a replay substitutes zeroes. An input is
//! stored without its large values, followed by the omitted length of each put in it.
//!
//! Invariant: a restored input has the length of the original, and differs only in those values and
//! in the checksums of their entries.

use bytes::Bytes;
use kvraft_base::{DecodeError, Entry, EntryKind, Reader, Writer, blank, limits};
use kvraft_kv::{Command, PutRequest, Request, RequestOp, TxnRequest};
use kvraft_raft::Body;

use super::inputs::decode_list;
use crate::messages::Frame;

/// Smaller values cost less to record than to find.
const VALUE_SIZE_BYTES_MIN: usize = 2048;

/// The limit on the bytes that one turn omits, which bounds the memory for decoding it.
const TURN_SIZE_BYTES_MAX: usize = limits::PEER_INBOX_SIZE_BYTES_MAX;

/// Applies a function to each command in an input. Returns `None` if it changed none.
pub(super) type Mapper = fn(&Bytes, &mut MapCommand<'_>) -> Option<Bytes>;
type MapCommand<'a> = dyn FnMut(&Bytes) -> Option<Bytes> + 'a;

/// The values that one turn has omitted.
#[derive(Debug, Default)]
pub(super) struct Omissions {
    size_bytes: usize,
}

/// An input without its large values.
pub(super) struct Shortened {
    bytes: Bytes,
    /// For each command, the omitted length of each of its puts. Empty if it is unchanged.
    sizes: Vec<Vec<usize>>,
}

impl Shortened {
    pub(super) fn encode(&self, writer: &mut Writer) {
        writer.bytes(&self.bytes).count(self.sizes.len());
        for sizes in &self.sizes {
            writer.count(sizes.len());
            sizes.iter().for_each(|size| _ = writer.count(*size));
        }
    }
}

impl Omissions {
    pub(super) fn is_empty(&self) -> bool {
        self.size_bytes == 0
    }

    /// Returns `None` if the input must be recorded whole.
    pub(super) fn shorten(&mut self, input: &Bytes, map: Mapper) -> Option<Shortened> {
        if input.len() < VALUE_SIZE_BYTES_MIN || self.size_bytes + input.len() > TURN_SIZE_BYTES_MAX
        {
            return None;
        }
        let mut sizes = Vec::new();
        let bytes = map(input, &mut |command| {
            let (shortened, omitted) = shorten_command(command).unzip();
            sizes.push(omitted.unwrap_or_default());
            shortened
        })?;
        let omitted: usize = sizes.iter().flatten().sum();
        // The lengths differ if a peer's encoding differs from this build's.
        (bytes.len() + omitted == input.len()).then(|| {
            self.size_bytes += omitted;
            Shortened { bytes, sizes }
        })
    }

    /// Decodes a [`Shortened`] input, with zeroes for its omitted values.
    pub(super) fn restore(
        &mut self,
        reader: &mut Reader,
        map: Mapper,
    ) -> Result<Bytes, DecodeError> {
        const WHAT: &str = "omitted values";
        let bytes = reader.bytes(WHAT)?;
        let size = |reader: &mut Reader| reader.u32(WHAT).map(|size| size as usize);
        let sizes = decode_list(reader, 4, |reader| decode_list(reader, 4, size))?;
        self.size_bytes = sizes.iter().flatten().fold(self.size_bytes, |a, b| a.saturating_add(*b));
        let value = self.size_bytes as u64;
        let limit = TURN_SIZE_BYTES_MAX as u64;
        if value > limit {
            return Err(DecodeError::TooLarge { what: WHAT, value, limit });
        }
        let mut sizes = sizes.into_iter();
        let restored = map(&bytes, &mut |command| restore_command(command, &sizes.next()?));
        restored.ok_or(DecodeError::Unknown { what: WHAT, value })
    }
}

/// The [`Mapper`] of a proposal.
pub(super) fn map_proposal(command: &Bytes, map: &mut MapCommand<'_>) -> Option<Bytes> {
    map(command)
}

/// The [`Mapper`] of a peer's frame.
pub(super) fn map_frame(frame: &Bytes, map: &mut MapCommand<'_>) -> Option<Bytes> {
    let mut messages = match Frame::decode(frame.clone()).ok()? {
        Frame::Raft(messages) => messages,
        Frame::Forward { attempt, scope, command } => {
            return Some(Frame::Forward { attempt, scope, command: map(&command)? }.encode());
        }
        _ => return None,
    };
    let mut has_changed = false;
    for message in &mut messages {
        let Body::Append { entries, .. } = &mut message.body else { continue };
        for entry in entries.iter_mut().filter(|entry| entry.kind == EntryKind::Command) {
            if let Some(payload) = map(&entry.payload) {
                *entry = Entry::new(entry.term, entry.index, entry.kind, payload);
                has_changed = true;
            }
        }
    }
    has_changed.then(|| Frame::Raft(messages).encode())
}

fn shorten_command(payload: &Bytes) -> Option<(Bytes, Vec<usize>)> {
    if payload.len() < VALUE_SIZE_BYTES_MIN {
        return None;
    }
    let mut command = Command::decode(payload.clone()).ok()?;
    let mut sizes = Vec::new();
    visit_puts(&mut command.request, &mut |put| {
        let is_large = put.value.len() >= VALUE_SIZE_BYTES_MIN;
        sizes.push(if is_large { std::mem::take(&mut put.value).len() } else { 0 });
    });
    sizes.iter().any(|size| *size > 0).then(|| (command.encode(), sizes))
}

fn restore_command(payload: &Bytes, sizes: &[usize]) -> Option<Bytes> {
    if sizes.is_empty() {
        return None;
    }
    let mut command = Command::decode(payload.clone()).ok()?;
    let mut sizes = sizes.iter();
    visit_puts(&mut command.request, &mut |put| {
        if let Some(size) = sizes.next().filter(|size| **size > 0) {
            put.value = blank::zeroes(*size);
        }
    });
    Some(command.encode())
}

fn visit_puts(request: &mut Request, visit: &mut dyn FnMut(&mut PutRequest)) {
    match request {
        Request::Put(put) => visit(put),
        Request::Txn(txn) => visit_puts_of_txn(txn, visit),
        _ => {}
    }
}

/// The decoder limits the depth of the recursion.
fn visit_puts_of_txn(txn: &mut TxnRequest, visit: &mut dyn FnMut(&mut PutRequest)) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            RequestOp::Put(put) => visit(put),
            RequestOp::Txn(inner) => visit_puts_of_txn(inner, visit),
            RequestOp::Range(_) | RequestOp::DeleteRange(_) => {}
        }
    }
}
