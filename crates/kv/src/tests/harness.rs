//! A state machine with an in-memory table, and shared request builders.

use bytes::Bytes;
pub(crate) use kvraft_base::MemoryTable as Memory;
use kvraft_base::{
    Checkpoint, ClientId, Entry, EntryKind, Index, Instant, MemberId, OpId, Revision, TableId,
    Term, Ticket,
};

use super::script::parse_request;
use crate::{
    Answer, Applied, Command, CompactRequest, DeleteRangeRequest, Kv, Origin, Progress, PutRequest,
    Query, RangeRequest, RangeResponse, RemovalQueue, Request, RequestError, RequestOp, Requester,
    SessionOp, TxnRequest, Versions, WorkBudget,
};

/// A state machine, its table, and every entry it was given.
#[derive(Clone, Debug, Default)]
pub(super) struct Machine {
    pub(super) kv: Kv,
    pub(super) memory: Memory,
    pub(super) log: Vec<Entry>,
    pub(super) time_ms: u64,
    pub(super) term: Term,
    pub(super) removing: RemovalQueue,
}

impl Machine {
    /// An empty store whose cluster version has been raised to `version`.
    pub(super) fn at_version(version: u32) -> Self {
        let mut machine = Self::default();
        machine.request(Request::RaiseVersion { version }).result.unwrap();
        machine
    }

    /// Applies a request in script syntax.
    pub(super) fn run(&mut self, line: &str) -> Applied {
        self.request(parse_request(line))
    }

    pub(super) fn range(&self, range: RangeRequest) -> RangeResponse {
        match self.query(&Query::Range(range)) {
            Ok(Answer::Range(range)) => range,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn row_count(&self, table: TableId) -> usize {
        self.memory.0.keys().filter(|(other, _)| *other == table).count()
    }

    pub(super) fn request(&mut self, request: Request) -> Applied {
        self.request_as(None, request)
    }

    pub(super) fn request_as(&mut self, session: Option<SessionOp>, request: Request) -> Applied {
        self.request_by(Requester::default(), session, request)
    }

    pub(super) fn request_by(
        &mut self,
        by: Requester,
        session: Option<SessionOp>,
        request: Request,
    ) -> Applied {
        let ticket = Ticket(self.log.len() as u64);
        let origin = Origin { member: MemberId(1), incarnation: 1, ticket };
        let mut command = Command::new(origin, self.time_ms, request).by(by);
        command.session = session;
        let applied = self.entry(EntryKind::Command, command.encode()).unwrap();
        assert_eq!(applied.origin, origin);
        applied
    }

    pub(super) fn entry(&mut self, kind: EntryKind, payload: Bytes) -> Option<Applied> {
        let entry =
            Entry::new(self.term.max(Term(1)), Index(self.log.len() as u64 + 1), kind, payload);
        self.log.push(entry.clone());
        let mut whole = self.kv.clone();
        let applied = whole.apply(&self.memory, &entry).unwrap();
        let (sliced, _) = self.apply_in_slices(&entry, 1, |_| ());
        assert_eq!(sliced, applied, "slicing changed the response");
        assert_eq!(self.kv.state_hash(), whole.state_hash(), "slicing changed the state");
        assert_eq!(self.kv.stats(), whole.stats());
        sliced
    }

    /// Applies an entry in slices of the given size and counts them. Asserts that nothing is
    /// visible before the last slice.
    pub(super) fn apply_in_slices(
        &mut self,
        entry: &Entry,
        slice_size_bytes: usize,
        mut meanwhile: impl FnMut(&Self),
    ) -> (Option<Applied>, usize) {
        let before = (self.kv.state_hash(), self.kv.stats(), self.kv.revision());
        for count in 1.. {
            let mut budget = WorkBudget::of_bytes(slice_size_bytes);
            match self.kv.apply_within(&self.memory, entry, &mut budget).unwrap() {
                Progress::Done(applied) => return (applied, count),
                Progress::Unfinished => {}
            }
            assert!(self.kv.is_applying() && self.kv.applied().index < entry.index);
            assert_eq!((self.kv.state_hash(), self.kv.stats(), self.kv.revision()), before);
            meanwhile(self);
        }
        unreachable!("the loop exits only by returning")
    }

    pub(super) fn query(&self, query: &Query) -> Result<Answer, RequestError> {
        self.kv.query(&self.memory, query).unwrap()
    }

    pub(super) fn checkpoint(&self, size_bytes_max: usize) -> Option<Checkpoint> {
        self.kv.pending_checkpoint(size_bytes_max).map(|pending| pending.checkpoint())
    }

    /// Writes one checkpoint and removes one compacted record. Returns false if there is nothing to
    /// do.
    pub(super) fn write_checkpoint(&mut self, size_bytes_max: usize) -> bool {
        for removed in self.kv.take_removed() {
            self.removing.add(Instant::ZERO, removed);
        }
        let checkpoint = self.checkpoint(size_bytes_max);
        let has_written = checkpoint.is_some();
        let applied = checkpoint.as_ref().map_or_else(|| self.kv.applied(), |new| new.applied);
        if let Some(checkpoint) = checkpoint {
            self.memory.commit(checkpoint);
            self.kv.on_checkpointed(applied);
        }
        let removed = self.removing.next_key(Instant::ZERO, applied.index);
        if let Some(key) = &removed {
            let row = self.memory.0.remove(&(TableId::Records, key.clone()));
            assert!(row.is_some(), "the record to remove is missing");
        }
        has_written || removed.is_some()
    }

    /// Simulates a crash: drops all state that is not checkpointed, loads the table and reapplies
    /// the rest of the log. Asserts that the state is unchanged.
    pub(super) fn crash(&mut self) {
        let before = (self.kv.state_hash(), self.kv.members().cloned());
        let stats = self.kv.stats();
        self.kv = Kv::load(&self.memory, Versions::OF_BUILD).unwrap();
        self.removing = RemovalQueue::from_table(self.kv.applied());
        let checkpointed = usize::try_from(self.kv.applied().index.0).unwrap();
        for entry in &self.log[checkpointed..] {
            self.kv.apply(&self.memory, entry).unwrap();
        }
        assert_eq!((self.kv.state_hash(), self.kv.members().cloned()), before);
        let overlay_size_bytes = self.kv.overlay_size_bytes();
        assert_eq!(self.kv.stats(), crate::Stats { overlay_size_bytes, ..stats });
    }
}

pub(super) fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Request {
    let key = key.as_ref().to_vec().into();
    let value = value.as_ref().to_vec().into();
    Request::Put(PutRequest { key, value, ..PutRequest::default() })
}

pub(super) fn range_all() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() }
}

pub(super) fn delete_all(prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv }
}

pub(super) fn compact(revision: Revision) -> Request {
    Request::Compact(CompactRequest { revision, physical: false })
}

/// A transaction without comparisons.
pub(super) fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..TxnRequest::default() }
}

pub(super) fn session(client: u64, op: u64, acked: u64) -> Option<SessionOp> {
    Some(SessionOp { client: ClientId(client), op: OpId(op), acked: OpId(acked) })
}
