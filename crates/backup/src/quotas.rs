//! Prefix quotas, in a bucket that etcd ignores. A row maps a prefix to its limit.
//!
//! A restore measures the usage again, because archived changes and a salvage alter it.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{DecodeError, Records, TableOp};
use kvraft_kv::{QUOTA_COUNT_MAX, QUOTA_PREFIX_SIZE_BYTES_MAX, Quota, Quotas, Record};

use crate::{BackupError, EtcdFile, Progress, bolt::BoltWriter, row_error};

const QUOTAS: &str = "kvraftQuotas";

/// The memory for the keys of one pass over the records. The tests' limit forces several passes.
const PASS_SIZE_BYTES_MAX: usize = if cfg!(test) { 1 << 10 } else { 64 << 20 };
/// The approximate memory of a map entry, without its key's bytes.
const ENTRY_SIZE_BYTES: usize = 64;

/// The limit in bytes of each prefix that has a quota.
pub type QuotaLimits = BTreeMap<Bytes, u64>;

/// Writes the bucket even if it is empty, because its absence means that the quotas are unknown.
pub(crate) fn write_quotas(
    writer: &mut BoltWriter<'_>,
    records: &dyn Records,
) -> Result<(), BackupError> {
    writer.bucket(QUOTAS)?;
    for (prefix, quota) in Quotas::load(records)?.iter() {
        writer.put(prefix, &quota.size_bytes_max.to_be_bytes())?;
    }
    Ok(())
}

impl EtcdFile<'_> {
    /// The prefix quotas, or `None` if the file has no record of them. `etcdutl` and etcd keep the
    /// record of a backup that they restore.
    ///
    /// # Errors
    /// [`BackupError`] if the file is damaged.
    pub fn quotas(&self) -> Result<Option<QuotaLimits>, BackupError> {
        if self.bolt.bucket(QUOTAS).is_none() {
            return Ok(None);
        }
        let mut limits = QuotaLimits::new();
        self.rows(QUOTAS, &mut |prefix, row| {
            let is_valid = (1..=QUOTA_PREFIX_SIZE_BYTES_MAX).contains(&prefix.len())
                && limits.len() < QUOTA_COUNT_MAX;
            let limit = if is_valid { row.try_into().ok().map(u64::from_be_bytes) } else { None };
            let invalid = DecodeError::Unknown { what: "quota", value: limits.len() as u64 };
            let limit = limit.ok_or(invalid).map_err(row_error(QUOTAS, prefix))?;
            limits.insert(Bytes::copy_from_slice(prefix), limit);
            Ok(())
        })?;
        Ok(Some(limits))
    }
}

/// Returns the table rows of the file's quotas, with the usage of the restored keys.
pub(crate) fn quota_rows(
    file: &EtcdFile<'_>,
    progress: &mut Progress<'_>,
) -> Result<Vec<TableOp>, BackupError> {
    let limits = file.quotas()?.unwrap_or_default();
    let quotas = Quotas::with_limits(&limits);
    let mut usage = BTreeMap::<&Bytes, u64>::new();
    let mut next_key = (!quotas.is_empty()).then(Box::default);
    while let Some(first) = next_key {
        let mut pass = Pass { first, ..Pass::default() };
        file.records(&mut |record, row| {
            if quotas.covers(record.key) {
                pass.add(record, row.len());
            }
            if progress(0) { Ok(()) } else { Err(BackupError::Cancelled) }
        })?;
        for (key, size_bytes) in &pass.sizes {
            for prefix in quotas.covering(key) {
                *usage.entry(prefix).or_default() += *size_bytes as u64;
            }
        }
        next_key = pass.end;
    }
    let row = |(prefix, quota): (&Bytes, Quota)| {
        Quota { used_bytes: usage.get(prefix).copied().unwrap_or(0), ..quota }.row(prefix)
    };
    Ok(quotas.iter().map(row).collect())
}

/// The record sizes of the live keys with `first <= key < end`. `end` falls when memory runs out,
/// and the next pass begins there.
#[derive(Default)]
struct Pass {
    first: Box<[u8]>,
    end: Option<Box<[u8]>>,
    sizes: BTreeMap<Box<[u8]>, usize>,
    memory_bytes: usize,
}

impl Pass {
    /// Adds the next record in revision order.
    fn add(&mut self, record: Record<'_>, size_bytes: usize) {
        let key = record.key;
        if key < &*self.first || self.end.as_deref().is_some_and(|end| key >= end) {
            return;
        }
        if self.sizes.remove(key).is_some() {
            self.memory_bytes -= key.len() + ENTRY_SIZE_BYTES;
        }
        if !record.is_tombstone {
            self.sizes.insert(key.into(), size_bytes);
            self.memory_bytes += key.len() + ENTRY_SIZE_BYTES;
        }
        // One key always stays, so that every pass advances.
        while self.memory_bytes > PASS_SIZE_BYTES_MAX
            && self.sizes.len() > 1
            && let Some((last, _)) = self.sizes.pop_last()
        {
            self.memory_bytes -= last.len() + ENTRY_SIZE_BYTES;
            self.end = Some(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::{
        Disk as _, Entry, EntryKind, MemberId, Members, MemoryTable, Prng, TableId, Term,
    };
    use kvraft_kv::{Command, DeleteRangeRequest, Kv, Origin, PutRequest, Request, Versions};
    use kvraft_simdisk::SimDisk;

    use super::*;
    use crate::{BackupMembers, write_backup};

    fn draw_request(prng: &mut Prng) -> Request {
        let key = Bytes::from(format!("{:05o}", prng.below(200)));
        match prng.below(10) {
            0 => {
                let prefix = key.slice(..1 + prng.one_of(&[2, 3, 4]));
                Request::SetQuota { prefix, size_bytes_max: prng.one_of(&[None, Some(5000)]) }
            }
            1 | 2 => Request::DeleteRange(DeleteRangeRequest { key, ..Default::default() }),
            _ => {
                let value = vec![0; prng.one_of(&[0, 1, 200])].into();
                Request::Put(PutRequest { key, value, ..PutRequest::default() })
            }
        }
    }

    #[test]
    fn measured_rows_equal_those_of_the_state_machine() {
        for seed in 0..30 {
            let mut prng = Prng::new(seed);
            let mut table = MemoryTable::default();
            let mut kv = Kv::new();
            let raise = Request::RaiseVersion { version: Versions::OF_BUILD.newest };
            for request in [raise].into_iter().chain((0..500).map(|_| draw_request(&mut prng))) {
                let payload = Command::new(Origin::default(), 0, request).encode();
                let index = kv.applied().index.next();
                kv.apply(&table, &Entry::new(Term(1), index, EntryKind::Command, payload)).unwrap();
            }
            table.commit(kv.pending_checkpoint(usize::MAX).unwrap().checkpoint());
            let members = BackupMembers {
                source: None,
                members: Members::new([MemberId(1)]).unwrap(),
                peer_scheme: "http",
                client_scheme: "http",
            };
            let file = SimDisk::default().create("backup").unwrap();
            write_backup(&table, &members, &*file, &mut |_| true).unwrap();

            let rows = quota_rows(&EtcdFile::open(&*file).unwrap(), &mut |_| true).unwrap();
            assert!(!rows.is_empty() && rows.len() == kv.quotas().iter().count(), "seed {seed}");
            for row in rows {
                let TableOp::Put { key, value, .. } = row else { panic!("{row:?}") };
                assert_eq!(table.0[&(TableId::Meta, key)], value, "seed {seed}");
            }
        }
    }
}
