//! Compares the backups of running servers with the model.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_backup::{BackupError, BackupMembers, stream_backup};
use kvraft_base::{Damage, Disk as _, Index, Instant, MemberId, Revision};
use kvraft_kv::{Kv, Metadata, Permission};
use kvraft_simdisk::{DiskCosts, Incident, SimDisk};
use kvraft_store::{Table, TableView};

use crate::{
    checks::{exemptions, storage::contents, trials::backups::restore_file},
    types::{Counter, Rule},
    world::{Findings, Notice, Observer, World, initial_members},
};

/// Reports a view that a server opened for a snapshot some time ago, at the checkpoint `index`.
pub(crate) struct Downloading {
    pub(crate) id: MemberId,
    pub(crate) index: Index,
    pub(crate) view: Result<TableView, Damage>,
    pub(crate) opened_at: Instant,
}

/// Reports a client's copy of the metadata after the entry at `index`.
#[derive(Debug, Default)]
pub(crate) struct Mirrored {
    pub(crate) index: Index,
    pub(crate) revision: Revision,
    pub(crate) metadata: Metadata,
}

pub(crate) struct OnlineBackups;

impl Observer for OnlineBackups {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let (what, checked) = if let Some(it) = notice.report::<Downloading>() {
            (format!("the snapshot of server {} at {}", it.id, it.index), it.check(world, out))
        } else if let Some(it) = notice.report::<Mirrored>() {
            (format!("the metadata at {}", it.index), it.check(world, out))
        } else {
            return;
        };
        out.require(Rule::BackupIsWhole, checked.map_err(|detail| format!("{what} {detail}")));
    }
}

impl Downloading {
    fn check(&self, world: &World, out: &mut Findings) -> Result<(), String> {
        let model = &world.ledger.model;
        let server = &world.servers[&self.id];
        // A view that was opened before a repair still reads the damaged data.
        let has_read_damage = || {
            world.had_disk_fault(self.id, self.opened_at)
                && (server.has_discarded_table || server.disk.has_incident(Incident::is_bad_read))
        };
        let (kv, table) = match self.restore(&SimDisk::new("restored", DiskCosts::FREE)) {
            Ok(restored) => restored,
            Err(_) if out.counts.add_if(exemptions::UNREPAIRED_DISK, has_read_damage()) => {
                return Ok(());
            }
            Err(error) => return Err(format!("fails: {error}")),
        };
        out.counts.add(Counter::SnapshotDownloaded, 1);
        contents::compare(
            &kv,
            &table.reader(),
            model,
            model.at(self.index).ok_or("is uncommitted")?,
        )
    }

    fn restore(&self, to: &SimDisk) -> Result<(Kv, Table), BackupError> {
        let members = BackupMembers {
            source: Some(self.id),
            members: initial_members(1),
            peer_scheme: "http",
            client_scheme: "http",
        };
        let mut bytes = Vec::new();
        let mut receive = |piece: &[u8], _| {
            bytes.extend_from_slice(piece);
            true
        };
        stream_backup(
            self.view.as_ref().map_err(Clone::clone)?,
            &members,
            &mut receive,
            &mut |_| true,
        )?;
        let file = SimDisk::new("backup", DiskCosts::FREE).create("file")?;
        file.write_at(0, &bytes)?;
        restore_file(&*file, to)
    }
}

impl Mirrored {
    fn check(&self, world: &World, out: &mut Findings) -> Result<(), String> {
        let state = world.ledger.model.at(self.index).ok_or("is uncommitted")?;
        let accounts = self.metadata.accounts().map_err(|error| format!("is invalid: {error}"))?;
        let users = accounts.users.into_iter().map(|(name, _, it)| (name, BTreeSet::from_iter(it)));
        let grant = |Permission { kind, key, range_end }| ((key, range_end), kind);
        let roles = accounts
            .roles
            .into_iter()
            .map(|(name, it)| (name, it.into_iter().map(grant).collect()));
        let leases: BTreeMap<_, _> = state.leases.iter().map(|(id, it)| (*id, it.ttl_s)).collect();
        let found = (
            self.revision.0,
            self.metadata.leases(),
            self.metadata.auth_status().ok(),
            &users.collect(),
            &roles.collect(),
        );
        let expected = (
            state.revision,
            &leases,
            Some(state.accounts.status()),
            &state.accounts.users,
            &state.accounts.roles,
        );
        match out.counts.add_if(Counter::MetadataMirrored, found == expected) {
            true => Ok(()),
            false => Err(format!("arrives {}", contents::contrast(&found, &expected))),
        }
    }
}
