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

mod alarms;
mod applying;
mod auth;
mod backup_rows;
mod changes;
mod check;
mod codec;
mod command;
mod damage;
#[path = "api/deferred.rs"]
mod deferred;
mod describe;
mod footprint;
mod hash;
mod history;
mod index;
mod indexer;
mod key_map;
mod key_value;
mod kv;
mod leases;
mod limits;
mod load;
mod meta;
mod metadata;
mod overlay;
mod pending_checkpoint;
mod prefetch;
#[path = "state/quotas.rs"]
mod quotas;
mod range_cursor;
mod read_cursor;
mod redact;
mod removed;
mod request;
mod request_codec;
mod request_error;
mod response;
mod response_codec;
mod rev_key;
mod revocation;
mod rows;
mod runs;
mod sessions;
mod sorted_pairs;
mod span;
mod span_set;
mod txn;
mod version;
mod view;
mod watch;
mod work_budget;

#[cfg(test)]
mod tests;

pub use alarms::{Alarm, AlarmKind};
pub use applying::Progress;
pub use auth::{
    AUTH_SIZE_BYTES_MAX, Accounts, Action, AuthAnswer, AuthQuery, AuthRequest, AuthStatus, Login,
    Password, Permission, PermissionKind, Requester,
};
pub use backup_rows::{
    DamagedRecordName, Record, StateHeader, lease_row, read_lease_row, record_key,
};
pub use changes::{
    ChangePage, ChangesError, ChangesRequest, ChangesResponse, Cursor, Feed, KeyChange,
};
pub use command::{Command, Origin, SessionOp, set_time};
pub use deferred::{DeferredPairs, DeferredSizes, INLINE_SIZE_BYTES_MAX, PairBatch};
pub use describe::describe;
pub use footprint::Footprint;
pub use index::{IndexOptions, IndexRequest, IndexUpdate};
pub use indexer::{IndexContext, IndexStatus, IndexStep, Indexer};
pub use key_value::KeyValue;
pub use kv::{Applied, Kv, Stats};
pub use leases::{LEASE_COUNT_MAX, LEASE_TTL_S_MAX, LeaseTime};
pub use limits::RequestLimits;
pub use meta::META_STATE;
pub use metadata::{Metadata, MetadataChange, MetadataContent, MetadataEdit, MetadataUpdate};
pub use pending_checkpoint::PendingCheckpoint;
pub use prefetch::Prefetch;
pub use quotas::{QUOTA_COUNT_MAX, QUOTA_PREFIX_SIZE_BYTES_MAX, Quota, Quotas};
pub use range_cursor::PART_SIZE_BYTES;
pub use read_cursor::{ANSWER_SIZE_BYTES_MAX, ReadCursor};
pub use redact::Redaction;
pub use removed::{CompactedRecords, RemovalQueue};
pub use request::{
    CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, Query,
    RangeRequest, Request, RequestOp, SortOrder, SortTarget, TxnRequest,
};
pub use request_error::{Code, RequestError};
pub use response::{
    Answer, CompactResponse, DeleteRangeResponse, HashKvResponse, LeaseAnswer, PutResponse,
    RangeResponse, Response, ResponseOp, TxnResponse,
};
pub use sessions::{
    RESULT_SIZE_BYTES_MAX, RESULTS_SIZE_BYTES_MAX, SESSION_COUNT_MAX,
    SESSION_RESULTS_SIZE_BYTES_MAX, SESSION_TTL_MS_DEFAULT, SESSION_TTL_MS_MAX, SESSION_TTL_MS_MIN,
};
pub use span_set::SpanSet;
pub use version::{
    StateError, Unsupported, VERSION_AUTH, VERSION_LEASES, VERSION_LIMITS, VERSION_STORAGE,
    Versions,
};
pub use watch::{
    Event, EvictionCause, WATCHER_COUNT_MAX, WatchHub, WatchIn, WatchOptions, WatchOut,
    WatchRequest, WatchResponse, decode_events,
};
pub use work_budget::WorkBudget;
