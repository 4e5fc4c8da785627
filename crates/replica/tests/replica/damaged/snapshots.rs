//! Builds, sends, installs and serves a snapshot as the fuzz input directs.
//!
//! The input is a list of steps. Each is a kind followed by its arguments: one-byte numbers, and
//! byte strings with a one-byte length prefix. Chunks get valid checksums and totals.
//!
//! Invariants:
//! - a snapshot that is not installed leaves the table as it was, and stops the server only if its
//!   cluster version is unknown;
//! - an installed state serves queries and commands, and a restart loads the same state.

use bytes::Bytes;
use kvraft_base::{
    ClusterId, DecodeError, Disk, Entry, EntryKind, Index, Instant, MemberId, Members, Position,
    Reader, Term, Writer, checksum_seeded,
};
use kvraft_kv::{AuthQuery, Kv, Query, RangeRequest, StateError, Versions};
use kvraft_replica::{
    Fatal, LaneOutput, NodeIn, Now, SNAPSHOT_CHUNK_BYTES, SnapshotChunk, TableIn, TableLane,
};
use kvraft_simdisk::{DiskCosts, SimDisk};
use kvraft_store::{Identity, Options, TableReader, format, open};

/// Adds a row to the next chunk. Arguments: table, key, value.
pub(crate) const ROW: u8 = 0;
/// Builds a chunk from the added rows. Arguments: whether it is the last chunk, and the
/// configuration (used only in the first).
pub(crate) const CHUNK: u8 = 1;
/// Delivers a chunk. Arguments: which chunk, and bits that perturb its sender, term, position and
/// number.
pub(crate) const SEND: u8 = 2;
/// Replaces part of a chunk. Arguments: which chunk, offset, length, replacement.
pub(crate) const REPLACE: u8 = 3;
/// Discards the chunks received so far.
pub(crate) const DROP: u8 = 4;
/// A command that is applied after the snapshot.
pub(crate) const COMMAND: u8 = 5;

/// The position that the snapshot claims.
pub(crate) const POSITION: Position = Position { term: Term(2), index: Index(100) };

/// The maximum number of chunk deliveries per input. Each may create a new table, which is slow.
const ARRIVAL_COUNT_MAX: usize = 12;

#[derive(Default)]
struct Sender {
    rows: Writer,
    row_count: usize,
    total_count: u64,
    total_sum: u32,
    /// The chunks, without their checksums.
    chunks: Vec<Vec<u8>>,
    arrivals: Vec<TableIn>,
    commands: Vec<Bytes>,
}

/// Runs the input and returns whether a state was installed.
pub(crate) fn read(input: &[u8]) -> bool {
    let mut sender = Sender::default();
    let mut reader = Reader::new(Bytes::copy_from_slice(input));
    while sender.arrivals.len() < ARRIVAL_COUNT_MAX && sender.step(&mut reader).is_ok() {}
    if sender.arrivals.is_empty() {
        return false;
    }
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let members = Members::new([1, 2, 3].map(MemberId)).expect("three members are a cluster");
    let identity = Identity { cluster: ClusterId(1), member: MemberId(1), members, directory: 1 };
    format(&disk, &identity).expect("the disk is new");
    let table = open(&disk, &options(), None).expect("the disk is formatted").table;
    let lane =
        TableLane::new(disk.handle(), options(), SNAPSHOT_CHUNK_BYTES, Versions::OF_BUILD, table);
    install(&disk, lane, sender)
}

fn options() -> Options {
    Options { segment_size_bytes: 4096, cache_size_bytes: 1 << 20, ..Options::default() }
}

impl Sender {
    fn step(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        match reader.u8("kind")? % (COMMAND + 1) {
            ROW => {
                let table = reader.u8("table")?;
                let key = text(reader)?;
                let value = text(reader)?;
                self.rows.u8(table).bytes(&key).bytes(&value);
                self.row_count += 1;
            }
            CHUNK => self.end_chunk(reader.u8("is last")? % 2 == 1, &text(reader)?),
            SEND => self.send(reader.u8("chunk")?, reader.u8("what is off")?),
            REPLACE => {
                let which = reader.u8("chunk")?;
                let at = reader.u8("at")?;
                let size = reader.u8("size")?;
                let with = text(reader)?;
                if let Some(chunk) = self.chunks.get_mut(usize::from(which)) {
                    let begin = chunk.len().min(at.into());
                    chunk.splice(begin..chunk.len().min(begin + usize::from(size)), with);
                }
            }
            DROP => self.arrivals.push(TableIn::ImportDrop),
            _ => self.commands.push(text(reader)?),
        }
        Ok(())
    }

