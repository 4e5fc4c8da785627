//! A cluster that records every state it passes through, and a continuous backup of it.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_backup::{
    BackupError, BackupMembers, EtcdFile, NewCluster, RestoreOptions,
    archive::{ArchiveWriter, Chosen, Sequencer, base_name},
    restore, write_backup,
};
use kvraft_base::{
    Disk, Entry, EntryKind, Index, Instant, LeaseId, MemberId, Members, MemoryTable, Records,
    Revision, TableId, TableOp, Term,
};
use kvraft_kv::{
    Answer, AuthAnswer, AuthQuery, AuthRequest, ChangesRequest, Command, Cursor, KeyValue, Kv,
    MetadataUpdate, Origin, Password, PutRequest, Query, RangeRequest, RemovalQueue, Request,
    Requester, StateHeader, Versions, WorkBudget,
};
use kvraft_simdisk::SimDisk;
use kvraft_store::Options;

const CLUSTER: u64 = 7;

pub(crate) fn put(key: &str, lease: i64) -> Request {
    let lease = LeaseId(lease);
    let key = Bytes::from(key.to_owned());
    Request::Put(PutRequest { key, value: "value".into(), lease, ..PutRequest::default() })
}

/// Everything that clients can observe at one moment, read with ordinary queries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) revision: Revision,
    pub(crate) keys: Vec<KeyValue>,
    /// Granted TTL by id.
    pub(crate) leases: BTreeMap<LeaseId, i64>,
    /// The authentication status, each user and each role, formatted as text.
    pub(crate) auth: Vec<String>,
}

impl State {
    fn read(kv: &Kv, records: &dyn Records) -> Self {
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let Answer::Range(range) = query(kv, records, Query::Range(all)) else { unreachable!() };
        let ask = |asked| match query(kv, records, Query::Auth(asked)) {
            Answer::Auth { answer, .. } => answer,
            other => unreachable!("{other:?}"),
        };
        let names = |asked| if let AuthAnswer::Names(names) = ask(asked) { names } else { vec![] };
        let mut auth = vec![format!("{:?}", kv.auth_status())];
        for name in names(AuthQuery::Users) {
            let AuthAnswer::Login(login) = ask(AuthQuery::Login { name: name.clone() }) else {
                unreachable!()
            };
            let password = login.user.map(|(password, _)| password);
            let roles = ask(AuthQuery::User { name: name.clone() });
            auth.push(format!("{name:?} {password:?} {roles:?}"));
        }
        for name in names(AuthQuery::Roles) {
            auth.push(format!("{name:?} {:?}", ask(AuthQuery::Role { name: name.clone() })));
        }
        let leases = kv.leases().map(|(id, time)| (id, time.ttl_s)).collect();
        Self { revision: kv.revision(), keys: range.kvs, leases, auth }
    }
}

fn query(kv: &Kv, records: &dyn Records, query: Query) -> Answer {
    let query = Query::OnBehalfOf { by: Requester::server(), query: Box::new(query) };
    kv.query(records, &query).expect("no damage").expect("root may read everything")
}

pub(crate) struct Cluster {
    pub(crate) id: u64,
    pub(crate) kv: Kv,
    table: MemoryTable,
    removing: RemovalQueue,
    pub(crate) now_ms: u64,
    /// Each state, with the time at which it began.
    pub(crate) history: Vec<(u64, State)>,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        let mut cluster = Self {
            id: CLUSTER,
            kv: Kv::new(),
            table: MemoryTable::default(),
            removing: RemovalQueue::default(),
            now_ms: 0,
            history: Vec::new(),
        };
        cluster.apply(Request::RaiseVersion { version: Versions::OF_BUILD.newest });
        cluster
    }

    /// The cluster `id` that a recovery or restore makes of this one's state, with a raised
    /// revision.
    pub(crate) fn successor(&mut self, id: u64, start: Revision) -> Self {
        self.checkpoint();
        let mut table = MemoryTable(self.table.0.clone());
        for op in StateHeader::raised_rows(&table, start).expect("no damage") {
            let TableOp::Put { table: id, key, value } = op else { unreachable!() };
            table.0.insert((id, key), value);
        }
        let kv = Kv::load(&table, Versions::OF_BUILD).expect("no damage");
        let removing = RemovalQueue::from_table(kv.applied());
        let history = vec![(self.now_ms, State::read(&kv, &table))];
        Self { id, kv, table, removing, now_ms: self.now_ms, history }
    }

    /// Applies a request as root. The state machine may reject it.
    pub(crate) fn apply(&mut self, request: Request) {
        self.now_ms += 10;
        let command = Command::new(Origin::default(), self.now_ms, request).by(Requester::server());
        let index = self.kv.applied().index.next();
        let entry = Entry::new(Term(1), index, EntryKind::Command, command.encode());
        self.kv.apply(&self.table, &entry).expect("no damage");
        self.history.push((self.now_ms, State::read(&self.kv, &self.table)));
    }

    pub(crate) fn state_at(&self, wall_ms: u64) -> &State {
        &self.history[self.history.partition_point(|(began, _)| *began <= wall_ms) - 1].1
    }

    /// Restarts the server. It keeps its metadata, but loses the in-memory log of recent metadata
    /// changes.
    pub(crate) fn restart(&mut self) {
        self.checkpoint();
        self.kv = Kv::load(&self.table, Versions::OF_BUILD).expect("no damage");
        self.removing = RemovalQueue::from_table(self.kv.applied());
    }

    fn checkpoint(&mut self) {
        let Some(pending) = self.kv.pending_checkpoint(usize::MAX) else { return };
        self.table.commit(pending.checkpoint());
        self.kv.on_checkpointed(pending.applied());
        self.kv
            .take_removed()
            .into_iter()
            .for_each(|removed| self.removing.add(Instant::ZERO, removed));
        while let Some(key) = self.removing.next_key(Instant::ZERO, pending.applied().index) {
            self.table.0.remove(&(TableId::Records, key));
        }
    }

    pub(crate) fn save_base(&mut self, folder: &SimDisk) -> Result<(), BackupError> {
        self.checkpoint();
        let members = BackupMembers {
            source: None,
            members: alone(),
            peer_scheme: "http",
            client_scheme: "http",
        };
        let file = folder.create("base.part")?;
        write_backup(&self.table, &members, &*file, &mut |_| true)?;
        file.sync()?;
        folder.rename("base.part", &base_name(EtcdFile::open(&*file)?.revision()?))?;
        Ok(folder.sync_dir("")?)
    }

    pub(crate) fn poll(&mut self, after: Index) -> MetadataUpdate {
        self.now_ms += 1;
        match query(&self.kv, &self.table, Query::Metadata { after }) {
            Answer::Metadata(update) => MetadataUpdate::decode(update.encode()).expect("valid"),
            other => unreachable!("{other:?}"),
        }
    }
}

