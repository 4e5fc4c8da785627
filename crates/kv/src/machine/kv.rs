//! The state machine's state and accessors.

use kvraft_base::{LeaseId, Members, Position, Records, Revision, checksum, mix};
use serde::{Deserialize, Serialize};

use crate::{
    api::{
        alarm::Alarm, auth::AuthStatus, command::Origin, limits::RequestLimits,
        request_error::RequestError, response::Response,
    },
    index::{self, Index, removed::CompactedRecords},
    machine::{applying::EntryInProgress, lost::LostTracker, watched_history::WatchedHistory},
    read::{options::ReadOptions, view::View},
    state::{
        alarms::Alarms,
        auth::Auth,
        leases::{self, LeaseTime, Leases},
        metadata_log::MetadataLog,
        overlay::Overlay,
        pending_checkpoint::PendingCheckpoint,
        quotas::Quotas,
        sessions::{self, Sessions},
    },
    types::{
        meta::Meta,
        record_pin::PinSource,
        version::{VERSION_STORAGE, Versions},
    },
};

/// The key-value state after some entry.
///
/// Invariant: two instances that applied the same entries are equal, even if one was checkpointed
/// and reloaded from a table. [`Kv::state_hash`] checks this.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Kv {
    pub(crate) meta: Meta,
    pub(crate) members: Option<Members>,
    pub(crate) index: Index,
    pub(crate) sessions: Sessions,
    pub(crate) leases: Leases,
    pub(crate) auth: Auth,
    pub(crate) limits: RequestLimits,
    pub(crate) alarms: Alarms,
    pub(crate) overlay: Overlay,
    /// The cluster versions that this build supports. Not part of the replicated state.
    pub(crate) versions: Versions,
    /// The summary after the last fully applied entry.
    pub(crate) summary: Summary,
    /// The partially applied command.
    #[serde(skip)]
    pub(crate) applying: Option<EntryInProgress>,
    /// The applied position of the table that this state was loaded from.
    #[serde(skip)]
    pub(crate) loaded: Position,
    /// Compacted records that have not been passed to `TableLane` for deletion yet.
    #[serde(skip)]
    pub(crate) removed: Vec<CompactedRecords>,
    #[serde(skip)]
    pub(crate) pins: PinSource,
    #[serde(skip)]
    pub(crate) watched_history: WatchedHistory,
    #[serde(skip)]
    pub(crate) read_options: ReadOptions,
    #[serde(skip)]
    pub(crate) metadata_log: MetadataLog,
    /// The storage quotas. They are serialized separately from this struct, so that older flight
    /// recordings stay readable.
    #[serde(skip)]
    pub(crate) quotas: Quotas,
    #[serde(skip)]
    pub(crate) lost: LostTracker,
}

/// A summary of the state. It is taken between entries, so a partially applied entry is never
/// visible.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) meta: Meta,
    index: index::Totals,
    sessions: sessions::Totals,
    leases: leases::Totals,
}

impl Summary {
    pub(crate) fn of(meta: Meta, index: &Index, sessions: &Sessions, leases: &Leases) -> Self {
        let index = index.visible_totals();
        let sessions = sessions.totals();
        let leases = leases.totals();
        Self { meta, index, sessions, leases }
    }
}

/// The result of applying one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The request that waits for the result. Best effort if the command is undecodable.
    pub origin: Origin,
    /// The command's position in the log.
    pub position: Position,
    /// The response to the client.
    pub result: Result<Response, RequestError>,
    /// Whether the command was a duplicate. It was then not executed, and `result` is the original
    /// result.
    pub duplicate: bool,
}

/// Sizes of the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The number of live keys.
    pub key_count: u64,
    /// The number of retained changes, including tombstones. If the index is on the disk, compacted
    /// changes count until their records are removed.
    pub change_count: u64,
    /// The total size of all retained records.
    pub records_size_bytes: u64,
    /// The number of sessions, including expired ones that have not been removed.
    pub session_count: usize,
    /// The number of results that sessions retain.
    pub result_count: usize,
    /// The total size of the results that sessions retain, whether checkpointed or not.
    pub results_size_bytes: u64,
    /// The number of leases.
    pub lease_count: usize,
    /// Bytes not yet checkpointed. See [`Kv::overlay_size_bytes`].
    pub overlay_size_bytes: usize,
    /// The replicated clock, in milliseconds.
    pub clock_ms: u64,
    /// The cluster version, which determines how entries are applied.
    pub cluster_version: u32,
}

