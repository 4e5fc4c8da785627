//! Encoding of lane inputs.

use bytes::{Buf as _, Bytes};
use kvraft_base::{
    DecodeError, Entry, EntryKind, Index, LeaseId, MemberId, Members, Position, Reader, Term,
    Ticket, WriteId, Writer, blank,
};
use kvraft_kv::{DiskDemand, LeaseTime, Query, RequestLimits};

use super::omitted::{Omissions, map_frame, map_proposal};
use crate::messages::{
    CHUNK_HEAD_BYTES, ClientRequest, Frame, LeaseRequest, MachineIn, NodeIn, NotSent,
    SnapshotChunk, decode_changes, decode_lease_time, encode_changes, encode_lease_time,
};

const KIND_SHORTENED_PROPOSAL: u8 = 60;
const KIND_SHORTENED_FRAME: u8 = 61;

/// Appends a node input. Returns false, and writes nothing, if the input carries a snapshot's
/// state, which is never recorded.
pub(super) fn encode_node(input: &NodeIn, writer: &mut Writer) -> bool {
    match input {
        NodeIn::Client { ticket, request } => encode_request(*ticket, request, writer),
        NodeIn::Cancel(ticket) => _ = writer.u8(5).u64(ticket.0),
        NodeIn::Frame { from, frame } => encode_frame(*from, frame, writer),
        NodeIn::Undelivered { to, frame, reason } => {
            writer.u8(8).u64(to.0).bytes(frame).bool(*reason == NotSent::Full);
        }
        NodeIn::Connected(peer) => _ = writer.u8(9).u64(peer.0),
        NodeIn::Disconnected(peer) => _ = writer.u8(10).u64(peer.0),
        NodeIn::Durable(write) => _ = writer.u8(11).u64(write.0),
        NodeIn::Fetched { id, entries } => {
            writer.u8(12).u64(*id).bool(entries.is_some());
            if let Some(entries) = entries {
                writer.count(entries.len());
                entries.iter().for_each(|entry| encode_fetched(entry, writer));
            }
        }
        NodeIn::Released(position) => position.encode(writer.u8(13)),
        NodeIn::ResetDone(position) => position.encode(writer.u8(14)),
        NodeIn::Applied { index, answered } => {
            writer.u8(15).u64(index.0).count(answered.len());
            answered.iter().for_each(|ticket| _ = writer.u64(ticket.0));
        }
        NodeIn::Reloaded { position, members } => {
            position.encode(writer.u8(16));
            writer.bool(members.is_some());
            if let Some(members) = members {
                writer.bytes(&members.encode());
            }
        }
        NodeIn::Checkpointed(position) => position.encode(writer.u8(17)),
        NodeIn::SnapshotChunk { to, chunk } => {
            writer.u8(18).u64(to.0).u64(chunk.term.0);
            chunk.position.encode(writer);
            // The chunk's contents are opaque to the node, so only their length is recorded.
            writer.u64(chunk.seq).count(chunk.bytes.len());
        }
        NodeIn::ExportOpened { to, position } => position.encode(writer.u8(19).u64(to.0)),
        NodeIn::ImportTaken { from, position, seq } => {
            position.encode(writer.u8(20).u64(from.0));
            writer.u64(*seq);
        }
        NodeIn::ImportUnknown { from, position } => position.encode(writer.u8(21).u64(from.0)),
        NodeIn::ImportReady { from, term, position } => {
            position.encode(writer.u8(22).u64(from.0).u64(term.0));
        }
        NodeIn::InstallRefused(position) => position.encode(writer.u8(23)),
        NodeIn::LeaderSuspected => _ = writer.u8(24),
        NodeIn::CoordinatorLostLeader => _ = writer.u8(34),
        NodeIn::Silent(peer) => _ = writer.u8(35).u64(peer.0),
        NodeIn::Redirectable(ticket) => _ = writer.u8(36).u64(ticket.0),
        NodeIn::Version { version, founding } => _ = writer.u8(26).u32(*version).u64(*founding),
        NodeIn::Remembered(directories) => encode_directories(directories, writer.u8(27)),
        NodeIn::Limits(limits) => limits.encode(writer.u8(40)),
        NodeIn::Diverged(member) => _ = writer.u8(50).u64(member.0),
        NodeIn::Room(left) => _ = writer.u8(28).u64(*left),
        NodeIn::Demand(demand) => encode_demand(demand, writer.u8(33)),
        NodeIn::OverQuota(is_over) => _ = writer.u8(31).bool(*is_over),
        NodeIn::TableRoom(has_room) => _ = writer.u8(32).bool(*has_room),
        NodeIn::CheckpointStarted { index, size_bytes } => {
            _ = writer.u8(41).u64(index.0).u64(*size_bytes)
        }
        NodeIn::Leases { all, leases } => {
            writer.u8(30).bool(*all).count(leases.len());
            leases.iter().for_each(|(lease, time)| encode_lease_time(*time, writer.i64(lease.0)));
        }
        NodeIn::Installed { .. } => return false,
    }
    true
}

