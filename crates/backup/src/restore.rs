//! Restores a new data directory from an etcd backend file.
//!
//! Invariants:
//! - every server of the new cluster builds the same table from the same file and derives the same
//!   cluster id from the contents, members and options. A server restored from a different file is
//!   rejected by its peers instead of serving different data;
//! - the file is never modified, and a partially restored directory is not a valid data directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use bytes::Bytes;
use kvraft_base::{
    ClusterId, DecodeError, Disk, DiskFile, Index, LeaseId, MemberId, Members, Position, Revision,
    TableId, TableOp, Term, Writer, checksum, checksum_append, checksum_seeded, limits,
};
use kvraft_kv::{
    Accounts, Alarm, AlarmKind, LEASE_TTL_S_MAX, LeaseTime, Metadata, Record, StateHeader,
    VERSION_AUTH, VERSION_STORAGE, Versions, alarms_row, lease_row,
};
use kvraft_store::{Identity, RestoreWriter};

use super::{
    ALARM, AUTH, BackupError, CONSISTENT_INDEX, FINISHED_COMPACTION, KEY, LEASE, META, Progress,
    RowSink, SCHEDULED_COMPACTION,
    accounts::{AUTH_ENABLED, AUTH_REVISION, read_accounts, require_root},
    archive::{Accuracy, ArchiveError, Chosen},
    protobuf::{Field, fields, numbers_and_bytes},
    quotas::quota_rows,
    row_error,
    write::LEASE_REMAINING_FIELD,
};
use crate::bolt::Bolt;

/// The applied position of a restored table, as if a single entry had written all data.
const POSITION: Position = Position { term: Term(1), index: Index(1) };

/// An open etcd backend file.
#[derive(Debug)]
pub struct EtcdFile<'f> {
    pub(super) bolt: Bolt<'f>,
    /// The last entry of etcd's log whose effects are in the file.
    pub consistent_index: u64,
    /// The revision of the last compaction, or -1 if there was none.
    pub compacted: Revision,
    /// Whether authentication was enabled.
    pub has_auth: bool,
    /// The auth revision, which counts changes to users and roles.
    pub auth_revision: u64,
    /// Whether etcd had not finished deleting the records of its last compaction.
    pub(super) is_compacting: bool,
    /// Archived changes to apply on top of the file.
    changes: Option<&'f Chosen<'f>>,
}

impl<'f> EtcdFile<'f> {
    /// Opens a backend file and reads its metadata.
    ///
    /// # Errors
    /// [`BackupError`] if the file is damaged or is not an etcd database.
    pub fn open(file: &'f dyn DiskFile) -> Result<Self, BackupError> {
        let bolt = Bolt::open(file)?;
        bolt.bucket(KEY).ok_or(BackupError::NoBucket(KEY))?;
        let meta = read_small_bucket(&bolt, META)?;
        let auth = read_small_bucket(&bolt, AUTH)?;
        let first = |row: Option<&Vec<u8>>| Some(u64::from_be_bytes(*row?.first_chunk()?));
        let compacted = [FINISHED_COMPACTION, SCHEDULED_COMPACTION]
            .iter()
            .filter_map(|name| i64::try_from(first(meta.get(*name))?).ok())
            .max();
        Ok(Self {
            consistent_index: first(meta.get(CONSISTENT_INDEX)).unwrap_or(0),
            compacted: Revision(compacted.unwrap_or(-1)),
            has_auth: auth.get(AUTH_ENABLED).is_some_and(|row| row[..] == [1]),
            // Cap the file's auth revision, so that later increments cannot overflow.
            auth_revision: first(auth.get(AUTH_REVISION)).unwrap_or(1).min(u64::MAX / 2),
            is_compacting: meta.get(FINISHED_COMPACTION) != meta.get(SCHEDULED_COMPACTION),
            bolt,
            changes: None,
        })
    }

