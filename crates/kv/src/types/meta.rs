//! The state's scalar values and their rows in [`TableId::Meta`].
//!
//! The `state` row holds the row version, `revision`, `compacted`, `clock_ms` and the cluster
//! version, as fixed-width little-endian fields. These first 29 bytes are the same in all row
//! versions, so a build that cannot decode the row can still report its cluster version. Row
//! version 2, written from cluster version 2, appends the leader's clock (`term`, `time_ms`). Row
//! version 3, written from cluster version 3, appends the founding id. Row version 4, written
//! from cluster version 8, appends the digest of the changes.
//!
//! The applied position and the configuration have their own rows, whose keys are defined in
//! `base`.

use bytes::Bytes;
use kvraft_base::{
    DecodeError, META_APPLIED, Position, Reader, Records, TableId, TableOp, Term, Writer, mix,
};
use serde::{Deserialize, Serialize};

use crate::types::{
    codec::unknown,
    damage::{lost, undecodable},
    version::{
        StateError, VERSION_FIRST, VERSION_FOUNDING, VERSION_STORAGE, VERSION_TERM_CLOCK, Versions,
    },
};

/// The state's scalar values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Meta {
    /// The last entry applied.
    pub(crate) applied: Position,
    /// The store's revision.
    pub(crate) revision: i64,
    /// The revision of the last compaction, or -1 if there was none, as in etcd.
    pub(crate) compacted: i64,
    /// The replicated clock, in milliseconds. It is monotonic. Its initial value is in milliseconds
    /// since 1970, but nothing relies on that: sessions use only differences.
    pub(crate) clock_ms: u64,
    /// The cluster version, which determines how entries are applied. Raised only once every member
    /// supports the next one.
    pub(crate) cluster_version: u32,
    /// The leader clock that last advanced `clock_ms`. Unset before [`VERSION_TERM_CLOCK`].
    pub(crate) leader_clock: LeaderClock,
    /// The founding id, derived from the term and time of the entry that raised the cluster to
    /// [`VERSION_FOUNDING`], and 0 before that. It distinguishes a cluster from one that was
    /// bootstrapped again with the same ids after all disks were lost.
    pub(crate) founding: u64,
    /// From [`VERSION_STORAGE`], the running digest of all changes, and 0 before that. Compactions
    /// do not affect it, so it is independent of a member's progress in removing records. It is
    /// serialized separately, so that older flight recordings stay readable.
    #[serde(skip)]
    pub(crate) changes_digest: u64,
}

/// One leader's wall clock, as carried by its commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaderClock {
    /// The leader's term.
    pub(crate) term: Term,
    /// The latest time in any command of this term, in milliseconds since 1970.
    pub(crate) time_ms: u64,
}

impl Meta {
    /// The scalar values of an empty store, before any log entry is applied.
    pub(crate) const FRESH: Self = Self {
        applied: Position::ZERO,
        revision: 1,
        compacted: -1,
        clock_ms: 0,
        cluster_version: VERSION_FIRST,
        leader_clock: LeaderClock { term: Term::ZERO, time_ms: 0 },
        founding: 0,
        changes_digest: 0,
    };

    /// Advances the replicated clock for a command with this term and time.
    pub(crate) fn advance_clock(&mut self, term: Term, time_ms: u64) {
        if self.cluster_version < VERSION_TERM_CLOCK {
            self.clock_ms = self.clock_ms.max(time_ms);
            return;
        }
        let before = self.leader_clock;
        // Only time within one term counts, because different leaders' clocks are unrelated.
        let time_ms = if before.term == term { before.time_ms.max(time_ms) } else { time_ms };
        if before.term == term {
            self.clock_ms = self.clock_ms.saturating_add(time_ms - before.time_ms);
        }
        self.leader_clock = LeaderClock { term, time_ms };
    }

    /// Raises the cluster version, effective from the next entry. Never lowers it.
    pub(crate) fn raise(&mut self, version: u32, term: Term, time_ms: u64) {
        if self.cluster_version < VERSION_TERM_CLOCK && version >= VERSION_TERM_CLOCK {
            self.leader_clock = LeaderClock { term, time_ms };
        }
        if self.cluster_version < VERSION_FOUNDING && version >= VERSION_FOUNDING {
            // Set the lowest bit, because 0 means that there is no founding id.
            self.founding = mix(mix(term.0) ^ time_ms) | 1;
        }
        self.cluster_version = self.cluster_version.max(version);
    }

