//! The deterministic state machine behind the etcd v3 key-value API.
//!
//! It applies log entries in order and returns their results. Changes are queued in an overlay
//! until a checkpoint writes them to the table. A put reads the table only for an old value, or if
//! the key index has moved to the disk.
//!
//! Invariants:
//! - the state depends only on the entries: there is no clock, randomness or unordered iteration,
//!   and commands carry the time;
//! - a rejection is a result that is equal on all members, storage damage is an error, and invalid
//!   input never panics;
//! - records are encoded exactly as in etcd, so `HashKV` results are comparable with etcd's;
//! - the cluster version in the state determines an entry's effect, never the build;
//! - every entry and query can be executed in slices (steps of bounded work);
//! - only the keys of leases grow without bound in memory: the caller bounds the overlay and runs
//!   the [`Indexer`], and constants in this crate bound the sessions;
//! - permissions are checked at apply time, against the state at that entry.
//!
//! The table's quota and free disk space are local to a member, and are checked before a proposal.
//!
//! Each folder uses only those before it: `types`, `api`, `index`, `state`, `read`, `machine`,
//! `watch`.

mod api;
mod index;
mod machine;
mod read;
mod state;
mod types;
mod watch;

#[cfg(test)]
mod tests;

pub use api::{
    alarm::{Alarm, AlarmKind},
    auth::{
        Accounts, Action, AuthAnswer, AuthQuery, AuthRequest, AuthStatus, Login, Password,
        Permission, PermissionKind, ROOT, Requester,
    },
    changes::{
        ChangePage, ChangesError, ChangesRequest, ChangesResponse, Cursor, Feed, KeyChange,
        LostPart,
    },
    command::{
        Command, Origin, SessionOp, is_auth_change, is_lease_change, is_lease_upkeep, set_time,
    },
    deferred::{DeferredPairs, DeferredSizes, PairBatch},
    describe::describe,
    footprint::Footprint,
    limits::RequestLimits,
    lost::{LostRecord, LostRecords},
    metadata::{Metadata, MetadataChange, MetadataContent, MetadataEdit, MetadataUpdate},
    quota::{QUOTA_COUNT_MAX, QUOTA_PREFIX_SIZE_BYTES_MAX, Quota},
    redact::Redaction,
    request::{
        CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest,
        Query, RangeRequest, Request, RequestOp, SortOrder, SortTarget, TxnRequest,
    },
    request_error::{Code, RequestError},
    response::{
        Answer, CompactResponse, DeleteRangeResponse, HashKvResponse, LeaseAnswer, PutResponse,
        RangeResponse, Response, ResponseOp, TxnResponse,
    },
};
pub use index::{
    IndexOptions, IndexRequest, IndexUpdate,
    indexer::{IndexContext, IndexStatus, IndexStep, IndexWork, Indexer},
    removed::{CompactedRecords, RemovalQueue},
    tombstones::RetainedTombstones,
};
pub use machine::{
    applying::Progress,
    disk_demand::DiskDemand,
    kv::{Applied, Kv, Stats},
    memory::{MemoryUse, deletion_bytes_within, deletion_memory},
    prefetch::Prefetch,
    read_cursor::ReadCursor,
    record_hash::{HashPart, HashProgress, RecordHash},
};
pub use read::{
    options::ReadOptions, pair_loader::INLINE_SIZE_BYTES_MAX, range_cursor::PART_SIZE_BYTES,
    range_stream::RangeStream, stored_pairs::StoredPairs,
};
pub use state::{
    alarms::{alarms_row, read_alarms},
    backup_rows::{DamagedRecordName, Record, StateHeader, lease_row, read_lease_row, record_key},
    leases::{LEASE_TTL_S_MAX, LeaseTime},
    pending_checkpoint::PendingCheckpoint,
    quotas::Quotas,
    sessions::{RESULT_SIZE_BYTES_MAX, SESSION_TTL_MS_MIN},
};
pub use types::{
    key_value::KeyValue,
    span_set::SpanSet,
    version::{
        StateError, Unsupported, VERSION_AUTH, VERSION_DELETION_LIMITS, VERSION_GUARD_FOLDER,
        VERSION_LEASES, VERSION_LIMITS, VERSION_MEMBER_DIRECTORY, VERSION_RESENDS, VERSION_STORAGE,
        Versions,
    },
    work_budget::WorkBudget,
};
pub use watch::{
    DeferredEvents, Event, EventPiece, EvictionCause, WatchBacklog, WatchHub, WatchIn,
    WatchOptions, WatchOut, WatchOutbox, WatchRequest, WatchResponse, decode_events,
};