fn encode_directories(directories: &kvraft_store::Directories, writer: &mut Writer) {
    writer.count(directories.len());
    for (id, directory) in directories {
        writer.u64(id.0).u64(*directory);
    }
}

/// Appends an input without its large values. Returns false, and writes nothing, if it has none.
pub(super) fn encode_shortened(
    input: &NodeIn,
    omissions: &mut Omissions,
    writer: &mut Writer,
) -> bool {
    let (kind, number, shortened) = match input {
        NodeIn::Client { ticket, request: ClientRequest::Propose(command) } => {
            (KIND_SHORTENED_PROPOSAL, ticket.0, omissions.shorten(command, map_proposal))
        }
        NodeIn::Frame { from, frame } => {
            (KIND_SHORTENED_FRAME, from.0, omissions.shorten(frame, map_frame))
        }
        _ => return false,
    };
    shortened.inspect(|it| it.encode(writer.u8(kind).u64(number))).is_some()
}

fn encode_request(ticket: Ticket, request: &ClientRequest, writer: &mut Writer) {
    match request {
        ClientRequest::Propose(command) => _ = writer.u8(1).u64(ticket.0).bytes(command),
        ClientRequest::Query { query, linearizable } => {
            query.encode(writer.u8(2).u64(ticket.0).bool(*linearizable));
        }
        ClientRequest::ChangeMembers(changes) => {
            encode_changes(writer.u8(3).u64(ticket.0), changes);
        }
        ClientRequest::Lease(ask) => {
            writer.u8(29).u64(ticket.0).i64(ask.lease.0).bool(ask.renew);
        }
        ClientRequest::Transfer { to } => {
            writer.u8(4).u64(ticket.0).bool(to.is_some()).u64(to.map_or(0, |to| to.0));
        }
    }
}

fn encode_frame(from: MemberId, frame: &Bytes, writer: &mut Writer) {
    match Frame::chunk_head(frame) {
        // The chunk's contents are passed to the table lane and are opaque to the node.
        Some(head) => _ = writer.u8(7).u64(from.0).raw(head),
        None => _ = writer.u8(6).u64(from.0).bytes(frame),
    }
}

/// Encodes an entry fetched from the journal for a follower. Only a command's length is recorded,
/// but Raft verifies checksums during a replay. Decoding therefore computes a checksum for the
/// zeroed payload, and makes it wrong if the original entry was corrupt.
fn encode_fetched(entry: &Entry, writer: &mut Writer) {
    writer.u64(entry.term.0).u64(entry.index.0).u8(entry.kind.to_u8()).bool(entry.is_intact());
    if entry.kind == EntryKind::Command {
        writer.bool(true).count(entry.payload.len());
    } else {
        blank::encode(&entry.payload, writer);
    }
}

const LEASE_SIZE_BYTES: usize = 8 + 1 + 8 + 8;

fn decode_lease(reader: &mut Reader) -> Result<(LeaseId, Option<LeaseTime>), DecodeError> {
    Ok((LeaseId(reader.i64("lease")?), decode_lease_time(reader)?))
}

const FETCHED_SIZE_BYTES_MIN: usize = 8 + 8 + 1 + 1 + 1 + 4;

fn decode_fetched(reader: &mut Reader) -> Result<Entry, DecodeError> {
    let term = Term(reader.u64("entry term")?);
    let index = Index(reader.u64("entry index")?);
    let kind = EntryKind::from_u8(reader.u8("entry kind")?)?;
    let is_intact = reader.bool("entry intact")?;
    let mut entry = Entry::new(term, index, kind, blank::decode("entry payload", reader)?);
    if !is_intact {
        entry.checksum = !entry.checksum;
    }
    Ok(entry)
}

