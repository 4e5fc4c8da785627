//! Operator mistakes: a server that lost its disk, or a file on it, is restarted under its old id.
//!
//! It has lost its votes and acknowledged entries, so it must not participate in Raft. It detects
//! the loss itself or learns of it from its peers, and exits. The operator then replaces it
//! correctly.
//!
//! Invariant: this is done only to a server that the others can permanently do without, and only
//! when every other voter has a log, because a majority of empty disks would bootstrap a new
//! cluster. A sole initial member is such a majority, so it never gets an empty disk.

use kvraft_base::{Disk, MemberId, Prng};
use kvraft_replica::ReplicaError;
use kvraft_store::{Identity, OpenError};

use crate::{
    types::violation::Check,
    world::{
        CLUSTER, World,
        server::{Found, Lifecycle, members},
    },
};

/// The defect of the disk on which a server is restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    /// The disk was replaced with an empty one.
    EmptyDisk,
    /// The newest journal file is truncated.
    CutJournal,
    /// The newest journal file is missing.
    MissingJournal,
    /// The newest journal file contains only zeroes.
    BlankJournal,
}

const MISTAKES: [Mistake; 4] =
    [Mistake::EmptyDisk, Mistake::CutJournal, Mistake::MissingJournal, Mistake::BlankJournal];

impl World {
    /// Loses a disk entirely or damages it beyond repair. The server is often restarted on it
    /// anyway.
    pub(crate) fn lose_disk(&mut self, id: MemberId, prng: &mut Prng) {
        let mistake = prng.one_of(&MISTAKES);
        let draw = prng.next_u64();
        let is_made = prng.chance(1, 2) && self.may_restart_on_lost_disk(id);
        self.destroy(id);
        if !is_made {
            return;
        }
        let is_ready = match mistake {
            Mistake::EmptyDisk => self.empty_disk(id),
            _ => self.truncate_journal(id, mistake, draw),
        };
        if is_ready {
            self.sometimes.mistakes += 1;
            self.server(id).lifecycle = Lifecycle::DataLost;
            self.start(id);
        }
    }

    /// Whether this server may be restarted under its old id after losing its data. It must be an
    /// initial member, because a server that was added later would not format an empty disk as a
    /// member of the initial cluster. The server and all voters must also have a log.
    fn may_restart_on_lost_disk(&self, id: MemberId) -> bool {
        let (_, agreed) = self.checks.committed_members();
        let has_log = |id: &MemberId| self.checks.has_log(*id);
        id.0 <= self.config.servers && has_log(&id) && agreed.voters().iter().all(has_log)
    }

    pub(crate) fn empty_disk(&mut self, id: MemberId) -> bool {
        if self.config.servers == 1 {
            return false;
        }
        let disk = self.disks.make(id, &self.config);
        let members = members(self.config.servers);
        let directory = self.directory(id);
        let identity = Identity { cluster: CLUSTER, member: id, members, directory };
        let server = self.server(id);
        server.disk = disk;
        server.format(&identity).is_ok()
    }

    fn truncate_journal(&mut self, id: MemberId, mistake: Mistake, draw: u64) -> bool {
        // Reboot the disk first. A pending failure or power loss would mask the error expected from
        // the next process, and an earlier failed sync must not be attributed to that process.
        self.servers[&id].disk.sever();
        let disk = self.servers[&id].disk.reboot();
        let Some(newest) = crate::faults::rot::segments(&disk).pop() else { return false };
        let spoil = || {
            if mistake == Mistake::MissingJournal {
                disk.remove(&newest)?;
                return disk.sync_dir("journal");
            }
            let file = disk.open(&newest)?;
            let size = file.size()?;
            file.set_len(match mistake {
                Mistake::CutJournal => draw % size.min(CUT_SIZE_MAX),
                _ => 0,
            })?;
            if mistake == Mistake::BlankJournal {
                file.set_len(size)?;
            }
            file.sync()
        };
        // Removing the newest segment leaves no journal at all if it was the only segment.
        let is_spoiled = spoil().is_ok();
        self.server(id).disk = disk.reboot();
        is_spoiled
    }

    /// Checks a server that started although its disk lost acknowledged state. With an empty disk,
    /// it must wait for admission by its peers. With a damaged journal, it may start only if the
    /// missing part held no entries.
    pub(crate) fn on_start_without_data(&mut self, id: MemberId, found: &Found) {
        let status = self.servers[&id].lanes.as_ref().map(|lanes| lanes.node.raft());
        if status.is_some_and(|raft| raft.awaits_admission()) {
            return;
        }
        if found.last < self.checks.durable(id).last() {
            let detail =
                format!("server {id} started with a truncated log that ends at {}", found.last);
            self.checks.fail(Check::LostDiskIsSilent, detail);
        }
        self.kill(id);
        self.server(id).lifecycle = Lifecycle::Destroyed;
    }

    /// Handles the expected startup failure of a server that lost acknowledged state.
    pub(crate) fn on_data_loss_refused(&mut self, id: MemberId, error: &ReplicaError) {
        if matches!(error, ReplicaError::Store(OpenError::HardStateLost { .. })) {
            self.sometimes.mistakes_found += 1;
        } else if !self.servers[&id].disk.has_failed() {
            let detail = format!(
                "server {id} has a truncated journal, but failed with a different error: {error}"
            );
            self.checks.fail(Check::Recovery, detail);
        }
        self.server(id).lifecycle = Lifecycle::Destroyed;
    }

    /// Handles a server with an empty disk that exits because a peer knows it with a different
    /// disk.
    pub(crate) fn on_disk_replaced(&mut self, id: MemberId) {
        self.sometimes.mistakes_told += 1;
        self.kill(id);
        self.server(id).lifecycle = Lifecycle::Destroyed;
    }
}

/// A journal file is truncated to less than this size. Every file is created at least this large,
/// so the truncation is detectable.
const CUT_SIZE_MAX: u64 = 4096;
