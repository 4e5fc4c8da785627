//! Checks that a server exits, or fails to start, only for a reason that still exists.

use kvraft_base::{Damage, MemberId};
use kvraft_replica::{Fatal, ReplicaError};
use kvraft_store::{OpenError, TableError};

use super::exemptions;
use crate::{
    types::Check,
    world::{Findings, Lifecycle, Notice, Observer, Server, World, is_newest_segment_unreadable},
};

pub(super) struct Exits;

impl Observer for Exits {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Exiting(id, fatal) => check_exit(world, id, fatal, out),
            Notice::StartFailed(id, error) => check_start(world, id, error, out),
            Notice::PairsUnreadable(id, damage)
                if !exemptions::exempt_if_unreadable(&world.servers[&id], out) =>
            {
                let detail = format!("server {id} cannot read the pairs of a response: {damage}");
                out.fail(Check::Recovery, detail);
            }
            _ => {}
        }
    }
}

/// Whether an injected fault has failed a disk operation. A disk that the server has filled with
/// its own data is no excuse.
fn has_injected_failure(world: &World, server: &Server, out: &mut Findings) -> bool {
    let is_injected = server.has_failure_armed || server.is_filled || server.is_damaged;
    let is_excused = is_injected || world.conditions().capacity_bytes.is_none();
    out.counts.add_if(exemptions::FAILED_DISK, server.disk.has_failed() && is_excused)
}

fn check_exit(world: &World, id: MemberId, fatal: &Fatal, out: &mut Findings) {
    let server = &world.servers[&id];
    let is_justified = match fatal {
        // `VersionSupport` checks this.
        Fatal::Unsupported(_) => true,
        // `Discards` checks this.
        Fatal::TableDiscarded => true,
        Fatal::Removed { index } => {
            let (_, members) = world.ledger.committed_members();
            if members.contains(id) || members.id_max() < id {
                let detail =
                    format!("server {id} wrongly exited as removed at {index}; members: {members}");
                out.fail(Check::RemovedNeverLeads, detail);
            }
            true
        }
        // A peer that has no record of the lost disk may still have received its last
        // acknowledgement, and then reports the empty disk as an older copy.
        Fatal::DiskReplaced { .. } | Fatal::DiskOlder { .. }
            if server.lifecycle == Lifecycle::DataLost =>
        {
            true
        }
        // An initial member that never had a log entry has arrived too late.
        Fatal::DiskReplaced { .. } => {
            let is_late = world.config.auto_rejoin && world.may_wait_for_others(id);
            out.counts.add_if(exemptions::STRANDED_FOUNDER, is_late)
        }
        Fatal::Damage(Damage::Lost { .. })
        | Fatal::Table(TableError::Damage(Damage::Lost { .. }))
            if server.is_damaged =>
        {
            out.counts.add(exemptions::DAMAGED_DISK, 1);
            true
        }
        Fatal::Journal(_) | Fatal::Table(_) | Fatal::Import(_) | Fatal::Damage(Damage::Disk(_)) => {
            has_injected_failure(world, server, out)
        }
        _ => false,
    };
    if !is_justified {
        out.fail(Check::Recovery, format!("server {id} exited with a fatal error: {fatal}"));
    }
}

fn check_start(world: &World, id: MemberId, error: &ReplicaError, out: &mut Findings) {
    let server = &world.servers[&id];
    let has_lost_data = server.lifecycle == Lifecycle::DataLost;
    let is_justified = match error {
        _ if has_injected_failure(world, server, out) => true,
        ReplicaError::Store(OpenError::HardStateLost { .. }) => {
            has_lost_data
                || out
                    .counts
                    .add_if(exemptions::DAMAGED_DISK, is_newest_segment_unreadable(&server.disk))
        }
        ReplicaError::Unsupported(_) => !has_lost_data,
        ReplicaError::Store(OpenError::Damaged { .. }) if server.is_damaged && !has_lost_data => {
            out.counts.add(exemptions::DAMAGED_DISK, 1);
            true
        }
        _ => false,
    };
    if !is_justified {
        out.fail(Check::Recovery, format!("server {id} cannot start: {error}"));
    }
}