    /// Applies the changes of a continuous backup on top of this file, which is their base.
    ///
    /// # Errors
    /// [`ArchiveError::WrongBase`] and [`ArchiveError::UnknownAuth`].
    pub fn with_changes(self, changes: &'f Chosen<'f>) -> Result<Self, BackupError> {
        let revision = self.revision()?;
        if revision != changes.base {
            return Err(ArchiveError::WrongBase(revision).into());
        }
        if let Accuracy::Gap { from, until, has_auth_changed: true } = changes.accuracy()
            && !changes.accepts_approximate_auth
        {
            return Err(ArchiveError::UnknownAuth { from, until }.into());
        }
        Ok(Self { changes: Some(changes), ..self })
    }

    /// Reads the file's own users, roles and leases.
    ///
    /// # Errors
    /// [`BackupError`] when it is damaged.
    pub fn metadata(&self) -> Result<Metadata, BackupError> {
        let mut leases = BTreeMap::new();
        self.rows(LEASE, &mut |key, row| {
            let (lease, time) = decode_lease(key, row)?;
            leases.insert(lease, time.ttl_s);
            Ok(())
        })?;
        Ok(Metadata::new(read_accounts(self)?, leases))
    }

    /// The raised alarms. As in etcd, one of an unknown kind has no effect.
    ///
    /// # Errors
    /// [`BackupError`] when the file is damaged.
    pub fn alarms(&self) -> Result<BTreeSet<Alarm>, BackupError> {
        let mut alarms = BTreeSet::new();
        self.rows(ALARM, &mut |key, _| {
            let invalid = DecodeError::Unknown { what: "alarm", value: key.len() as u64 };
            let ([member, number, _], _) =
                numbers_and_bytes(key, 0).ok_or(invalid).map_err(row_error(ALARM, key))?;
            let kind = AlarmKind::ALL.into_iter().find(|kind| *kind as u64 == number);
            alarms.extend(kind.map(|kind| Alarm { member: MemberId(member), kind }));
            Ok(())
        })?;
        Ok(alarms)
    }

    /// Whether the data may be that of a diverged member. A file of etcd does not name its member,
    /// so an alarm for any member counts.
    ///
    /// # Errors
    /// [`BackupError`] when the file is damaged.
    pub fn has_corrupt_alarm(&self) -> Result<bool, BackupError> {
        Ok(self.alarms()?.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt))
    }

    /// Whether kvraft wrote the file. Such a file is always written with a checksum.
    #[must_use]
    pub fn is_kvraft_backup(&self) -> bool {
        self.bolt.is_from_writer()
    }

    /// Whether the file is from an etcd that could also hold keys of the v2 API.
    ///
    /// # Errors
    /// [`BackupError`] when it is damaged.
    pub fn is_of_etcd_with_v2(&self) -> Result<bool, BackupError> {
        let version = read_small_bucket(&self.bolt, "cluster")?.remove(&b"clusterVersion"[..]);
        Ok(version.is_some_and(|it| matches!(it[..], [b'3', b'.', b'0'..=b'5', b'.', ..])))
    }

    /// The newest revision in the file.
    ///
    /// # Errors
    /// [`BackupError`] if the file is damaged.
    pub fn revision(&self) -> Result<Revision, BackupError> {
        let bucket = self.bolt.bucket(KEY).ok_or(BackupError::NoBucket(KEY))?;
        let newest = match self.bolt.last(bucket)? {
            Some((key, row)) => Record::decode(&key, &row).map_err(row_error(KEY, &key))?.revision,
            None => Revision(1),
        };
        Ok(newest.max(self.compacted))
    }

    /// The size of the database. In a snapshot, these bytes are followed by their SHA-256.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.bolt.size_bytes()
    }

    /// Passes each record and its row to `take` in revision order, including the archived changes.
    ///
    /// # Errors
    /// [`BackupError`] if the file is damaged, and the first error of `take`.
    pub fn records(
        &self,
        take: &mut impl FnMut(Record<'_>, &[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut last = (0, 0);
        let mut take = |key: &[u8], row: &[u8]| take(decode_next(&mut last, key, row)?, row);
        self.rows(KEY, &mut take)?;
        self.changes.map_or(Ok(()), |changes| changes.records(&mut take))
    }

    /// Passes each row of a bucket to `take`, and stops at the first error.
    pub(super) fn rows(&self, bucket: &str, take: &mut RowSink<'_>) -> Result<(), BackupError> {
        let mut outcome = Ok(());
        if let Some(found) = self.bolt.bucket(bucket) {
            self.bolt.scan(found, &mut |key, row| {
                outcome = take(key, row);
                if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
        }
        outcome
    }
}

/// Decodes a record, and checks that it follows `last`, the previous revision and sub-revision.
fn decode_next<'a>(
    last: &mut (i64, u32),
    key: &[u8],
    row: &'a [u8],
) -> Result<Record<'a>, BackupError> {
    let record = Record::decode(key, row).map_err(row_error(KEY, key))?;
    let place = (record.revision.0, record.sub);
    if place <= *last {
        let error = DecodeError::OutOfOrder { what: "revision", value: place.0.cast_unsigned() };
        return Err(row_error(KEY, key)(error));
    }
    *last = place;
    Ok(record)
}

