//! Seed inputs that reach deep into journal recovery and snapshot import.

use bytes::Bytes;
use kvraft_base::{
    ClientId, ClusterId, Entry, EntryKind, Index, LeaseId, MemberId, Members, OpId, Revision,
    SessionOp, TableId, TableOp,
};
use kvraft_kv::{
    AuthRequest, Command, CompactRequest, DeleteRangeRequest, Kv, Origin, Password, Permission,
    PermissionKind, PutRequest, Request, Versions,
};
use kvraft_simdisk::{DiskCosts, SimDisk};
use kvraft_store::{Identity, Options, format, open};

use super::{
    journals::{
        APPEND, CHECKPOINT, COMMITS, CONFIGURES, COPY, CRASH, CUT, ELECT, FLIP, FORGE, REMOVE,
        SNAPSHOT, SYNCS,
    },
    snapshots::{CHUNK, COMMAND, DROP, POSITION, ROW, SEND},
};

/// A journal after a crash, a damaged one, and a forged one.
pub(crate) fn journals() -> [Vec<u8>; 3] {
    let append = [APPEND, 2, 150, SYNCS | COMMITS];
    let checkpoint = [CHECKPOINT, 0, 0, 0];
    let configure = [APPEND, 1, 2, SYNCS | CONFIGURES];
    let written = [append, append, checkpoint, configure, [ELECT, 2, 0, 0], append, append, append];
    let snapshot = [SNAPSHOT, 1, 0, 0];
    let unsynced = [APPEND, 3, 90, 0];
    let crashed = [checkpoint, snapshot, unsynced, unsynced, [CRASH, 3, 0, 0], append];
    let damaged = [[FLIP, 1, 1, 60], append, [COPY, 0, 2, 1], [CUT, 0, 3, 9], [REMOVE, 0, 0, 0]];
    let forged = [[FORGE, 1, 1, 32], [9, 0, 0, 0], [0; 4], [FORGE, 1, 0, 73], [3, 0, 0, 0], [0; 4]];
    [&crashed[..], &damaged, &forged].map(|steps| [&written[..], steps].concat().concat())
}

/// A snapshot with rows of every kind: in one chunk, and in several that arrive out of order.
pub(crate) fn snapshots() -> [Vec<u8>; 2] {
    let rows = rows();
    let (first, second) = rows.split_at(rows.len() / 2);
    let commands = later_commands().map(|it| [vec![COMMAND], text(&it.encode())].concat()).concat();
    let head = [vec![CHUNK, 0], text(&members().encode())].concat();
    let ends = vec![CHUNK, 0, 0, CHUNK, 1, 0];
    let sent = vec![SEND, 0, 1, DROP, SEND, 0, 0, SEND, 2, 0, SEND, 0, 0, SEND, 1, 0];
    [
        [rows.concat(), vec![CHUNK, 1, 0, SEND, 0, 0], commands].concat(),
        [first.concat(), head, second.concat(), ends, sent].concat(),
    ]
}

fn text(bytes: &[u8]) -> Vec<u8> {
    [&[u8::try_from(bytes.len()).expect("samples are small")], bytes].concat()
}

fn members() -> Members {
    Members::new([1, 2, 3].map(MemberId)).expect("three members are a cluster")
}

fn command(request: Request) -> Command {
    Command::new(Origin::default(), 1, request)
}

fn put(key: &'static str, lease: i64) -> Command {
    let lease = LeaseId(lease);
    command(Request::Put(PutRequest { key: key.into(), lease, ..PutRequest::default() }))
}

fn delete(key: &'static str) -> Command {
    let key = key.into();
    let range_end = "z".into();
    command(Request::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true }))
}

fn compact(revision: i64) -> Command {
    command(Request::Compact(CompactRequest { revision: Revision(revision), physical: false }))
}

/// The session's id is the index of the entry that opened it.
fn in_session(op: u64, command: Command) -> Command {
    let session = SessionOp { client: ClientId(FIRST_INDEX + 2), op: OpId(op), acked: OpId(0) };
    Command { session: Some(session), ..command }
}

fn later_commands() -> [Command; 7] {
    let name = "bob".into();
    let password = Password::default();
    let revoke = command(Request::RevokeLease { lease: LeaseId(7) });
    [
        in_session(1, put("a", 0)),
        in_session(2, put("b", 7)),
        put("a", 0),
        revoke,
        delete("a"),
        compact(6),
        command(Request::Auth(AuthRequest::AddUser { name, password })),
    ]
}

const COMMAND_COUNT: usize = 12;
/// The index of the configuration entry, which precedes the commands.
const FIRST_INDEX: u64 = POSITION.index.0 - COMMAND_COUNT as u64;

fn commands() -> [Command; COMMAND_COUNT] {
    let auth = |request| command(Request::Auth(request));
    let user = Bytes::from("alice");
    let role = Bytes::from("reader");
    let key = "a".into();
    let range_end = "c".into();
    let permission = Some(Permission { kind: PermissionKind::Read, key, range_end });
    [
        command(Request::RaiseVersion { version: Versions::OF_BUILD.newest }),
        command(Request::OpenSession { ttl_ms: 0 }),
        command(Request::GrantLease { lease: LeaseId(7), ttl_s: 60 }),
        in_session(1, put("a", 0)),
        put("a", 7),
        put("b", 0),
        delete("b"),
        compact(3),
        auth(AuthRequest::AddUser { name: user.clone(), password: Password::default() }),
        auth(AuthRequest::AddRole { name: role.clone() }),
        auth(AuthRequest::GrantPermission { role: role.clone(), permission }),
        auth(AuthRequest::GrantRole { user, role }),
    ]
}

/// The `ROW` steps that build a sample state. A later row of a key replaces an earlier one.
fn rows() -> Vec<Vec<u8>> {
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let cluster = ClusterId(1);
    let member = MemberId(1);
    let identity = Identity { cluster, member, members: members(), directory: 1 };
    format(&disk, &identity).expect("the disk is new");
    let table = open(&disk, &Options::default(), None).expect("the disk is formatted").table;
    let mut entries = Vec::from_iter((1..FIRST_INDEX).map(|_| (EntryKind::Noop, Bytes::new())));
    entries.push((EntryKind::Config, members().encode()));
    entries.extend(commands().map(|command| (EntryKind::Command, command.encode())));
    let mut kv = Kv::new();
    for (index, (kind, payload)) in (1..).zip(entries) {
        let entry = Entry::new(POSITION.term, Index(index), kind, payload);
        kv.apply(&table.reader(), &entry).expect("the table is whole");
    }
    let checkpoint = kv.pending_checkpoint(usize::MAX).expect("entries were applied").checkpoint();
    let step = |op: &TableOp| {
        let TableOp::Put { table, key, value } = op else { return None };
        let (number, _) = (0..).zip(TableId::ALL).find(|(_, other)| other == table)?;
        Some([vec![ROW, number], text(key), text(value)].concat())
    };
    checkpoint.ops.iter().filter_map(step).collect()
}
