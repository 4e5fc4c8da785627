//! The node's state in a flight recording.

use kvraft_kv::Redaction;
use kvraft_raft::Output;

use super::Node;

impl Node {
    /// Returns a copy that behaves identically, with opaque payloads zeroed. Returns `None` between
    /// the table's replacement and the machine's reload, while the new state is in transit.
    pub(crate) fn image(&mut self) -> Option<Self> {
        if self.installed.is_some() {
            return None;
        }
        Some(Self {
            options: self.options,
            me: self.me,
            incarnation: self.incarnation,
            raft: self.raft.with_blank_payloads(),
            bootstrap: self.bootstrap.clone(),
            output: Output::default(),
            pending: self.pending.clone(),
            forwards: self.forwards.clone(),
            attempt_count: self.attempt_count,
            led_by: self.led_by,
            unreachable: self.unreachable.clone(),
            parked_retry_at: self.parked_retry_at,
            membership_state: self.membership_state.clone(),
            version_rounds: self.version_rounds.clone(),
            limit_reports: self.limit_reports.clone(),
            lease_timers: self.lease_timers.clone(),
            greetings: self.greetings.clone(),
            outgoing_snapshots: self.outgoing_snapshots.clone(),
            pace: self.pace.with_blank_payloads(),
            importing: self.importing,
            installing: self.installing,
            installed: None,
            checkpoint: self.checkpoint,
            checkpoint_previous: self.checkpoint_previous,
            disk_space: self.disk_space.clone(),
            deletion_limits: self.deletion_limits.clone(),
            stalls: self.stalls.clone(),
            health: self.health.clone(),
            placement: self.placement.clone(),
            frames_refused: self.frames_refused,
        })
    }

    /// Recomputes entry checksums before a decoded image is replayed.
    pub(crate) fn recompute_checksums(&mut self) {
        self.raft.recompute_checksums();
    }

    /// Removes client data from an image. All fields are listed so that a new one cannot be
    /// overlooked.
    pub(crate) fn redact(&mut self, redaction: Redaction) {
        let Self {
            options: _,
            me: _,
            incarnation: _,
            raft,
            bootstrap: _,
            output: _,
            pending,
            forwards: _,
            attempt_count: _,
            led_by: _,
            unreachable: _,
            parked_retry_at: _,
            membership_state: _,
            version_rounds: _,
            limit_reports: _,
            lease_timers: _,
            greetings: _,
            outgoing_snapshots: _,
            // Snapshot chunks are already zeroed in an image.
            pace: _,
            importing: _,
            installing: _,
            installed: _,
            checkpoint: _,
            checkpoint_previous: _,
            disk_space: _,
            deletion_limits: _,
            stalls: _,
            health: _,
            placement: _,
            frames_refused: _,
        } = self;
        raft.replace_commands(&mut |payload| redaction.command(payload));
        pending.redact(redaction);
    }
}