/// An upper bound on the number of rows in a metadata bucket.
const SMALL_COUNT_MAX: usize = 64;

/// Reads a metadata bucket into memory.
fn read_small_bucket(
    bolt: &Bolt<'_>,
    name: &str,
) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, BackupError> {
    let mut rows = BTreeMap::new();
    if let Some(bucket) = bolt.bucket(name) {
        bolt.scan(bucket, &mut |key, row| {
            rows.insert(key.to_vec(), row.to_vec());
            match rows.len() < SMALL_COUNT_MAX {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        })?;
    }
    Ok(rows)
}

/// The membership of the restored cluster.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// A token that is unique to this cluster.
    pub token: String,
    /// The member that owns this data directory.
    pub member: MemberId,
    /// All members of the new cluster.
    pub members: Members,
    /// The random id of the data directory. Never 0.
    pub directory: u64,
}

/// Options that keep clients from relying on revisions that they saw before the restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// The amount added to the revision, so that no revision that clients have seen is reused. All
    /// earlier revisions are then marked compacted, because a watcher resuming from one would miss
    /// the lost changes.
    pub bump_revision: u64,
    /// Marks all earlier revisions as compacted, so that watchers and caches resynchronize.
    pub mark_compacted: bool,
}

/// Replaces the id, the revision and the cluster version with which a restored cluster starts.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Overrides {
    /// The cluster id, which otherwise derives from the data and the members.
    pub cluster: Option<ClusterId>,
    /// The cluster's first revision, which must exceed that of the backup with any bump. All
    /// history is marked as compacted.
    pub start_revision: Option<Revision>,
    /// The highest cluster version, so that older builds can serve the restored directory. A lower
    /// hold than 5 gives version 5, the first that has a backup's leases and users.
    pub version_hold: Option<u32>,
}

impl Overrides {
    fn cluster_version(self) -> u32 {
        let newest = Versions::OF_BUILD.newest;
        self.version_hold.map_or(newest, |hold| hold.clamp(VERSION_AUTH, newest))
    }
}

/// The parts of the new state that do not come from the file's records.
#[derive(Default)]
struct Start {
    options: RestoreOptions,
    overrides: Overrides,
    position: Position,
    alarms: BTreeSet<Alarm>,
}

impl Start {
    /// The header for data that has these revisions.
    fn header(&self, revision: i64, compacted: Revision) -> Result<StateHeader, BackupError> {
        let mut by = self.options.bump_revision;
        if let Some(start) = self.overrides.start_revision {
            let revision = revision.saturating_add_unsigned(by);
            if start.0 <= revision {
                return Err(BackupError::StartTooLow { start: start.0, revision });
            }
            by += start.0.abs_diff(revision);
        }
        let bumped = revision.checked_add_unsigned(by).filter(|bumped| *bumped < i64::MAX / 2);
        let revision = Revision(bumped.ok_or(BackupError::NoRoom { revision, by })?);
        let compacts_all = self.options.mark_compacted || by > 0;
        let compacted = if compacts_all { revision } else { compacted };
        Ok(StateHeader { applied: self.position, revision, compacted })
    }
}

