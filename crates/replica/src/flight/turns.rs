//! The records of a flight recording: a state image, and the inputs and results of each call of
//! `step` (a turn).

use std::convert::Infallible;

use bytes::Bytes;
use kvraft_base::{DecodeError, Instant, Reader, Writer, limits};
use serde::{Deserialize, Serialize};

use super::{
    digest,
    inputs::{
        decode_list, decode_machine, decode_node, encode_machine, encode_node, encode_shortened,
    },
    omitted::Omissions,
};
use crate::{
    lanes::{
        machine::{MachineImage, MachineLane, table_reads::Row},
        node::Node,
    },
    messages::{LaneOutput, MachineIn, NodeIn, Now},
};

/// The minimum interval between hashes of the machine's whole state, in nanoseconds of the
/// monotonic time passed to `step`.
const STATE_HASH_INTERVAL: u64 = 1_000_000_000;

/// The largest buffer that is reused, so that one large turn does not hold memory permanently.
const REUSED_SIZE_BYTES_MAX: usize = 512 << 10;

const KIND_TURN: u8 = 1;
const KIND_END: u8 = 2;

/// The state of `Node` and `MachineLane` between two turns. Only the software version that encoded
/// an image can decode it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Image {
    pub(super) node: Node,
    /// `None` if the machine's state is too large or was redacted.
    pub(super) machine: Option<MachineImage>,
}

/// The bytes are not a valid [`Image`] for this software version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode the server state in the flight recording: {0}")]
pub struct ImageError(String);

impl Image {
    /// Captures the lanes' state. The machine is included only if it fits in
    /// `machine_size_bytes_max`. Returns `None` while a state is being loaded or an entry is
    /// partially applied.
    #[must_use]
    pub fn of(node: &mut Node, machine: &MachineLane, machine_size_bytes_max: u64) -> Option<Self> {
        if machine.kv().is_applying() || machine.is_loading() {
            return None;
        }
        let is_small = !machine.kv().is_index_on_disk()
            && machine.image_size_bytes() <= machine_size_bytes_max;
        let node = node.image()?;
        Some(Self { node, machine: is_small.then(|| machine.image()) })
    }

    /// Whether the image includes the machine.
    #[must_use]
    pub fn has_machine(&self) -> bool {
        self.machine.is_some()
    }

    /// Encodes the image. The parts of the state that cluster version 8 added follow at its end.
    ///
    /// # Panics
    /// Never, because encoding only needs memory.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_after(Vec::new())
    }

    /// Appends the encoded image to `prefix`.
    pub(super) fn encode_after(&self, prefix: Vec<u8>) -> Vec<u8> {
        let kv = self.machine.as_ref().map(|machine| &machine.kv);
        let encoded = match kv.and_then(|kv| Some((kv.quotas(), kv.changes_digest()?))) {
            Some(trailer) => append_encoded(prefix, &(self, trailer)),
            None => append_encoded(prefix, self),
        };
        encoded.expect("the state is serializable")
    }

    /// Decodes an image.
    ///
    /// # Errors
    /// [`ImageError`] if it is damaged or from another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, ImageError> {
        let invalid = |error: postcard::DeserializerError<_, _>| ImageError(error.to_string());
        let (mut image, mut rest) = postcard::take_from_bytes::<Self>(bytes).map_err(invalid)?;
        if let Some(machine) = &mut image.machine
            && !rest.is_empty()
        {
            let ((quotas, digest), after) = postcard::take_from_bytes(rest).map_err(invalid)?;
            rest = after;
            machine.kv.restore_quotas(quotas);
            machine.kv.restore_changes_digest(digest);
        }
        match rest {
            [] => Ok(image),
            rest => Err(ImageError(format!("{} unexpected trailing bytes", rest.len()))),
        }
    }
}