    /// Encodes the values as table rows.
    pub(crate) fn ops(&self) -> [TableOp; 2] {
        let mut applied = Writer::new();
        self.applied.encode(&mut applied);
        let has_leader_clock = self.cluster_version >= VERSION_TERM_CLOCK;
        let mut state = Writer::new();
        state
            .u8(row_version(self.cluster_version))
            .i64(self.revision)
            .i64(self.compacted)
            .u64(self.clock_ms)
            .u32(self.cluster_version);
        if has_leader_clock {
            state.u64(self.leader_clock.term.0).u64(self.leader_clock.time_ms);
        }
        if self.cluster_version >= VERSION_FOUNDING {
            state.u64(self.founding);
        }
        if self.cluster_version >= VERSION_STORAGE {
            state.u64(self.changes_digest);
        }
        [(META_APPLIED, applied), (META_STATE, state)].map(|(key, writer)| TableOp::Put {
            table: TableId::Meta,
            key: Bytes::from_static(key),
            value: writer.finish(),
        })
    }

    /// Loads the values. Returns `None` for a new table without these rows.
    ///
    /// # Errors
    /// [`StateError::Unsupported`] if the state's version is not in `versions`.
    pub(crate) fn load(
        records: &dyn Records,
        versions: Versions,
    ) -> Result<Option<Self>, StateError> {
        let applied = records.read(TableId::Meta, META_APPLIED)?;
        let state = records.read(TableId::Meta, META_STATE)?;
        match (applied, state) {
            (Some(applied), Some(state)) => {
                let found =
                    cluster_version(&state).map_err(|error| undecodable("state", &error))?;
                versions.check(found)?;
                let meta = Self::decode(applied, state);
                Ok(Some(meta.map_err(|error| undecodable("state", &error))?))
            }
            (Some(_), None) | (None, Some(_)) => {
                Err(lost("state", "the applied position or the `state` row is missing").into())
            }
            (None, None) => Ok(None),
        }
    }

    fn decode(applied: Bytes, state: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(applied);
        let applied = Position::decode(&mut reader)?;
        reader.finish()?;
        let mut reader = Reader::new(state);
        let row = reader.u8("state version")?;
        let mut meta = Self {
            applied,
            revision: reader.i64("revision")?,
            compacted: reader.i64("compacted revision")?,
            clock_ms: reader.u64("replicated clock")?,
            cluster_version: reader.u32("cluster version")?,
            leader_clock: LeaderClock::default(),
            founding: 0,
            changes_digest: 0,
        };
        let has_leader_clock = meta.cluster_version >= VERSION_TERM_CLOCK;
        if row != row_version(meta.cluster_version) {
            return Err(unknown("state version", row));
        }
        if meta.revision > REVISION_MAX {
            let value = meta.revision.cast_unsigned();
            let limit = REVISION_MAX.cast_unsigned();
            return Err(DecodeError::TooLarge { what: "revision", value, limit });
        }
        if has_leader_clock {
            meta.leader_clock = LeaderClock {
                term: Term(reader.u64("leader's term")?),
                time_ms: reader.u64("leader's clock")?,
            };
        }
        if meta.cluster_version >= VERSION_FOUNDING {
            meta.founding = reader.u64("founding id")?;
        }
        if meta.cluster_version >= VERSION_STORAGE {
            meta.changes_digest = reader.u64("digest of changes")?;
        }
        reader.finish()?;
        Ok(meta)
    }
}

/// The version of the `state` row for a cluster version.
fn row_version(cluster_version: u32) -> u8 {
    match cluster_version {
        ..VERSION_TERM_CLOCK => 1,
        VERSION_TERM_CLOCK..VERSION_FOUNDING => 2,
        VERSION_FOUNDING..VERSION_STORAGE => 3,
        VERSION_STORAGE.. => 4,
    }
}

/// Reads the cluster version from a `state` row of any row version.
fn cluster_version(state: &Bytes) -> Result<u32, DecodeError> {
    let mut reader = Reader::new(state.clone());
    reader.take("state", VERSION_OFFSET)?;
    reader.u32("cluster version")
}

/// The key of the row in [`TableId::Meta`] that holds the state's scalar values.
pub(crate) const META_STATE: &[u8] = b"state";
const VERSION_OFFSET: usize = 1 + 8 + 8 + 8;
/// The highest valid revision. A higher one indicates damage: a restored store starts below
/// `i64::MAX / 2`, and no store can add another `i64::MAX / 4` revisions. The limit keeps later
/// revisions far from overflow.
const REVISION_MAX: i64 = i64::MAX / 4 * 3;
