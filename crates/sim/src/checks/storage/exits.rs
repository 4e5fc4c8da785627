//! Checks that a server exits, or fails to start, only for a cause.
//!
//! Invariants:
//! - a reported disk error is one that the disk has returned to this process;
//! - reported damage is in a part, journal or table, of which the disk has returned a damaged
//!   sector. A damaged record ends a process only for a rebuild, or if no other member exists;
//! - a full disk ends a process only if other files have left it less than its reserve file, and
//!   the failed write cannot wait.

use std::collections::BTreeSet;

use kvraft_base::{Damage, DiskError, DiskErrorKind, MemberId};
use kvraft_replica::{Fatal, ReplicaError};
use kvraft_store::{ImportError, OpenError, TableError, is_record_damage};

use crate::{
    checks::exemptions,
    types::Rule,
    world::{Findings, Lifecycle, Notice, Observer, Server, World, announces_rebuild},
};

#[derive(Debug, Default)]
pub(crate) struct Exits {
    /// The running servers that have marked their table to be rebuilt.
    rebuilding: BTreeSet<MemberId>,
}

impl Observer for Exits {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Wrote { id, outputs, .. } if announces_rebuild(outputs) => {
                _ = self.rebuilding.insert(id)
            }
            Notice::Ended(id) => _ = self.rebuilding.remove(&id),
            Notice::Exiting(
                id,
                Fatal::Damage(damage) | Fatal::Table(TableError::Damage(damage)),
            ) if is_record_damage(damage) && !self.rebuilding.contains(&id) => {
                out.fail(
                    Rule::Recovery,
                    format!("server {id} exited instead of repairing {damage}"),
                );
            }
            Notice::Exiting(id, fatal) => check_exit(world, id, fatal, out),
            Notice::StartFailed(id, error) => check_start(world, id, error, out),
            _ => {}
        }
    }
}

/// Whether the disk's own record confirms an error.
fn has_occurred(server: &Server, damage: &Damage) -> bool {
    match damage {
        Damage::Disk(error) => {
            server.disk.has_incident(|it| it.is_current && it.error.as_ref() == Some(error))
        }
        // A damaged row of the table may point to any record, and the reverse.
        Damage::Lost { what, .. } => {
            let is_journal = |path: &str| path.starts_with("journal");
            (server.is_damaged || server.has_flipped_records)
                && server
                    .disk
                    .has_incident(|it| it.is_bad_read() && is_journal(&it.path) == is_journal(what))
        }
    }
}

/// Whether a server can neither avoid nor survive a full disk at this write.
fn is_exhausted(world: &World, server: &Server, error: &DiskError) -> bool {
    let reserve_bytes = world.config.disk_reserve;
    let was_unprotected = |left_bytes| reserve_bytes == 0 || left_bytes < reserve_bytes / 4;
    // A rewrite or an incoming snapshot can be abandoned.
    let can_wait =
        |name: &&str| error.path.ends_with(name) && server.disk.peek_size(name).is_some();
    !(server.is_up() && ["table.new", "table.part"].iter().any(can_wait))
        && server.filled_to_bytes.is_some_and(was_unprotected)
        && server.disk.peek_size("reserve").unwrap_or(0) == 0
}

/// Whether a storage error justifies the end of a process.
fn is_fatal(world: &World, server: &Server, damage: &Damage, out: &mut Findings) -> bool {
    let (exemption, is_unavoidable) = match damage {
        Damage::Lost { .. } => (exemptions::DAMAGED_DISK, server.is_damaged),
        Damage::Disk(error) => (
            exemptions::FAILED_DISK,
            error.kind != DiskErrorKind::Full || is_exhausted(world, server, error),
        ),
    };
    out.counts.add_if(exemption, is_unavoidable && has_occurred(server, damage))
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
                out.fail(Rule::RemovedNeverLeads, detail);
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
        Fatal::RecordLost(damage) => {
            let is_sole = world.ledger.committed_members().1.ids().into_iter().eq([id]);
            is_sole && is_fatal(world, server, damage, out)
        }
        Fatal::Journal(error) => is_fatal(world, server, &error.clone().into(), out),
        Fatal::Damage(damage)
        | Fatal::Table(TableError::Damage(damage))
        | Fatal::Import(ImportError::Table(TableError::Damage(damage))) => {
            is_fatal(world, server, damage, out)
        }
        Fatal::Table(_)
        | Fatal::Import(_)
        | Fatal::Superseded { .. }
        | Fatal::FounderRemoved { .. }
        | Fatal::SecondCluster { .. }
        | Fatal::DiskOlder { .. }
        | Fatal::OthersOlder { .. }
        | Fatal::DirectoryLost(_) => false,
    };
    if !is_justified {
        out.fail(Rule::Recovery, format!("server {id} exited with a fatal error: {fatal}"));
    }
}

fn check_start(world: &World, id: MemberId, error: &ReplicaError, out: &mut Findings) {
    let server = &world.servers[&id];
    let has_lost_data = server.lifecycle == Lifecycle::DataLost;
    let is_justified = match error {
        ReplicaError::Store(OpenError::Disk(error)) | ReplicaError::Unreadable { error, .. } => {
            is_fatal(world, server, &error.clone().into(), out)
        }
        ReplicaError::Damage(damage @ Damage::Disk(_))
        | ReplicaError::Store(OpenError::Table(TableError::Damage(damage @ Damage::Disk(_)))) => {
            is_fatal(world, server, damage, out)
        }
        ReplicaError::Store(OpenError::HardStateLost { .. } | OpenError::LogLost { .. }) => {
            has_lost_data || server.has_truncated_journal
        }
        ReplicaError::Store(OpenError::NoSpaceToRebuild { error, .. }) => {
            let has_cause = server.lacks_data() || server.has_flipped_records;
            let is_full = has_occurred(server, &Damage::Disk(*error.clone()));
            out.counts.add_if(exemptions::ENLARGED_DISK, has_cause && is_full)
        }
        ReplicaError::Unsupported(_) => !has_lost_data,
        ReplicaError::Store(OpenError::Damaged { path, detail }) if !has_lost_data => is_fatal(
            world,
            server,
            &Damage::Lost { what: path.clone(), detail: detail.clone() },
            out,
        ),
        _ => false,
    };
    if !is_justified {
        out.fail(Rule::Recovery, format!("server {id} cannot start: {error}"));
    }
}