pub(super) fn decode_node(
    reader: &mut Reader,
    omissions: &mut Omissions,
) -> Result<NodeIn, DecodeError> {
    let id = |reader: &mut Reader| reader.u64("member").map(MemberId);
    Ok(match reader.u8("input")? {
        kind @ 1..=4 => {
            let ticket = Ticket(reader.u64("ticket")?);
            NodeIn::Client { ticket, request: decode_request(kind, reader)? }
        }
        5 => NodeIn::Cancel(Ticket(reader.u64("ticket")?)),
        6 => NodeIn::Frame { from: id(reader)?, frame: reader.bytes("frame")? },
        7 => NodeIn::Frame { from: id(reader)?, frame: decode_chunk_frame(reader)? },
        8 => NodeIn::Undelivered {
            to: id(reader)?,
            frame: reader.bytes("frame")?,
            reason: if reader.bool("reason")? { NotSent::Full } else { NotSent::Closed },
        },
        9 => NodeIn::Connected(id(reader)?),
        10 => NodeIn::Disconnected(id(reader)?),
        11 => NodeIn::Durable(WriteId(reader.u64("write")?)),
        12 => NodeIn::Fetched {
            id: reader.u64("fetch")?,
            entries: if reader.bool("found")? {
                Some(decode_list(reader, FETCHED_SIZE_BYTES_MIN, decode_fetched)?)
            } else {
                None
            },
        },
        13 => NodeIn::Released(Position::decode(reader)?),
        14 => NodeIn::ResetDone(Position::decode(reader)?),
        15 => NodeIn::Applied {
            index: Index(reader.u64("applied")?),
            answered: decode_list(reader, 8, |reader| reader.u64("ticket").map(Ticket))?,
        },
        16 => NodeIn::Reloaded {
            position: Position::decode(reader)?,
            members: if reader.bool("members")? {
                Some(Members::decode(reader.bytes("members")?)?)
            } else {
                None
            },
        },
        17 => NodeIn::Checkpointed(Position::decode(reader)?),
        18 => NodeIn::SnapshotChunk { to: id(reader)?, chunk: decode_chunk(reader)? },
        19 => NodeIn::ExportOpened { to: id(reader)?, position: Position::decode(reader)? },
        20 => NodeIn::ImportTaken {
            from: id(reader)?,
            position: Position::decode(reader)?,
            seq: reader.u64("chunk number")?,
        },
        21 => NodeIn::ImportUnknown { from: id(reader)?, position: Position::decode(reader)? },
        22 => NodeIn::ImportReady {
            from: id(reader)?,
            term: Term(reader.u64("term")?),
            position: Position::decode(reader)?,
        },
        23 => NodeIn::InstallRefused(Position::decode(reader)?),
        24 => NodeIn::LeaderSuspected,
        34 => NodeIn::CoordinatorLostLeader,
        35 => NodeIn::Silent(id(reader)?),
        36 => NodeIn::Redirectable(Ticket(reader.u64("ticket")?)),
        kind => decode_later(kind, reader, omissions)?,
    })
}

/// Decodes the input kinds that were added in later versions.
fn decode_later(
    kind: u8,
    reader: &mut Reader,
    omissions: &mut Omissions,
) -> Result<NodeIn, DecodeError> {
    Ok(match kind {
        26 => NodeIn::Version {
            version: reader.u32("cluster version")?,
            founding: reader.u64("founding id")?,
        },
        27 => {
            let directories = decode_list(reader, 16, |reader| {
                Ok((MemberId(reader.u64("member")?), reader.u64("directory")?))
            })?;
            NodeIn::Remembered(directories.into_iter().collect())
        }
        28 => NodeIn::Room(reader.u64("room")?),
        29 => {
            let ticket = Ticket(reader.u64("ticket")?);
            let ask =
                LeaseRequest { lease: LeaseId(reader.i64("lease")?), renew: reader.bool("renew")? };
            NodeIn::Client { ticket, request: ClientRequest::Lease(ask) }
        }
        30 => NodeIn::Leases {
            all: reader.bool("all leases")?,
            leases: decode_list(reader, LEASE_SIZE_BYTES, decode_lease)?,
        },
        31 => NodeIn::OverQuota(reader.bool("over quota")?),
        32 => NodeIn::TableRoom(reader.bool("room in the table")?),
        33 => NodeIn::Demand(decode_demand(reader)?),
        41 => NodeIn::CheckpointStarted {
            index: Index(reader.u64("checkpoint")?),
            size_bytes: reader.u64("checkpoint size")?,
        },
        50 => NodeIn::Diverged(MemberId(reader.u64("member")?)),
        40 => NodeIn::Limits(RequestLimits::decode(reader)?),
        KIND_SHORTENED_PROPOSAL => NodeIn::Client {
            ticket: Ticket(reader.u64("ticket")?),
            request: ClientRequest::Propose(omissions.restore(reader, map_proposal)?),
        },
        KIND_SHORTENED_FRAME => NodeIn::Frame {
            from: MemberId(reader.u64("member")?),
            frame: omissions.restore(reader, map_frame)?,
        },
        other => return Err(DecodeError::Unknown { what: "input", value: u64::from(other) }),
    })
}