/// A summary of a restored data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The id of the new cluster.
    pub cluster: ClusterId,
    /// The version of the new cluster.
    pub cluster_version: u32,
    /// The store's revision.
    pub revision: Revision,
    /// The compaction revision, or -1 if the history is complete.
    pub compacted: Revision,
    /// The number of records, including all retained revisions.
    pub record_count: u64,
    /// The number of leases.
    pub lease_count: usize,
    /// The number of leases that keys reference but the file lacks. They were recreated and never
    /// expire.
    pub lost_lease_count: usize,
    /// The number of users.
    pub user_count: usize,
    /// The number of roles.
    pub role_count: usize,
    /// The number of prefix quotas.
    pub quota_count: usize,
    /// Whether authentication is on.
    pub has_auth: bool,
    /// CRC-32C over all records, computed like etcd's `Hash`.
    pub(super) sum: u32,
    /// The total size of the records' keys.
    pub(super) keys_size_bytes: u64,
    /// The total size of the records.
    pub(super) size_bytes: u64,
}

/// Restores a file into an empty directory, as the data directory of a new cluster.
///
/// # Errors
/// [`BackupError`]. No valid data directory exists afterwards.
pub fn restore(
    disk: &dyn Disk,
    file: &EtcdFile<'_>,
    new: &NewCluster,
    options: RestoreOptions,
    progress: &mut Progress<'_>,
) -> Result<Restored, BackupError> {
    restore_with_overrides(disk, file, new, options, Overrides::default(), progress)
}

/// As [`restore`], at another revision or cluster version.
///
/// # Errors
/// [`BackupError`]. No valid data directory exists afterwards.
pub fn restore_with_overrides(
    disk: &dyn Disk,
    file: &EtcdFile<'_>,
    new: &NewCluster,
    options: RestoreOptions,
    overrides: Overrides,
    progress: &mut Progress<'_>,
) -> Result<Restored, BackupError> {
    let version = overrides.cluster_version();
    let start = Start { options, overrides, position: POSITION, alarms: BTreeSet::new() };
    fill(disk, file, start, progress, |values, sums| {
        let cluster = overrides.cluster.unwrap_or_else(|| cluster_id(new, version, values, sums));
        let member = new.member;
        let members = new.members.clone();
        (Identity { cluster, member, members, directory: new.directory }, cluster.0)
    })
}

/// As [`restore`], for a cluster that keeps etcd's ids and alarms. Its log continues after
/// `position`, and `seed` determines its founding id.
///
/// # Errors
/// [`BackupError`]. No valid data directory exists afterwards.
pub fn adopt(
    disk: &dyn Disk,
    file: &EtcdFile<'_>,
    identity: &Identity,
    position: Position,
    seed: u64,
    progress: &mut Progress<'_>,
) -> Result<Restored, BackupError> {
    let start = Start { position, alarms: file.alarms()?, ..Start::default() };
    fill(disk, file, start, progress, |_, _| (identity.clone(), seed))
}

