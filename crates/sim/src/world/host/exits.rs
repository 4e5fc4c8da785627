//! Reacts to a server that exits or fails to start, as a supervisor or an operator would. A check
//! decides whether the exit was justified.

use std::{fmt::Display, time::Duration};

use kvraft_base::{Damage, MemberId};
use kvraft_kv::Unsupported;
use kvraft_replica::{Fatal, ReplicaError};
use kvraft_store::{OpenError, TableError};

use super::server::Lifecycle;
use crate::{
    plan::Build,
    types::Counter,
    world::{Purpose, RESTART_MIN, Stage, World, actors::Signal, observers::Notice},
};

/// A removed server is not restarted once it has been started this many times.
const REMOVED_START_COUNT_MAX: u64 = 3;

/// The documented number of damaged tables after which the operator must replace a disk.
pub(crate) const SET_ASIDE_COUNT_MAX: usize = 16;

impl World {
    pub(in crate::world) fn on_fatal(&mut self, id: MemberId, fatal: &Fatal) {
        self.publish(&Notice::Exiting(id, fatal));
        match fatal {
            Fatal::Unsupported(unsupported) => self.on_unsupported(id, *unsupported),
            Fatal::TableDiscarded => {
                self.kill(id);
                self.restart_after(RESTART_MIN, id);
            }
            Fatal::Removed { .. } => self.on_removed(id),
            Fatal::DiskReplaced { .. } | Fatal::DiskOlder { .. } => {
                if self.servers[&id].lifecycle == Lifecycle::DataLost {
                    self.counts.add(Counter::ReplacedDiskDetected, 1);
                    self.discard(id, Lifecycle::Destroyed);
                } else {
                    self.lose_volume(id);
                }
            }
            Fatal::Damage(Damage::Lost { .. })
            | Fatal::Table(TableError::Damage(Damage::Lost { .. }))
                if self.servers[&id].is_damaged =>
            {
                self.counts.add(Counter::ExitOnDamage, 1);
                self.kill(id);
                self.restart_after(RESTART_MIN, id);
            }
            _ => self.stop_on_failure(id, fatal),
        }
    }

    pub(in crate::world) fn on_start_failed(
        &mut self,
        id: MemberId,
        cost: Duration,
        error: &ReplicaError,
    ) {
        let server = &self.servers[&id];
        if server.disk.has_lost_power() {
            // Power was lost during recovery, so try again.
            self.counts.add(Counter::CrashInRecovery, 1);
            self.end_process(id, true, "Crash");
            return self.restart_after(cost + RESTART_MIN, id);
        }
        self.publish(&Notice::StartFailed(id, error));
        let has_lost_end = matches!(
            error,
            ReplicaError::Store(OpenError::HardStateLost { .. } | OpenError::LogLost { .. })
        );
        if server.lifecycle == Lifecycle::DataLost {
            self.counts.add(Counter::LostJournalDetected, u64::from(has_lost_end));
            self.server(id).lifecycle = Lifecycle::Destroyed;
        } else if has_lost_end {
            // The operator puts the intact file back meanwhile.
            self.counts.add(Counter::TruncatedJournalRefused, 1);
            self.restart_later(id);
        } else if let ReplicaError::Unsupported(unsupported) = error {
            self.on_unsupported(id, *unsupported);
        } else if let ReplicaError::Store(OpenError::NoSpaceToRebuild { .. }) = error {
            // The operator follows the advice.
            self.enlarge_disk(id);
            self.stop_on_failure(id, error);
        } else if error.to_string().contains("replace this disk")
            && server.set_aside_count() >= SET_ASIDE_COUNT_MAX
        {
            self.lose_volume(id);
        } else if server.disk.has_failed() {
            self.stop_on_failure(id, error);
        } else {
            // A misdirected read has temporarily hidden damage from recovery. The next recovery
            // must detect it.
            self.counts.add(Counter::ExitOnDamage, 1);
            self.restart_after(RESTART_MIN, id);
        }
    }

    /// Gives up a server that cannot use its data any more.
    fn lose_volume(&mut self, id: MemberId) {
        self.destroy(id);
        self.signal(Signal::VolumeLost(id));
    }

    /// Handles a process that exited after a disk failure. Unsynced data may now be lost, because
    /// the page cache is undefined after a failed sync.
    fn stop_on_failure(&mut self, id: MemberId, cause: &dyn Display) {
        self.trace_server(id, "stop", id.0, || format!("disk failure: {cause}"));
        self.counts.add(Counter::DiskFailures, 1);
        self.counts
            .add(Counter::ReadFailures, u64::from(self.servers[&id].disk.take_read_failure()));
        let loses_power = self.prng(Purpose::Exit(id)).chance(1, 2);
        self.end_process(id, loses_power, "DiskFailed");
        self.restart_later(id);
    }

    /// Restarts a server that reports an unsupported cluster version with the new build.
    fn on_unsupported(&mut self, id: MemberId, unsupported: Unsupported) {
        self.counts.add(Counter::BuildsRefused, 1);
        self.trace_server(id, "refuse", id.0, || unsupported.to_string());
        self.kill(id);
        self.server(id).build = Build::New;
        self.restart_later(id);
    }

    /// Handles a server that exits because it was removed. A supervisor may restart it a few times.
    fn on_removed(&mut self, id: MemberId) {
        self.counts.add(Counter::RemovedStopped, 1);
        let may_restart = self.servers[&id].incarnation < REMOVED_START_COUNT_MAX;
        if !may_restart || self.stage > Stage::Faults || !self.prng(Purpose::Exit(id)).chance(1, 3)
        {
            return self.discard(id, Lifecycle::Retired);
        }
        self.kill(id);
        self.restart_later(id);
    }
}