    fn end_chunk(&mut self, is_last: bool, members: &[u8]) {
        let rows = std::mem::take(&mut self.rows);
        let count = std::mem::take(&mut self.row_count);
        self.total_count += count as u64;
        self.total_sum = checksum_seeded(self.total_sum.into(), rows.as_slice());
        let mut chunk = Writer::new();
        chunk.raw(b"kvSN").count(self.chunks.len()).bool(self.chunks.is_empty()).bool(is_last);
        if self.chunks.is_empty() {
            POSITION.encode(&mut chunk);
            chunk.bytes(members);
        }
        chunk.count(count).raw(rows.as_slice());
        if is_last {
            chunk.u64(self.total_count).u32(self.total_sum);
        }
        self.chunks.push(chunk.as_slice().to_vec());
    }

    fn send(&mut self, which: u8, off: u8) {
        let Some(body) = self.chunks.get(usize::from(which)) else { return };
        let number = body.get(4..).and_then(|rest| rest.first_chunk().copied());
        let sum = checksum_seeded(number.map_or(0, u32::from_le_bytes).into(), body);
        let bit = |place: u8| u64::from((off >> place) & 1);
        let chunk = SnapshotChunk {
            term: Term(POSITION.term.0 + bit(1)),
            position: Position { index: Index(POSITION.index.0 + bit(2)), ..POSITION },
            seq: u64::from(which).wrapping_add(bit(3)).wrapping_sub(bit(4)),
            bytes: [body, &sum.to_le_bytes()[..]].concat().into(),
        };
        self.arrivals.push(TableIn::Import {
            from: MemberId(2 + bit(0)),
            chunk,
            received_at: Instant::ZERO,
        });
    }
}

fn text(reader: &mut Reader) -> Result<Bytes, DecodeError> {
    let size = reader.u8("size")?;
    reader.take("text", size.into())
}

fn step(lane: &mut TableLane, input: TableIn) -> Vec<LaneOutput> {
    let mut outputs = Vec::new();
    lane.step(Now::default(), &mut vec![input], &mut outputs);
    outputs
}

/// Installs the first snapshot that is complete, if any is.
fn install(disk: &SimDisk, mut lane: TableLane, sender: Sender) -> bool {
    let mut outputs = sender.arrivals.into_iter().flat_map(|arrival| step(&mut lane, arrival));
    let ready = outputs.find_map(|output| match output {
        LaneOutput::Node(NodeIn::ImportReady { position, .. }) => Some(position),
        LaneOutput::Fatal(fatal) => panic!("{fatal}"),
        _ => None,
    });
    let Some(position) = ready else { return false };
    let mut hash = None;
    for output in step(&mut lane, TableIn::Install { position, keeps_log: false }) {
        match output {
            LaneOutput::Node(NodeIn::Installed { reader, mut kv, .. }) => {
                assert_eq!(kv.applied(), position);
                hash = Some(kv.state_hash());
                drop(serve(&mut kv, &reader, &sender.commands));
            }
            LaneOutput::Node(NodeIn::InstallRefused(_)) => assert!(lane.take_rejection().is_some()),
            LaneOutput::Fatal(fatal) => assert!(matches!(fatal, Fatal::Unsupported(_)), "{fatal}"),
            _ => {}
        }
    }
    drop(lane);
    let table = open(disk, &options(), None).expect("the server starts again").table;
    let loaded = Kv::load(&table.reader(), Versions::OF_BUILD).expect("the table is valid");
    match hash {
        Some(hash) => assert_eq!(loaded.state_hash(), hash),
        None => assert_eq!(loaded.applied(), Position::ZERO),
    }
    hash.is_some()
}

fn serve(kv: &mut Kv, table: &TableReader, commands: &[Bytes]) -> Result<(), StateError> {
    ask(kv, table)?;
    for command in commands {
        let index = kv.applied().index.next();
        kv.apply(table, &Entry::new(POSITION.term, index, EntryKind::Command, command.clone()))?;
    }
    drop(kv.pending_checkpoint(usize::MAX).map(|pending| pending.checkpoint()));
    ask(kv, table)
}

fn ask(kv: &Kv, table: &TableReader) -> Result<(), StateError> {
    let zero = Bytes::from_static(b"\0");
    let all = RangeRequest { key: zero.clone(), range_end: zero, ..RangeRequest::default() };
    for query in [
        Query::Range(RangeRequest { revision: kv.compacted(), ..all.clone() }),
        Query::Range(all),
        Query::Hash,
        Query::HashKv { revision: kv.revision() },
        Query::Leases,
        Query::Auth(AuthQuery::Users),
        Query::Auth(AuthQuery::Roles),
    ] {
        drop(kv.query(table, &query)?);
    }
    Ok(())
}