impl Default for Kv {
    fn default() -> Self {
        Self::new()
    }
}

impl Kv {
    /// An empty store at revision 1, of the first cluster version.
    #[must_use]
    pub fn new() -> Self {
        Self::with_versions(Versions::OF_BUILD)
    }

    /// An empty store for a server that supports these cluster versions.
    #[must_use]
    pub(crate) fn with_versions(versions: Versions) -> Self {
        let index = Index::default();
        let sessions = Sessions::default();
        let leases = Leases::default();
        Self {
            versions,
            summary: Summary::of(Meta::FRESH, &index, &sessions, &leases),
            meta: Meta::FRESH,
            members: None,
            index,
            sessions,
            leases,
            auth: Auth::default(),
            limits: RequestLimits::DEFAULT,
            alarms: Alarms::default(),
            overlay: Overlay::default(),
            applying: None,
            loaded: Position::ZERO,
            removed: Vec::new(),
            read_options: ReadOptions::default(),
            pins: PinSource::default(),
            watched_history: WatchedHistory::default(),
            metadata_log: MetadataLog::default(),
            quotas: Quotas::default(),
            lost: LostTracker::default(),
        }
    }

    /// Sets the size thresholds of reads.
    pub fn set_read_options(&mut self, options: ReadOptions) {
        self.read_options = options;
    }

    /// The last entry applied.
    #[must_use]
    pub fn applied(&self) -> Position {
        self.meta.applied
    }