/// Allocates once. An image holds the whole log window, and a growing buffer would need up to three
/// times its size.
fn append_encoded(
    mut bytes: Vec<u8>,
    value: &impl Serialize,
) -> Result<Vec<u8>, postcard::SerializerError<Infallible, Infallible>> {
    bytes.reserve_exact(postcard::serialized_size(value)?);
    postcard::to_extend(value, &mut bytes)?;
    Ok(bytes)
}

/// The inputs of a turn.
#[derive(Debug)]
pub struct Turn {
    /// The monotonic and wall-clock time passed to `step`.
    pub now: Now,
    /// The node's inputs.
    pub node: Vec<NodeIn>,
    /// The machine's inputs, except those from the node.
    pub machine: Vec<MachineIn>,
    /// Whether zeroes stand in for large values, so that the machine cannot be replayed.
    pub(crate) has_omitted_values: bool,
}

/// The result of a turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct End {
    /// Digest of the node's state and outputs.
    pub node: u32,
    /// Digest of the machine's state and outputs.
    pub machine: u32,
    /// Hash of the machine's whole state, recorded periodically.
    pub(crate) state_hash: Option<u64>,
    /// Rows read from the table while applying entries.
    pub(super) rows: Vec<Row>,
}

/// Encodes the lanes' inputs, turn by turn.
///
/// Invariant: the node and the machine each step exactly once between [`TurnWriter::turn`] and
/// [`TurnWriter::end`].
#[derive(Debug, Default)]
pub struct TurnWriter {
    writer: Writer,
    node_digest: u32,
    now: Instant,
    hashed_at: Instant,
    /// The applied index when the machine's whole state was last hashed.
    hashed: u64,
    omits_values: bool,
}

impl TurnWriter {
    /// Starts recording. From now on, `machine` retains the rows that it reads while applying.
    #[must_use]
    pub fn new(machine: &mut MachineLane) -> Self {
        machine.set_recorded(true);
        Self::default()
    }

    /// Records the following turns for the segment that starts with `image`.
    pub fn begin_segment(&mut self, image: &Image) {
        self.omits_values = !image.has_machine();
    }

    /// Stops recording.
    pub fn stop(self, machine: &mut MachineLane) {
        machine.set_recorded(false);
    }

    /// The bytes written since [`TurnWriter::clear`].
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.writer.as_slice()
    }

    /// Discards the buffered bytes after the caller has stored them.
    pub fn clear(&mut self) {
        if self.writer.len() > REUSED_SIZE_BYTES_MAX {
            self.writer = Writer::new();
        }
        self.writer.clear();
    }

    /// Records the start of a turn. Returns false and writes nothing if the turn installs a
    /// snapshot, because the snapshot's state is not recorded and the turn could not be replayed.
    #[must_use]
    pub fn turn(&mut self, now: Now, node: &[NodeIn], machine: &[MachineIn]) -> bool {
        let is_foreign = node.iter().any(|input| matches!(input, NodeIn::Installed { .. }))
            || machine.iter().any(|input| matches!(input, MachineIn::Reload { .. }));
        if is_foreign {
            return false;
        }
        self.now = now.instant;
        encode_turn(now, node, machine, self.omits_values, &mut self.writer);
        true
    }

    /// Computes the node's digest after its step.
    pub fn node_done(&mut self, node: &Node, outputs: &[LaneOutput]) {
        self.node_digest = digest::of_node(node, outputs);
    }

    /// Records the end of the turn, after the machine's step.
    pub fn end(&mut self, machine: &mut MachineLane, outputs: &[LaneOutput]) {
        let digest = digest::of_machine(machine, outputs);
        let rows = machine.take_recorded();
        let applied = machine.kv().applied().index.0;
        let due = self.hashed_at.0 + STATE_HASH_INTERVAL <= self.now.0 && self.hashed != applied;
        if due {
            self.hashed_at = self.now;
            self.hashed = applied;
        }
        let state_hash = due.then(|| machine.kv().state_hash());
        let end = End { node: self.node_digest, machine: digest, state_hash, rows };
        encode_end(&end, &mut self.writer);
    }
}

