//! Reconstructs Raft's log and hard state from the records of etcd's WAL.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use kvraft_base::{ClusterId, DiskFile, MemberId};

use super::{
    entry::{Change, Effect},
    segment::{WalDamage, read_records},
};
use crate::{BackupError, Progress, protobuf::numbers_and_bytes};

const TYPE_METADATA: u64 = 1;
const TYPE_ENTRY: u64 = 2;
const TYPE_STATE: u64 = 3;
const TYPE_SNAPSHOT: u64 = 5;

/// Larger terms and indexes are damage. They would overflow as the log grows.
const NUMBER_MAX: u64 = 1 << 62;

/// The contents of a WAL up to its first damage.
#[derive(Debug, Default)]
pub(super) struct Wal {
    /// The cluster and the member, or `None` if there is no segment.
    pub(super) ids: Option<(ClusterId, MemberId)>,
    /// The highest index that is known to be committed. etcd does not sync it, so it may lag.
    pub(super) commit: u64,
    /// The WAL has all entries in `base + 1..=last_index`.
    pub(super) base: u64,
    pub(super) last_index: u64,
    /// The highest term.
    pub(super) term: u64,
    /// The last entry that the database includes.
    consistent_index: u64,
    /// The indexes of the recorded snapshots.
    snapshots: BTreeSet<u64>,
    /// The effects of the entries by index, except for the writes that the database includes.
    effects: BTreeMap<u64, Effect>,
    damage: Option<WalDamage>,
}

impl Wal {
    /// Reads the `segments`, given oldest first, for a database with this index.
    pub(super) fn read(
        segments: &[Box<dyn DiskFile>],
        consistent_index: u64,
        progress: &mut Progress<'_>,
    ) -> Result<Self, BackupError> {
        let mut wal =
            Self { consistent_index, commit: consistent_index.min(NUMBER_MAX), ..Self::default() };
        wal.damage = read_records(segments, |kind, data| match progress(data.len() as u64) {
            true => Ok(wal.add_record(kind, data).is_some()),
            false => Err(BackupError::Cancelled),
        })?;
        // A snapshot from the leader replaces the log.
        let snapshot = wal.snapshots.range(..=wal.commit).next_back();
        if let Some(&index) = snapshot.filter(|index| **index > wal.last_index) {
            wal.base = index;
            wal.last_index = index;
        }
        Ok(wal)
    }

    pub(super) fn require_intact(self) -> Result<Self, WalDamage> {
        self.damage.map_or(Ok(self), Err)
    }

    /// Returns `None` if the record is invalid. The CRC does not cover its type, so the fields must
    /// fit that type.
    fn add_record(&mut self, kind: u64, data: &[u8]) -> Option<()> {
        let (numbers, payload) = numbers_and_bytes(data, 4)?;
        match (kind, numbers, payload) {
            (TYPE_METADATA, [member, cluster, 0], []) => {
                let ids = (ClusterId(cluster), MemberId(member));
                let first_ids = *self.ids.get_or_insert(ids);
                return (ids == first_ids).then_some(());
            }
            (TYPE_STATE, [term @ 0..NUMBER_MAX, _, commit @ 0..NUMBER_MAX], []) => {
                self.term = self.term.max(term);
                self.commit = self.commit.max(commit);
            }
            (TYPE_SNAPSHOT, [index, _, 0], []) => _ = self.snapshots.insert(index),
            (TYPE_ENTRY, [kind @ 0..=1, term @ 0..NUMBER_MAX, index @ 1..NUMBER_MAX], _) => {
                self.term = self.term.max(term);
                self.add_entry(kind, index, payload);
            }
            _ => return None,
        }
        Some(())
    }

    /// An entry that repeats an index replaces the entry at that index and all entries after it.
    fn add_entry(&mut self, kind: u64, index: u64, payload: &[u8]) {
        if index <= self.last_index {
            drop(self.effects.split_off(&index));
        }
        if !(self.base..=self.last_index).contains(&(index - 1)) {
            self.base = index - 1;
        }
        self.last_index = index;
        match Effect::decode(kind, payload) {
            Some(Effect::Write) if index <= self.consistent_index => {}
            effect => self.effects.extend(effect.map(|effect| (index, effect))),
        }
    }

    /// Whether etcd would start from a `.snap` file with this index. A crash can leave files that
    /// the WAL does not record.
    pub(super) fn has_snapshot(&self, index: u64) -> bool {
        index <= self.commit && self.snapshots.contains(&index)
    }

    /// Whether all entries add voters, as in the WAL that a restore creates.
    pub(super) fn is_restored(&self) -> bool {
        let adds_voter =
            |it: &Effect| matches!(it, Effect::Membership(_, Change::Add(new)) if !new.is_learner);
        self.last_index > 0
            && self.effects.len() as u64 == self.last_index
            && self.effects.values().all(adds_voter)
    }

    /// The effects of the entries after `index`.
    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = (u64, &Effect)> + Clone {
        let effects = self.effects.range((Bound::Excluded(index), Bound::Unbounded));
        effects.map(|(index, effect)| (*index, effect))
    }

    /// As [`Self::after`], among the committed entries.
    pub(super) fn committed_after(&self, index: u64) -> impl Iterator<Item = &Effect> {
        self.after(index).take_while(|(index, _)| *index <= self.commit).map(|(_, effect)| effect)
    }

    /// The indexes of the writes that the database lacks. A gap between the database and the log,
    /// as after a crash during the installation of a snapshot, counts as one.
    pub(super) fn missing_writes(&self) -> impl Iterator<Item = u64> + Clone {
        let writes = self.after(0).filter(|(_, effect)| matches!(effect, Effect::Write));
        let gap = Some(self.base).filter(|base| *base > self.consistent_index);
        writes.map(|(index, _)| index).chain(gap)
    }
}
