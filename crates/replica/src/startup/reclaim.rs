//! Decides when a server deletes the data of the member that it has replaced.
//!
//! Invariants:
//! - that data is deleted only after a peer has proven that it belongs to this cluster, and while
//!   the cluster's leader has the applied state. Knowing a leader is not enough, because a voter
//!   that has lost its table can lead;
//! - the data of the last replaced member is deleted only while the disk is nearly full.
//!
//! Limitation: if a record is damaged on all other members, this may have been its last intact
//! copy.

use std::time::Duration;

use kvraft_base::{ClusterId, Instant};

use super::{DeleteProof, PeerReport, Provenance};

/// Old data is deleted this far above the disk reserve, so that an incoming snapshot does not run
/// out of space between two measurements.
const MARGIN_BYTES: u64 = 256 << 20;

/// The minimum time between two attempts, each of which reads the old data and queries all peers.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(10);

/// The current state of a server that keeps old data.
#[derive(Clone, Copy, Debug)]
pub struct ReclaimConditions {
    /// Whether the server knows a leader, or has not started yet and so must ask its peers.
    pub may_have_leader: bool,
    /// See [`Node::is_current_leader`](crate::Node::is_current_leader).
    pub is_current_leader: bool,
    /// Whether the data of a later member has been set aside too.
    pub is_superseded: bool,
    /// The free disk space, or `None` if it cannot be measured.
    pub free_bytes: Option<u64>,
    /// The setting `disk-reserve`.
    pub reserve_bytes: u64,
}

/// The result of an attempt to delete the old data.
#[derive(Debug, PartialEq, Eq)]
pub enum ReclaimStep {
    /// Delete the data.
    Delete(DeleteProof),
    /// Keep the data: its space is no longer needed, or no leader has the applied state.
    Keep,
    /// Keep the data although its space is needed, because no peer proves its origin.
    Unproven,
}

/// Schedules the attempts to delete old data.
#[derive(Debug, Default)]
pub struct Reclaimer {
    attempted_at: Option<Instant>,
}

impl Reclaimer {
    /// Begins an attempt if one is due. The caller then reads the old data's ids, queries its
    /// peers, and calls [`ReclaimConditions::decide`].
    pub fn begin_attempt(&mut self, now: Instant, conditions: ReclaimConditions) -> bool {
        let is_due = conditions.allow_deletion()
            && self.attempted_at.is_none_or(|at| now >= at + ATTEMPT_INTERVAL);
        if is_due {
            self.attempted_at = Some(now);
        }
        is_due
    }
}

impl ReclaimConditions {
    /// Ends an attempt by a member of `cluster`. The conditions must be newer than `reports`, since
    /// querying the peers takes time.
    #[must_use]
    pub fn decide(
        self,
        old_data: &Provenance,
        cluster: ClusterId,
        reports: &[PeerReport],
    ) -> ReclaimStep {
        if !self.allow_deletion() {
            return ReclaimStep::Keep;
        }
        if !old_data.belongs_to(cluster, reports) {
            return ReclaimStep::Unproven;
        }
        let has_state = |peer: &PeerReport| {
            peer.is_current_leader
                && peer.cluster == cluster
                && old_data.check(peer, reports).is_ok()
        };
        // A current leader has every committed entry, so the old data is not the last copy of any.
        if self.is_current_leader || reports.iter().any(has_state) {
            ReclaimStep::Delete(DeleteProof(()))
        } else {
            ReclaimStep::Keep
        }
    }

    /// Whether the data is to be deleted if the peers supply the proof.
    #[must_use]
    pub fn allow_deletion(self) -> bool {
        let needed_bytes = self.reserve_bytes.saturating_add(MARGIN_BYTES);
        let is_nearly_full = self.free_bytes.is_some_and(|free| free < needed_bytes);
        self.may_have_leader && (is_nearly_full || self.is_superseded)
    }
}
