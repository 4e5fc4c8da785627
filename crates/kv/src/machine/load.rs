//! Rebuilds the state from the table after a restart or a snapshot.
//!
//! Loading reads the records that the index's runs do not cover, which is all of them in a small
//! store. Any inconsistency is damage, because only atomic checkpoints write to the table. The one
//! exception is compacted records that the table had not removed yet. [`Kv::load_salvaged`] also
//! accepts missing records, leases and sessions.

use std::collections::BTreeSet;

use kvraft_base::{Damage, DecodeError, Entry, META_MEMBERS, Members, Records, TableId};

use crate::{
    api::limits::RequestLimits,
    index::{LoadedIndex, OnDamage, removed::CompactedRecords},
    machine::{
        kv::{Kv, Summary},
        salvage::Placeholders,
    },
    state::{alarms::Alarms, auth::Auth, leases::Leases, quotas::Quotas, sessions::Sessions},
    types::{
        damage::{lost, scan, undecodable},
        meta::Meta,
        record_pin::PinCount,
        version::{StateError, VERSION_FIRST, Versions},
    },
};

impl Kv {
    /// Loads the state of the last checkpoint. An empty table yields an empty store.
    ///
    /// # Errors
    /// [`StateError::Damage`] if rows are missing, unreadable or inconsistent.
    /// [`StateError::Unsupported`] if the state's cluster version is not in `versions`.
    pub fn load(records: &dyn Records, versions: Versions) -> Result<Self, StateError> {
        Self::load_with(records, versions, OnDamage::Fail, None)
    }

    /// Like [`Kv::load`], but accepts the damaged records whose keys intact data confirms. The
    /// state is the same as without the damage, and reading such a record still fails.
    ///
    /// # Errors
    /// As [`Kv::load`].
    pub fn load_past_damage(records: &dyn Records, versions: Versions) -> Result<Self, StateError> {
        Self::load_with(records, versions, OnDamage::Identify, None)
    }

    /// Loads the intact rows, with placeholders for the lost leases and sessions that `log` uses.
    /// The caller then applies `log`. The state can differ from the replicated one, so it must not
    /// be served.
    ///
    /// # Errors
    /// As [`Kv::load`], except for missing records, leases and sessions.
    pub fn load_salvaged(
        records: &dyn Records,
        damaged_tables: &BTreeSet<TableId>,
        log: &[Entry],
    ) -> Result<Self, StateError> {
        let placeholders = Placeholders { damaged_tables, log };
        let mut kv =
            Self::load_with(records, Versions::OF_BUILD, OnDamage::Fail, Some(&placeholders))?;
        // The stored usage includes the lost records, so overwriting one would count twice.
        kv.measure_quotas(records)?;
        Ok(kv)
    }

    fn load_with(
        records: &dyn Records,
        versions: Versions,
        on_damage: OnDamage,
        placeholders: Option<&Placeholders<'_>>,
    ) -> Result<Self, StateError> {
        let Some(meta) = Meta::load(records, versions)? else {
            check_empty(records)?;
            versions.check(VERSION_FIRST)?;
            return Ok(Self::with_versions(versions));
        };
        let members = match records.read(TableId::Meta, META_MEMBERS)? {
            Some(row) => {
                Some(Members::decode(row).map_err(|error| undecodable("configuration", &error))?)
            }
            None => None,
        };
        let mut leases = Leases::default();
        scan(records, TableId::Leases, &mut |key, value| leases.load(key, value))?;
        let lease_count = leases.totals().count;
        let LoadedIndex { index, mut attached, removed } =
            LoadedIndex::load(records, &meta, on_damage, lease_count, |id| leases.contains(id))?;
        let loaded = meta.applied;
        let removed = Vec::from_iter((!removed.is_empty()).then(|| CompactedRecords {
            loaded,
            at: loaded.index,
            records: vec![removed],
            pins: PinCount::default(),
        }));
        let sessions = match placeholders {
            Some(placeholders) => placeholders.load_sessions(records)?,
            None => load_sessions(records)?,
        };
        if let Some(placeholders) = placeholders {
            placeholders.reconcile_leases(&mut leases, &mut attached);
        }
        leases.load_attached(attached)?;
        let summary = Summary::of(meta, &index, &sessions, &leases);
        let mut auth = Auth::default();
        scan(records, TableId::Auth, &mut |key, row| auth.load(key, row))?;
        Ok(Self {
            meta,
            members,
            index,
            sessions,
            leases,
            auth,
            limits: RequestLimits::load(records)?,
            alarms: Alarms::load(records)?,
            quotas: Quotas::load(records)?,
            summary,
            loaded,
            removed,
            ..Self::with_versions(versions)
        })
    }
}

fn load_sessions(records: &dyn Records) -> Result<Sessions, Damage> {
    let mut sessions = Sessions::default();
    scan(records, TableId::Sessions, &mut |key, value| sessions.load(key, value))?;
    Ok(sessions)
}

/// Checks that a table without state rows has no other rows either.
fn check_empty(records: &dyn Records) -> Result<(), Damage> {
    for table in TableId::ALL {
        let what = format!("table {table:?}");

        // Any error stops the scan at the first row, and is replaced below.
        scan(records, table, &mut |_, _| Err(DecodeError::Trailing { count: 1 }))
            .map_err(|_| lost(what, "the table has rows but no applied position"))?;
    }
    Ok(())
}