/// `identify` receives a summary of the state, and returns the identity and the founding id's seed.
fn fill(
    disk: &dyn Disk,
    file: &EtcdFile<'_>,
    start: Start,
    progress: &mut Progress<'_>,
    identify: impl FnOnce(StateHeader, [u32; 3]) -> (Identity, u64),
) -> Result<Restored, BackupError> {
    let cluster_version = start.overrides.cluster_version();
    // This comes first, so that it does not need its memory together with the new table.
    let quotas = match cluster_version {
        ..VERSION_STORAGE => Vec::new(),
        VERSION_STORAGE.. => quota_rows(file, progress)?,
    };
    let filling = match cluster_version {
        ..VERSION_STORAGE => RestoreWriter::begin_without_segments(disk)?,
        VERSION_STORAGE.. => RestoreWriter::begin(disk)?,
    };
    let mut copy = RestoreState {
        filling,
        leases: BTreeSet::new(),
        without_lease: BTreeMap::new(),
        last: (0, 0),
        record_count: 0,
        keys_size_bytes: 0,
        size_bytes: 0,
        sum: checksum(KEY.as_bytes()),
        lease_sum: 0,
    };
    let accounts = copy.metadata(file)?;
    let mut take = |key: &[u8], row: &[u8]| match progress((key.len() + row.len()) as u64) {
        true => copy.record(key, row),
        false => Err(BackupError::Cancelled),
    };
    file.rows(KEY, &mut take)?;
    file.changes.map_or(Ok(()), |changes| changes.records(&mut take))?;
    let lost = copy.restore_leases(file.changes)?;
    let revision = copy.last.0.max(file.compacted.0).max(1);
    let values = start.header(revision, file.compacted)?;
    let user_count = accounts.users.len();
    let role_count = accounts.roles.len();
    let accounts_sum = copy.accounts(&accounts)?;
    let quota_count = quotas.len();
    let metadata_sum = quotas.into_iter().try_fold(accounts_sum, |sum, row| copy.add(sum, row))?;
    let (identity, seed) = identify(values, [copy.sum, metadata_sum, copy.lease_sum]);
    for row in values.rows_at(seed, cluster_version).into_iter().chain(alarms_row(start.alarms)) {
        copy.filling.add(row)?;
    }
    copy.filling.finish(&identity, start.position)?;
    Ok(Restored {
        cluster: identity.cluster,
        cluster_version,
        revision: values.revision,
        compacted: values.compacted,
        record_count: copy.record_count,
        lease_count: copy.leases.len(),
        lost_lease_count: lost,
        user_count,
        role_count,
        quota_count,
        has_auth: accounts.status.enabled,
        sum: copy.sum,
        keys_size_bytes: copy.keys_size_bytes,
        size_bytes: copy.size_bytes,
    })
}

/// Derives the cluster id from the data, members and options. It is below 2^63, like the ids in
/// settings.
fn cluster_id(new: &NewCluster, version: u32, values: StateHeader, sums: [u32; 3]) -> ClusterId {
    let mut writer = Writer::new();
    writer.bytes(new.token.as_bytes()).i64(values.revision.0).i64(values.compacted.0);
    for sum in sums {
        writer.u32(sum);
    }
    // Different cluster versions give different tables from the same file.
    writer.u32(version).count(new.members.voters().len());
    for id in new.members.voters() {
        writer.u64(id.0);
    }
    let half = |seed| u64::from(checksum_seeded(seed, writer.as_slice()));
    ClusterId((half(1) << 31 | half(2) >> 1) | 1)
}

/// The progress of copying rows from the backup file into the new table.
struct RestoreState {
    filling: RestoreWriter,
    leases: BTreeSet<LeaseId>,
    /// Keys whose newest record so far references a missing lease.
    without_lease: BTreeMap<Box<[u8]>, LeaseId>,
    /// The revision and sub-revision of the last record.
    last: (i64, u32),
    record_count: u64,
    keys_size_bytes: u64,
    size_bytes: u64,
    sum: u32,
    lease_sum: u32,
}

/// Reads etcd's `leasepb.Lease`.
pub(super) fn decode_lease(key: &[u8], row: &[u8]) -> Result<(LeaseId, LeaseTime), BackupError> {
    let mut lease = LeaseId::NONE;
    let mut ttl_s = 0;
    let mut left_s = 0;
    let read = fields(row, |number, field| match (number, field) {
        (1, Field::Number(value)) => lease = LeaseId(value.cast_signed()),
        (2, Field::Number(value)) => ttl_s = value.cast_signed(),
        (3 | LEASE_REMAINING_FIELD, Field::Number(value)) => left_s = value.cast_signed(),
        _ => {}
    });
    read.map_err(row_error(LEASE, key))?;
    if lease == LeaseId::NONE {
        return Err(row_error(LEASE, key)(DecodeError::Unknown { what: "lease", value: 0 }));
    }
    let mut time = full_time(ttl_s);
    if left_s > 0 {
        time.left_ms = time.left_ms.min(left_s.unsigned_abs().saturating_mul(1000));
    }
    Ok((lease, time))
}

