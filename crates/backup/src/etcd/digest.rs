//! Compares the databases of etcd's members: by digest at one index, and otherwise by record.
//!
//! The comparison ignores what healthy members may store differently: compacted records, the TTLs
//! of leases, and password hashes. Leases, users and roles are compared only between members with
//! equal indexes. A member that is behind the chosen database's last compaction detects changed
//! records in it, but not lost ones.

use std::{cmp::Ordering, collections::BTreeMap};

use kvraft_base::{Revision, checksum, checksum_append, mix};
use kvraft_kv::Record;

use crate::{
    ALARM, AUTH, AUTH_ROLES, AUTH_USERS, BackupError, EtcdFile, KEY, LEASE, Progress,
    accounts::read_accounts, bolt::Cursor, row_error,
};

/// A summary of a database's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// Covers what all members have in common at one index. It omits compacted records, which each
    /// member deletes at its own pace, and password hashes, which etcd 3.4 salted on each member.
    pub hash: u64,
    /// Covers everything that an adoption copies.
    pub checksum: u64,
    /// The size of all records.
    pub size_bytes: u64,
}

/// The hash of one row. Sums of these do not depend on the order, so a row can be taken out again.
fn row_hash(bucket: &str, key: &[u8], row: &[u8]) -> u64 {
    let name = checksum_append(checksum(bucket.as_bytes()), key);
    mix(u64::from(name) << 32 | u64::from(checksum(row)))
}

impl EtcdFile<'_> {
    /// Reads the whole state, and summarizes it.
    ///
    /// # Errors
    /// [`BackupError`] if the file is damaged, or if `progress` cancels.
    pub fn digest(&self, progress: &mut Progress<'_>) -> Result<Digest, BackupError> {
        let Digest { mut hash, mut checksum, size_bytes } =
            self.digest_records(self.compacted, Revision(i64::MAX), progress)?;
        let compacted = row_hash("compacted", &[], &self.compacted.0.to_le_bytes());
        checksum = checksum.wrapping_add(compacted);
        for bucket in [ALARM, LEASE, AUTH, AUTH_ROLES, AUTH_USERS] {
            self.rows(bucket, &mut |key, row| {
                checksum = checksum.wrapping_add(row_hash(bucket, key, row));
                Ok(())
            })?;
        }
        let mut add = |row| hash = hash.wrapping_add(row);
        add(compacted);
        add(row_hash(AUTH, &[], &[self.has_auth.into()]));
        // Only the id of a lease counts. Each member raises its TTL to a minimum that follows from
        // its own election timeout, and stores the remaining time only if a setting asks for it.
        for bucket in [ALARM, LEASE] {
            self.rows(bucket, &mut |key, _| {
                add(row_hash(bucket, key, &[]));
                Ok(())
            })?;
        }
        self.rows(AUTH_ROLES, &mut |key, row| {
            add(row_hash(AUTH_ROLES, key, row));
            Ok(())
        })?;
        for (name, _, roles) in read_accounts(self)?.users {
            add(row_hash(AUTH_USERS, &name, &roles.join(&0)));
        }
        Ok(Digest { hash, checksum, size_bytes })
    }

    /// Whether this database's records can result from those of `older` through further writes and
    /// compactions. If not, one of the two is corrupt.
    ///
    /// # Errors
    /// [`BackupError`] if a file is damaged, or if `progress` cancels.
    pub fn continues(
        &self,
        older: &Self,
        progress: &mut Progress<'_>,
    ) -> Result<bool, BackupError> {
        let revision = older.revision()?;
        // The comparison of records cannot distinguish a compacted record from a lost one.
        let is_uneven =
            self.is_compacting || older.is_compacting || self.compacted != older.compacted;
        if is_uneven && self.compacted <= revision {
            let mut digest = |file: &Self| file.digest_records(self.compacted, revision, progress);
            if digest(self)?.hash != digest(older)?.hash {
                return Ok(false);
            }
        }
        let mut old = older.record_cursor()?;
        let mut new = self.record_cursor()?;
        loop {
            let (order, (key, row)) = match (old.row()?, new.row()?) {
                (Some(old), Some(new)) if old.0 == new.0 && old.1 != new.1 => return Ok(false),
                (Some(old), Some(new)) if old.0 <= new.0 => (old.0.cmp(new.0), old),
                (_, Some(new)) => (Ordering::Greater, new),
                (Some(old), None) => (Ordering::Less, old),
                (None, None) => return Ok(self.compacted >= older.compacted),
            };
            if !progress((key.len() + row.len()) as u64) {
                return Err(BackupError::Cancelled);
            }
            let record = Record::decode(key, row).map_err(row_error(KEY, key))?;
            match order {
                Ordering::Equal => old.advance().and_then(|()| new.advance())?,
                Ordering::Less if self.may_lack(record, older) => old.advance()?,
                Ordering::Greater if record.revision > revision || older.may_lack(record, self) => {
                    new.advance()?;
                }
                Ordering::Less | Ordering::Greater => return Ok(false),
            }
        }
    }

    fn record_cursor(&self) -> Result<Cursor<'_>, BackupError> {
        Ok(self.bolt.cursor(self.bolt.bucket(KEY).ok_or(BackupError::NoBucket(KEY))?)?)
    }

    /// Whether a compaction can have deleted a record here that `other` still has. Releases differ
    /// in which tombstones they keep.
    fn may_lack(&self, record: Record<'_>, other: &Self) -> bool {
        record.revision <= self.compacted
            && (record.is_tombstone || other.is_compacting || other.compacted < self.compacted)
    }

    /// Summarizes the records up to revision `last`, as if they were compacted at `compacted`.
    fn digest_records(
        &self,
        compacted: Revision,
        last: Revision,
        progress: &mut Progress<'_>,
    ) -> Result<Digest, BackupError> {
        let mut digest = Digest::default();
        // The newest compacted record of each key. It is needed only while etcd has not finished
        // deleting the older ones.
        let mut newest = BTreeMap::<Box<[u8]>, u64>::new();
        self.rows(KEY, &mut |key, row| {
            if !progress((key.len() + row.len()) as u64) {
                return Err(BackupError::Cancelled);
            }
            let record = Record::decode(key, row).map_err(row_error(KEY, key))?;
            if record.revision > last {
                return Ok(());
            }
            let whole = row_hash(KEY, key, row);
            let is_compacted = record.revision <= compacted;
            let kept = if is_compacted && record.is_tombstone { 0 } else { whole };
            let replaced = match is_compacted && (self.is_compacting || compacted > self.compacted)
            {
                true => newest.insert(record.key.into(), kept).unwrap_or(0),
                false => 0,
            };
            digest.size_bytes += (key.len() + row.len()) as u64;
            digest.checksum = digest.checksum.wrapping_add(whole);
            digest.hash = digest.hash.wrapping_add(kept).wrapping_sub(replaced);
            Ok(())
        })?;
        Ok(digest)
    }
}