fn decode_request(kind: u8, reader: &mut Reader) -> Result<ClientRequest, DecodeError> {
    Ok(match kind {
        1 => ClientRequest::Propose(reader.bytes("command")?),
        2 => {
            let linearizable = reader.bool("linearizable")?;
            ClientRequest::Query { query: Box::new(Query::decode(reader)?), linearizable }
        }
        3 => ClientRequest::ChangeMembers(decode_changes(reader)?),
        _ => {
            let is_named = reader.bool("successor")?;
            let to = MemberId(reader.u64("successor")?);
            ClientRequest::Transfer { to: is_named.then_some(to) }
        }
    })
}

fn decode_chunk_frame(reader: &mut Reader) -> Result<Bytes, DecodeError> {
    let head = reader.take("head of a chunk", CHUNK_HEAD_BYTES)?;
    let size = (&head[CHUNK_HEAD_BYTES - 4..]).get_u32_le();
    let size = chunk_size(size)?;
    let mut frame = head.to_vec();
    frame.resize(CHUNK_HEAD_BYTES + size, 0);
    Ok(frame.into())
}

fn decode_chunk(reader: &mut Reader) -> Result<SnapshotChunk, DecodeError> {
    let term = Term(reader.u64("snapshot term")?);
    let position = Position::decode(reader)?;
    let seq = reader.u64("chunk number")?;
    let size = chunk_size(reader.u32("chunk size")?)?;
    Ok(SnapshotChunk { term, position, seq, bytes: blank::zeroes(size) })
}

fn chunk_size(size: u32) -> Result<usize, DecodeError> {
    let limit = kvraft_base::limits::FRAME_SIZE_BYTES_CEILING;
    match usize::try_from(size) {
        Ok(size) if size <= limit => Ok(size),
        _ => {
            let what = "chunk size";
            let value = u64::from(size);
            let limit = limit as u64;
            Err(DecodeError::TooLarge { what, value, limit })
        }
    }
}

/// Appends a machine input that does not come from the node. Returns false, and writes nothing, if
/// the input carries a snapshot's state, which is never recorded.
pub(super) fn encode_machine(input: &MachineIn, writer: &mut Writer) -> bool {
    match input {
        MachineIn::Checkpointed(position) => position.encode(writer.u8(1)),
        // Queries, cancellations and switching to a rewritten table change no replayed state.
        MachineIn::Query { .. }
        | MachineIn::Cancel(_)
        | MachineIn::Changes(_)
        | MachineIn::Comparison(_)
        | MachineIn::LostRecords(_)
        | MachineIn::MeasureKeys
        | MachineIn::Prefetched { .. }
        | MachineIn::Moved(_) => _ = writer.u8(2),
        // The on-disk key index is not recorded, so `MachineLane` cannot be replayed past this
        // input. Record only a marker for that point.
        MachineIn::Indexed(_) => _ = writer.u8(4),
        MachineIn::Checkpoint => _ = writer.u8(3),
        MachineIn::Committed(_) => unreachable!("committed entries come only from the node"),
        MachineIn::Reload { .. } => return false,
    }
    true
}

/// Decodes a machine input. Returns `None` for an input that changes no state.
pub(super) fn decode_machine(reader: &mut Reader) -> Result<Option<MachineIn>, DecodeError> {
    match reader.u8("input of the machine")? {
        1 => Ok(Some(MachineIn::Checkpointed(Position::decode(reader)?))),
        2 => Ok(None),
        3 => Ok(Some(MachineIn::Checkpoint)),
        4 => Ok(Some(MachineIn::Indexed(Box::default()))),
        other => Err(DecodeError::Unknown { what: "input of the machine", value: other.into() }),
    }
}

/// Decodes a count followed by that many items.
pub(super) fn decode_list<T>(
    reader: &mut Reader,
    size_min: usize,
    mut decode: impl FnMut(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = reader.count("count", size_min)?;
    (0..count).map(|_| decode(reader)).collect()
}

fn encode_demand(demand: &DiskDemand, writer: &mut Writer) {
    writer.u64(demand.pending_bytes).u64(demand.deletion_bytes).u64(demand.unmeasured_bytes);
    writer.u64(demand.reclaim_bytes).u64(demand.cleaning_bytes);
}

fn decode_demand(reader: &mut Reader) -> Result<DiskDemand, DecodeError> {
    let mut size = || reader.u64("disk demand");
    let mut demand = DiskDemand::new(size()?, size()?, size()?);
    demand.reclaim_bytes = size()?;
    demand.cleaning_bytes = size()?;
    Ok(demand)
}