fn full_time(ttl_s: i64) -> LeaseTime {
    LeaseTime::full(ttl_s.clamp(1, LEASE_TTL_S_MAX))
}

impl RestoreState {
    /// Adds the leases, and returns the accounts.
    fn metadata(&mut self, file: &EtcdFile<'_>) -> Result<Accounts, BackupError> {
        let accounts = match file.changes.and_then(|changes| changes.metadata.as_ref()) {
            Some((accounts, leases)) => {
                leases.iter().try_for_each(|(id, ttl_s)| self.lease(*id, full_time(*ttl_s)))?;
                accounts.clone()
            }
            None => {
                file.rows(LEASE, &mut |key, row| {
                    let (lease, time) = decode_lease(key, row)?;
                    self.lease(lease, time)
                })?;
                read_accounts(file)?
            }
        };
        require_root(&accounts)?;
        Ok(accounts)
    }

    fn lease(&mut self, lease: LeaseId, time: LeaseTime) -> Result<(), BackupError> {
        self.leases.insert(lease);
        self.lease_sum = self.add(self.lease_sum, lease_row(lease, time))?;
        Ok(())
    }

    /// Adds a row and returns `sum` updated with it.
    fn add(&mut self, mut sum: u32, row: TableOp) -> Result<u32, BackupError> {
        if let TableOp::Put { key, value, .. } = &row {
            sum = checksum_append(checksum_append(sum, key), value);
        }
        self.filling.add(row)?;
        Ok(sum)
    }

    fn record(&mut self, key: &[u8], row: &[u8]) -> Result<(), BackupError> {
        let record = decode_next(&mut self.last, key, row)?;
        if row.len() > limits::ENTRY_SIZE_BYTES_CEILING {
            return Err(BackupError::TooLarge {
                key: kvraft_base::Escaped(record.key).to_string(),
                revision: record.revision.0,
                size: row.len(),
                most: limits::ENTRY_SIZE_BYTES_CEILING,
            });
        }
        if record.lease != LeaseId::NONE && !self.leases.contains(&record.lease) {
            self.without_lease.insert(record.key.into(), record.lease);
        } else if !self.without_lease.is_empty() {
            self.without_lease.remove(record.key);
        }
        self.record_count += 1;
        self.keys_size_bytes += record.key.len() as u64;
        self.size_bytes += row.len() as u64;
        self.sum = checksum_append(checksum_append(self.sum, key), row);
        let key = Bytes::copy_from_slice(key);
        let value = Bytes::copy_from_slice(row);
        Ok(self.filling.add(TableOp::Put { table: TableId::Records, key, value })?)
    }

    /// Adds users and roles, and returns a checksum over them.
    fn accounts(&mut self, accounts: &Accounts) -> Result<u32, BackupError> {
        // A cluster that has never had an account stores no auth rows, so write none.
        if accounts.users.is_empty() && accounts.roles.is_empty() && accounts.status.revision <= 1 {
            return Ok(0);
        }
        accounts.clone().rows().into_iter().try_fold(0, |sum, row| self.add(sum, row))
    }

    /// Recreates missing leases that keys still reference, and returns how many of them never
    /// expire. A lease can be missing because etcd keeps a key whose lease is gone, or because a
    /// continuous backup never observed it.
    fn restore_leases(&mut self, changes: Option<&Chosen<'_>>) -> Result<usize, BackupError> {
        let lost: BTreeSet<LeaseId> =
            std::mem::take(&mut self.without_lease).into_values().collect();
        for lease in &lost {
            let ttl_s = changes.map_or(LEASE_TTL_S_MAX, |it| it.ttl_of_attached(*lease));
            self.lease(*lease, full_time(ttl_s))?;
        }
        Ok(if changes.is_some() { 0 } else { lost.len() })
    }
}