    /// The store's revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision(self.meta.revision)
    }

    /// The revision of the last compaction, or -1 if there was none, as in etcd.
    #[must_use]
    pub fn compacted(&self) -> Revision {
        Revision(self.meta.compacted)
    }

    /// The cluster version, which determines how entries are applied.
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        self.meta.cluster_version
    }

    /// The founding id, which distinguishes this state from that of any other cluster. 0 while the
    /// cluster version is too low to have one.
    #[must_use]
    pub fn founding(&self) -> u64 {
        self.meta.founding
    }

    /// The applied configuration, or `None` while the bootstrap configuration is in effect.
    #[must_use]
    pub fn members(&self) -> Option<&Members> {
        self.members.as_ref()
    }

    pub(crate) fn view_at<'a>(&'a self, records: &'a dyn Records, revision: i64) -> View<'a> {
        let Self { index, overlay, leases, meta, pins, .. } = self;
        let Meta { compacted, cluster_version, .. } = *meta;
        View {
            index,
            overlay,
            leases,
            records,
            options: &self.read_options,
            pins,
            revision,
            compacted,
            cluster_version,
            is_applying: false,
        }
    }

    /// Whether authentication is enabled, and the auth revision.
    #[must_use]
    pub fn auth_status(&self) -> AuthStatus {
        self.auth.status()
    }

    /// Returns the request limits of the cluster.
    #[must_use]
    pub fn limits(&self) -> RequestLimits {
        self.limits
    }

    /// Returns the alarms that were raised through the API, in order.
    pub fn alarms(&self) -> impl Iterator<Item = Alarm> {
        self.alarms.iter()
    }

    /// A lease's TTL and remaining time, or `None` if it does not exist. Do not call this while an
    /// entry is partially applied.
    #[must_use]
    pub fn lease(&self, lease: LeaseId) -> Option<LeaseTime> {
        self.leases.time(lease)
    }

    /// All leases, ordered by id. Do not call this while an entry is partially applied.
    pub fn leases(&self) -> impl Iterator<Item = (LeaseId, LeaseTime)> {
        self.leases.all()
    }

    /// The next changes to write to the table: those of the oldest entries that are not
    /// checkpointed. Includes only whole entries, at least one, and otherwise stays within
    /// `size_bytes_max`. Returns the same changes until [`Kv::on_checkpointed`] is called, and
    /// `None` if everything is checkpointed or while [`Kv::is_expanding`].
    #[must_use]
    pub fn pending_checkpoint(&self, size_bytes_max: usize) -> Option<PendingCheckpoint> {
        if self.is_expanding() {
            return None;
        }
        PendingCheckpoint::new(self.overlay.prefix(size_bytes_max).cloned().collect())
    }

    /// Records that the checkpoint at `applied` is durable. Its changes are read from the table
    /// from now on.
    pub fn on_checkpointed(&mut self, applied: Position) {
        assert!(applied.index <= self.meta.applied.index, "checkpointed <= applied");
        self.overlay.drop_upto(applied);
    }

    /// Whether [`Kv::take_removed`] has anything to return.
    #[must_use]
    pub fn has_removed(&self) -> bool {
        !self.removed.is_empty()
    }

    /// Takes the compacted records. The caller must delete them from the table once their
    /// compaction has been checkpointed.
    #[must_use]
    pub fn take_removed(&mut self) -> Vec<CompactedRecords> {
        std::mem::take(&mut self.removed)
    }

    /// Bytes not yet checkpointed, including bookkeeping overhead. The caller stops applying while
    /// this exceeds its budget.
    #[must_use]
    pub fn overlay_size_bytes(&self) -> usize {
        self.overlay.size_bytes()
    }

    /// Sizes of the state.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let Summary { meta, index, sessions, leases } = self.summary;
        Stats {
            key_count: index.live_count,
            change_count: index.change_count,
            records_size_bytes: index.size_bytes,
            session_count: sessions.session_count,
            result_count: sessions.result_count,
            results_size_bytes: sessions.results_size_bytes,
            lease_count: leases.count,
            overlay_size_bytes: self.overlay.size_bytes(),
            clock_ms: meta.clock_ms,
            cluster_version: meta.cluster_version,
        }
    }

    /// A digest of the records that the index retains, for checking it against another index.
    /// `None` while an entry is partially applied or expanded, or while compacted changes await
    /// their purge.
    #[must_use]
    pub fn retained_digest(&self) -> Option<u64> {
        let is_purged = self.index.manifest().is_none_or(|it| it.purged >= self.meta.compacted);
        let is_complete = !self.is_applying() && !self.is_expanding();
        (is_purged && is_complete).then(|| self.index.totals().digest)
    }

    /// The running digest of all changes, which serializing the state omits. `None` before
    /// [`VERSION_STORAGE`].
    #[must_use]
    pub fn changes_digest(&self) -> Option<u64> {
        (self.meta.cluster_version >= VERSION_STORAGE).then_some(self.meta.changes_digest)
    }

    /// Restores [`Kv::changes_digest`] in a deserialized state.
    pub fn restore_changes_digest(&mut self, digest: u64) {
        self.meta.changes_digest = digest;
        self.summary.meta.changes_digest = digest;
    }

    /// A digest of all replicated state, including records. It is equal on members that applied the
    /// same entries, regardless of their checkpoints. Its cost is independent of the state's size.
    /// It must not be compared while [`Kv::is_expanding`].
    #[must_use]
    pub fn state_hash(&self) -> u64 {
        let members = self.members.as_ref().map_or(0, |members| checksum(&members.encode()));
        let Summary { meta, index, sessions, leases } = self.summary;
        let Meta {
            applied,
            revision,
            compacted,
            clock_ms,
            cluster_version,
            leader_clock,
            founding,
            changes_digest,
        } = meta;
        let records = match cluster_version {
            ..VERSION_STORAGE => index.digest,
            VERSION_STORAGE.. => mix(changes_digest) ^ index.live_count,
        };
        let parts = [
            applied.term.0,
            applied.index.0,
            revision.cast_unsigned(),
            compacted.cast_unsigned(),
            clock_ms,
            u64::from(cluster_version) ^ founding,
            leader_clock.term.0,
            leader_clock.time_ms,
            u64::from(members),
            records ^ self.quotas.digest(),
            sessions.digest,
            // The current digests of auth, limits and alarms can be used instead of a copy in
            // `Summary`, because an entry that changes them is never partially applied.
            leases.digest ^ self.auth.digest() ^ self.limits.digest() ^ self.alarms.digest(),
        ];
        parts.into_iter().fold(0, |digest, part| mix(digest ^ part))
    }
}
