//! Writes the state as an etcd backend file.
//!
//! Backups have this format so that etcd's tools can restore them.

use std::{cell::Cell, collections::BTreeSet, ops::ControlFlow};

use kvraft_base::{
    Address, Damage, DiskError, DiskFile, LeaseId, META_MEMBERS, MemberId, Members, Records,
    TableId,
};
use kvraft_kv::{Alarm, AlarmKind, LeaseTime, StateHeader, read_alarms, read_lease_row};
use kvraft_store::TableView;
use serde::Serialize;

use super::{
    ALARM, BackupError, CONSISTENT_INDEX, FINISHED_COMPACTION, KEY, LEASE, META, Progress, RowSink,
    SCHEDULED_COMPACTION, STORAGE_VERSION, accounts::write_accounts, protobuf::put_number,
    quotas::write_quotas, row_error,
};
use crate::bolt::{BoltWriter, META_SIZE_BYTES};

/// The saved member, and the cluster membership for operators who inspect the file.
#[derive(Clone, Debug)]
pub struct BackupMembers {
    /// The member whose state is saved, if it is known.
    pub source: Option<MemberId>,
    /// The members to record if the state has no configuration.
    pub members: Members,
    /// The scheme of peer URLs: `http` or `https`.
    pub peer_scheme: &'static str,
    /// The scheme of client URLs: `http` or `https`.
    pub client_scheme: &'static str,
}

/// Writes the state in `records` into an empty file and returns its size. Does not sync the file.
///
/// # Errors
/// [`BackupError`]. The file is unusable afterwards.
pub fn write_backup(
    records: &impl Records,
    members: &BackupMembers,
    file: &dyn DiskFile,
    progress: &mut Progress<'_>,
) -> Result<u64, BackupError> {
    write_state(records, members, BoltWriter::new(file), put_records, progress)
}

/// Passes the file that [`write_backup`] would write to `send`, in order and without storing it.
/// `send` receives each piece and the number of bytes after it, and returns whether to continue.
///
/// The file begins with its size and root page. A first pass computes them from the sizes in the
/// table's index, so the record segments are read only once.
///
/// # Errors
/// [`BackupError`]. A part of the file may have been sent.
pub fn stream_backup(
    view: &TableView,
    members: &BackupMembers,
    send: &mut dyn FnMut(&[u8], u64) -> bool,
    progress: &mut Progress<'_>,
) -> Result<(), BackupError> {
    let mut sent_meta = Vec::new();
    let measuring = BoltWriter::measuring(&mut sent_meta);
    let size_bytes = write_state(view, members, measuring, put_record_sizes, progress)?;
    let is_wanted = Cell::new(send(&sent_meta, size_bytes - META_SIZE_BYTES));
    let mut actual_meta = Vec::new();
    let sending = BoltWriter::with_sink(|offset, piece| {
        if offset < META_SIZE_BYTES {
            actual_meta.extend_from_slice(piece);
        } else if is_wanted.get() {
            is_wanted.set(send(piece, size_bytes.saturating_sub(offset + piece.len() as u64)));
        }
        Ok(())
    });
    let progress = &mut |size| is_wanted.get() && progress(size);
    write_state(view, members, sending, put_records, progress)?;
    if actual_meta != sent_meta {
        let detail = "two reads of one commit returned different rows".into();
        return Err(Damage::Lost { what: "table".into(), detail }.into());
    }
    if is_wanted.get() { Ok(()) } else { Err(BackupError::Cancelled) }
}

fn put_records(
    records: &impl Records,
    writer: &mut BoltWriter<'_>,
    progress: &mut Progress<'_>,
) -> Result<(), BackupError> {
    copy(records, TableId::Records, progress, &mut |key, row| Ok(writer.put(key, row)?))
}