pub(crate) fn enable_auth(cluster: &mut Cluster) {
    for request in [
        AuthRequest::AddUser { name: "root".into(), password: Password::default() },
        AuthRequest::GrantRole { user: "root".into(), role: "root".into() },
        AuthRequest::Enable { token_key: "signing secret".into() },
    ] {
        cluster.apply(Request::Auth(request));
    }
}

fn alone() -> Members {
    Members::new([MemberId(1)]).expect("one member")
}

/// A simulated continuous backup process. Each step is a method, so tests choose the interleaving.
pub(crate) struct Backup {
    pub(crate) writer: ArchiveWriter,
    pub(crate) sequencer: Sequencer,
}

impl Backup {
    pub(crate) fn open(cluster: &mut Cluster, folder: &SimDisk) -> Result<Self, BackupError> {
        match ArchiveWriter::resume(folder)? {
            Some(writer) => Ok(Self::of(writer)),
            None => Self::start(cluster, folder, None),
        }
    }

    pub(crate) fn start(
        cluster: &mut Cluster,
        folder: &SimDisk,
        previous: Option<Self>,
    ) -> Result<Self, BackupError> {
        let update = cluster.poll(Index::ZERO);
        let previous = previous.map(|it| it.writer.hand_over(cluster.id));
        Ok(Self::of(ArchiveWriter::start(folder, previous, cluster.id, update, cluster.now_ms)?))
    }

    fn of(writer: ArchiveWriter) -> Self {
        Self { sequencer: writer.sequencer(), writer: writer.with_file_size(600) }
    }

    pub(crate) fn poll(&mut self, cluster: &mut Cluster) {
        let update = cluster.poll(self.sequencer.cursor());
        self.sequencer.add_update(update, cluster.now_ms).expect("it is the same cluster");
    }

    /// Receives up to `count` revisions. Returns false if the next one is compacted.
    pub(crate) fn watch(&mut self, cluster: &Cluster, count: i64) -> bool {
        let first = self.sequencer.received().0 + 1;
        let from = Cursor::at(first);
        let with_prev = Default::default();
        let wanted = ChangesRequest::of_history(from, with_prev);
        let found = cluster.kv.changes(&cluster.table, &wanted, &mut WorkBudget::of_bytes(1 << 30));
        let Some(found) = found.expect("no damage") else { return true };
        let Ok(page) = found.found else { return false };
        for change in page.changes.into_iter().take_while(|it| it.revision - first < count) {
            let pair = KeyValue::decode(change.kv).expect("valid");
            assert!(self.sequencer.add_change(&pair, change.is_delete));
        }
        true
    }

    pub(crate) fn write(&mut self) -> Result<(), BackupError> {
        if let Some(batch) = self.sequencer.take_batch() {
            self.writer.append(batch)?;
        }
        Ok(())
    }

    pub(crate) fn catch_up(&mut self, cluster: &mut Cluster) {
        self.poll(cluster);
        assert!(self.watch(cluster, i64::MAX));
        self.write().expect("the disk works");
    }
}

/// Restores into a new data directory, and loads that as a server does.
pub(crate) fn restore_state(folder: &SimDisk, chosen: &Chosen<'_>) -> Result<State, BackupError> {
    let disk = SimDisk::default();
    let base = folder.open(&chosen.base())?;
    let file = EtcdFile::open(&*base)?.with_changes(chosen)?;
    let new =
        NewCluster { token: "test".into(), member: MemberId(1), members: alone(), directory: 1 };
    let restored = restore(&disk, &file, &new, RestoreOptions::default(), &mut |_| true)?;
    assert_eq!((restored.revision, restored.lost_lease_count), (chosen.revision(), 0));
    let opened = kvraft_store::open(&disk, &Options::default(), None)?;
    let table = opened.table.reader();
    Ok(State::read(&Kv::load(&table, Versions::OF_BUILD)?, &table))
}