/// Appends a turn. None of its inputs may carry a snapshot's state.
pub(super) fn encode_turn(
    now: Now,
    node: &[NodeIn],
    machine: &[MachineIn],
    omits_values: bool,
    writer: &mut Writer,
) {
    writer.u8(KIND_TURN).u64(now.instant.0).u64(now.wall_ms).count(node.len());
    let mut omissions = Omissions::default();
    for input in node {
        let is_shortened = omits_values && encode_shortened(input, &mut omissions, writer);
        let known = is_shortened || encode_node(input, writer);
        assert!(known, "a turn that installs a snapshot is not recorded");
    }
    writer.count(machine.len());
    for input in machine {
        let known = encode_machine(input, writer);
        assert!(known, "a turn that installs a snapshot is not recorded");
    }
}

pub(super) fn encode_end(end: &End, writer: &mut Writer) {
    let End { node, machine, state_hash, rows } = end;
    writer.u8(KIND_END).u32(*node).u32(*machine).bool(state_hash.is_some());
    if let Some(hash) = state_hash {
        writer.u64(*hash);
    }
    encode_rows(rows, writer);
}

fn encode_rows(rows: &[Row], writer: &mut Writer) {
    writer.count(rows.len());
    for row in rows {
        writer.bool(row.is_some());
        if let Some(row) = row {
            writer.bytes(row);
        }
    }
}

pub(super) fn decode_turn(reader: &mut Reader) -> Result<Turn, DecodeError> {
    expect_kind(reader, KIND_TURN)?;
    let instant = Instant(reader.u64("instant")?);
    let wall_ms = reader.u64("wall clock")?;
    let mut omissions = Omissions::default();
    let node = decode_inputs(reader, &mut omissions)?;
    let machine = decode_list(reader, 1, decode_machine)?.into_iter().flatten().collect();
    Ok(Turn {
        now: Now { instant, wall_ms },
        node,
        machine,
        has_omitted_values: !omissions.is_empty(),
    })
}

/// The maximum total size of one turn's frames: a full peer inbox, plus frames that arrive
/// meanwhile.
const FRAMES_SIZE_BYTES_MAX: usize = 2 * limits::PEER_INBOX_SIZE_BYTES_MAX;

/// Decodes the node's inputs. Snapshot chunks are recorded as a length and decoded as zeroes, so
/// their total size is limited to bound memory use.
fn decode_inputs(
    reader: &mut Reader,
    omissions: &mut Omissions,
) -> Result<Vec<NodeIn>, DecodeError> {
    let mut frames_size_bytes = 0;
    decode_list(reader, 1, |reader| {
        let input = decode_node(reader, omissions)?;
        if let NodeIn::Frame { frame, .. } = &input {
            frames_size_bytes += frame.len();
        }
        if frames_size_bytes > FRAMES_SIZE_BYTES_MAX {
            let value = frames_size_bytes as u64;
            let limit = FRAMES_SIZE_BYTES_MAX as u64;
            return Err(DecodeError::TooLarge { what: "frames of a turn", value, limit });
        }
        Ok(input)
    })
}

pub(super) fn decode_end(reader: &mut Reader) -> Result<End, DecodeError> {
    expect_kind(reader, KIND_END)?;
    let node = reader.u32("digest")?;
    let machine = reader.u32("digest")?;
    let is_hashed = reader.bool("state hash")?;
    let state_hash = if is_hashed { Some(reader.u64("state hash")?) } else { None };
    let rows = decode_list(reader, 1, decode_row)?;
    Ok(End { node, machine, state_hash, rows })
}

fn decode_row(reader: &mut Reader) -> Result<Row, DecodeError> {
    if reader.bool("row")? { reader.bytes("row").map(Some) } else { Ok(None::<Bytes>) }
}

fn expect_kind(reader: &mut Reader, kind: u8) -> Result<(), DecodeError> {
    match reader.u8("record kind")? {
        found if found == kind => Ok(()),
        other => Err(DecodeError::Unknown { what: "record kind", value: u64::from(other) }),
    }
}
