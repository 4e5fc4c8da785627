//! The state machine: its state, and what it offers.

use kvraft_base::{Members, Position, Records, Revision, checksum, mix};
use serde::{Deserialize, Serialize};

use crate::{
    alarms::{Alarm, Alarms},
    applying::EntryInProgress,
    auth::{Auth, AuthStatus},
    command::Origin,
    index::{self, Index},
    leases::{self, LeaseTime, Leases},
    limits::RequestLimits,
    meta::Meta,
    metadata::MetadataLog,
    overlay::Overlay,
    pending_checkpoint::PendingCheckpoint,
    removed::{PinSource, Removed},
    request_error::RequestError,
    response::Response,
    sessions::{self, Sessions},
    version::Versions,
    view::View,
};

/// The key-value state after some entry.
///
/// Invariant: two values that applied the same entries are equal, also if one of them was
/// checkpointed to a table and loaded from there; [`Kv::state_hash`] tells.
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
    /// What the build knows, which is no part of the state.
    pub(crate) versions: Versions,
    /// What the last whole entry has left.
    pub(crate) summary: Summary,
    /// The command that is half applied.
    #[serde(skip)]
    pub(crate) applying: Option<EntryInProgress>,
    /// The last entry in the table that this was loaded from.
    #[serde(skip)]
    pub(crate) loaded: Position,
    /// What compactions have removed, until the table is told.
    #[serde(skip)]
    pub(crate) removed: Vec<Removed>,
    #[serde(skip)]
    pub(crate) pins: PinSource,
    #[serde(skip)]
    pub(crate) metadata_log: MetadataLog,
}

/// What the state says of itself. It is taken between two entries, so that half an entry never
/// shows.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) meta: Meta,
    index: index::Totals,
    sessions: sessions::Totals,
    leases: leases::Totals,
}

impl Summary {
    pub(crate) fn of(meta: Meta, index: &Index, sessions: &Sessions, leases: &Leases) -> Self {
        let (index, sessions, leases) = (index.totals(), sessions.totals(), leases.totals());
        Self { meta, index, sessions, leases }
    }
}

/// What came of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Who waits for it; of a command that cannot be decoded, as far as that is known.
    pub origin: Origin,
    /// Where the command is in the log.
    pub position: Position,
    /// What to answer.
    pub result: Result<Response, RequestError>,
    /// Whether nothing was done because it had been done before, and this is the first result.
    pub duplicate: bool,
}

/// Sizes of the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Keys that are there now.
    pub key_count: u64,
    /// Changes that are kept, tombstones included.
    pub change_count: u64,
    /// Bytes of all records that are kept.
    pub records_size_bytes: u64,
    /// Sessions, with those whose time is up but which have not been removed.
    pub session_count: usize,
    /// Results that sessions keep.
    pub result_count: usize,
    /// Bytes of these results, in overlay and table.
    pub results_size_bytes: u64,
    /// Leases.
    pub lease_count: usize,
    /// Bytes that wait for a checkpoint; see [`Kv::overlay_size_bytes`].
    pub overlay_size_bytes: usize,
    /// The replicated clock, in milliseconds.
    pub clock_ms: u64,
    /// Which rules apply follows.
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
        Self::of_versions(Versions::OF_BUILD)
    }

    /// An empty store for a server that supports these cluster versions.
    #[must_use]
    pub fn of_versions(versions: Versions) -> Self {
        let (index, sessions, leases) = Default::default();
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
            pins: PinSource::default(),
            metadata_log: MetadataLog::default(),
        }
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

    /// The last compaction; -1 if there was none, as etcd has it.
    #[must_use]
    pub fn compacted(&self) -> Revision {
        Revision(self.meta.compacted)
    }

    /// Which rules apply follows.
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        self.meta.cluster_version
    }

    /// Tells this state from every other one that ever began; 0 as long as the cluster version is
    /// too low to have one.
    #[must_use]
    pub fn founding(&self) -> u64 {
        self.meta.founding
    }

    /// The configuration in force; `None` as long as the bootstrap configuration is.
    #[must_use]
    pub fn members(&self) -> Option<&Members> {
        self.members.as_ref()
    }

    pub(crate) fn view_at<'a>(&'a self, records: &'a dyn Records, revision: i64) -> View<'a> {
        let Self { index, overlay, leases, meta, pins, .. } = self;
        let Meta { compacted, cluster_version, .. } = *meta;
        View { index, overlay, leases, records, pins, revision, compacted, cluster_version }
    }

    /// Whether clients have to say who they are, and at which revision users and roles are.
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

    /// How long a lease lives; `None` if it does not exist. Only between two entries.
    #[must_use]
    pub fn lease(&self, lease: i64) -> Option<LeaseTime> {
        self.leases.time(lease)
    }

    /// All leases, in order of their ids. Only between two entries.
    pub fn leases(&self) -> impl Iterator<Item = (i64, LeaseTime)> {
        self.leases.all()
    }

    /// The next changes for the table: those of the oldest entries that are not checkpointed, whole
    /// entries, at least one, and not more than `size_bytes_max` if there is a choice. The same
    /// again until [`Kv::on_checkpointed`] is called. `None` when everything is checkpointed.
    #[must_use]
    pub fn pending_checkpoint(&self, size_bytes_max: usize) -> Option<PendingCheckpoint> {
        PendingCheckpoint::new(self.overlay.prefix(size_bytes_max).cloned().collect())
    }

    /// The checkpoint at `applied` is durable: what it carried is read from the table from now on.
    pub fn on_checkpointed(&mut self, applied: Position) {
        assert!(applied.index <= self.meta.applied.index, "a checkpoint holds what was applied");
        self.overlay.drop_upto(applied);
    }

    /// Whether there is something for [`Kv::take_removed`].
    #[must_use]
    pub fn has_removed(&self) -> bool {
        !self.removed.is_empty()
    }

    /// The records that the table has to remove, once it has the entries that ask for that.
    #[must_use]
    pub fn take_removed(&mut self) -> Vec<Removed> {
        std::mem::take(&mut self.removed)
    }

    /// Bytes that wait for a checkpoint, with an allowance for what holds them. The caller stops
    /// applying while this is over its budget.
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

    /// A digest of all replicated state, records included: equal on members that applied the same
    /// entries, whatever they have checkpointed. Costs the same whatever there is.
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
        } = meta;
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
            index.digest,
            sessions.digest,
            // Users, roles, limits and alarms change in one step, so they need no summary.
            leases.digest ^ self.auth.digest() ^ self.limits.digest() ^ self.alarms.digest(),
        ];
        parts.into_iter().fold(0, |digest, part| mix(digest ^ part))
    }
}