fn put_record_sizes(
    view: &TableView,
    writer: &mut BoltWriter<'_>,
    progress: &mut Progress<'_>,
) -> Result<(), BackupError> {
    let mut outcome = Ok(());
    view.scan_record_sizes(&mut |key, size| {
        outcome = match progress(0) {
            true => writer.put_size(key, size).map_err(BackupError::from),
            false => Err(BackupError::Cancelled),
        };
        if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    outcome
}

/// Writes all buckets, and returns the file's size. `fill_keys` fills the bucket of the records.
fn write_state<R: Records>(
    records: &R,
    members: &BackupMembers,
    mut writer: BoltWriter<'_>,
    fill_keys: impl FnOnce(&R, &mut BoltWriter<'_>, &mut Progress<'_>) -> Result<(), BackupError>,
    progress: &mut Progress<'_>,
) -> Result<u64, BackupError> {
    let values = StateHeader::read(records)?;
    let effective = match records.read(TableId::Meta, META_MEMBERS)? {
        Some(row) => Members::decode(row).map_err(row_error(META, b"members"))?,
        None => members.members.clone(),
    };
    // Buckets are written in name order.
    write_alarms(&mut writer, records, members.source)?;
    write_accounts(&mut writer, records)?;
    writer.bucket("cluster")?;
    writer.put(b"clusterVersion", STORAGE_VERSION.as_bytes())?;
    writer.bucket(KEY)?;
    fill_keys(records, &mut writer, progress)?;
    write_quotas(&mut writer, records)?;
    writer.bucket(LEASE)?;
    copy(records, TableId::Leases, progress, &mut |key, row| {
        let (lease, time) = read_lease_row(key, row).map_err(row_error(LEASE, key))?;
        Ok(writer.put(key, &encode_lease(lease, time))?)
    })?;
    write_members(&mut writer, members, &effective)?;
    writer.bucket("members_removed")?;
    write_meta(&mut writer, values, &effective)?;
    Ok(writer.finish()?)
}

/// Saves the alarms that cast doubt on the data of `source`. The others concern only the old
/// cluster, and would stop the writes of an etcd that is restored from the file.
fn write_alarms(
    writer: &mut BoltWriter<'_>,
    records: &dyn Records,
    source: Option<MemberId>,
) -> Result<(), BackupError> {
    let encode = |alarm: Alarm| {
        let mut key = Vec::new();
        put_number(&mut key, 1, alarm.member.0);
        put_number(&mut key, 2, alarm.kind as u64);
        key
    };
    let alarms = read_alarms(records)?.into_iter().filter(|alarm| accuses(*alarm, source));
    // The key is etcd's `AlarmMember`, whose encoding sorts differently from the ids.
    let keys: BTreeSet<Vec<u8>> = alarms.map(encode).collect();
    writer.bucket(ALARM)?;
    Ok(keys.iter().try_for_each(|key| writer.put(key, &[]))?)
}

/// Whether this is a `CORRUPT` alarm that may name `source`. One without a member applies to all.
pub(crate) fn accuses(alarm: Alarm, source: Option<MemberId>) -> bool {
    let is_named = source.is_none_or(|source| alarm.member == source);
    alarm.kind == AlarmKind::Corrupt && (is_named || alarm.member == MemberId::ZERO)
}

/// Passes each row of a table to `take`, and stops at the first error.
fn copy(
    records: &dyn Records,
    table: TableId,
    progress: &mut Progress<'_>,
    take: &mut RowSink<'_>,
) -> Result<(), BackupError> {
    let mut outcome = Ok(());
    let scanned: Result<(), Damage> = records.scan(table, &[], None, &mut |key, value| {
        outcome = match progress((key.len() + value.len()) as u64) {
            true => take(key, value),
            false => Err(BackupError::Cancelled),
        };
        if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    scanned?;
    outcome
}

/// The protobuf field in which kvraft stores a lease's remaining seconds. etcd ignores it. etcd's
/// own `RemainingTTL` is unusable: by default etcd never clears it, and every keep-alive then
/// grants only that remainder.
pub(super) const LEASE_REMAINING_FIELD: u64 = 1000;

/// etcd's `leasepb.Lease`.
fn encode_lease(lease: LeaseId, time: LeaseTime) -> Vec<u8> {
    let mut row = Vec::new();
    put_number(&mut row, 1, lease.0.cast_unsigned());
    put_number(&mut row, 2, time.ttl_s.cast_unsigned());
    // 0 means that the full TTL remains.
    let left_s = if time.is_full() { 0 } else { time.left_ms.div_ceil(1000).max(1) };
    put_number(&mut row, LEASE_REMAINING_FIELD, left_s);
    row
}

#[derive(Serialize)]
struct Member<'a> {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    name: &'a str,
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    client_urls: Vec<String>,
}

fn write_members(
    writer: &mut BoltWriter<'_>,
    about: &BackupMembers,
    effective: &Members,
) -> Result<(), DiskError> {
    let urls = |scheme: &str, addresses: &[String]| {
        addresses.iter().map(|address| Address::new(address).to_url(scheme)).collect()
    };
    let mut rows: Vec<(String, Vec<u8>)> = Vec::new();
    for id in effective.ids() {
        let info = effective.info(id).cloned().unwrap_or_default();
        let member = Member {
            id: id.0,
            peer_urls: urls(about.peer_scheme, &info.peer_addresses),
            is_learner: effective.learner(id).is_some(),
            name: &info.name,
            client_urls: urls(about.client_scheme, &info.client_addresses),
        };
        rows.push((format!("{:x}", id.0), json(&member)));
    }
    rows.sort();
    writer.bucket("members")?;
    rows.iter().try_for_each(|(id, member)| writer.put(id.as_bytes(), member))
}

#[derive(Serialize)]
struct Configuration {
    voters: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u64>,
    auto_leave: bool,
}

fn write_meta(
    writer: &mut BoltWriter<'_>,
    values: StateHeader,
    effective: &Members,
) -> Result<(), DiskError> {
    let configuration = Configuration {
        voters: effective.voters().iter().map(|id| id.0).collect(),
        learners: effective.learners().iter().map(|learner| learner.id.0).collect(),
        auto_leave: false,
    };
    writer.bucket(META)?;
    writer.put(b"confState", &json(&configuration))?;
    writer.put(CONSISTENT_INDEX, &values.applied.index.0.to_be_bytes())?;
    if values.compacted.0 >= 0 {
        // A revision, the separator, and the sub-revision.
        let row = [&values.compacted.0.to_be_bytes()[..], b"_", &[0; 8]].concat();
        writer.put(FINISHED_COMPACTION, &row)?;
        writer.put(SCHEDULED_COMPACTION, &row)?;
    }
    writer.put(b"storageVersion", STORAGE_VERSION.as_bytes())?;
    writer.put(b"term", &values.applied.term.0.to_be_bytes())
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("strings and numbers serialize to JSON")
}
