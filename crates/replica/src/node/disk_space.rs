//! Protects nearly full disks, and enforces the table's quota.
//!
//! A disk is low when less than the reserve is free, unless the table's file has enough free pages.
//!
//! - If the quorum does not need the member, only that member is affected. It gives up leadership,
//!   and once less than half of the reserve is free it drops Appends that write values until there
//!   is space again.
//! - If the quorum needs the member, it asks all members to reject commands that write values, and
//!   uses its reserve for deletions, compactions and membership changes.
//! - A voter over its quota also asks all members to reject such commands. It must keep
//!   replicating, or it would never receive the deletions that free its space.
//! - With almost no space left, a follower drops all entries, since a leader that runs an older
//!   build does not stop writes.
//!
//! Invariants:
//! - a command is rejected before it is proposed, never when it is applied;
//! - a member renews its request to reject writes only after it has measured its disk, and the
//!   request expires after [`REPORT_TIME_TO_LIVE`], so neither a dead member nor a hung disk blocks
//!   writes.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Entry, EntryKind, Instant, MemberId};
use kvraft_kv::Footprint;
use kvraft_raft::{Body, Message};
use kvraft_store::RetentionBounds;
use serde::{Deserialize, Serialize};

use super::Node;
use crate::{
    frame::Frame,
    lane_output::{ConnectionKind, JournalIn, LaneOutput},
    outgoing::send,
};

/// The interval at which free space is sampled when idle, and at which peers are notified.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a peer's report of low disk space stays valid. It tolerates three lost reports.
const REPORT_TIME_TO_LIVE: Duration = Duration::from_secs(4);

/// With less than `reserve / SPENT_PART` bytes free, a follower accepts no more entries.
const SPENT_PART: u64 = 16;

/// The disk space status of this server and its peers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct DiskSpace {
    /// The free space, in bytes, below which the disk is nearly full. 0 disables the check.
    reserve: u64,
    /// The free space at the last sample.
    left: u64,
    is_scarce: bool,
    /// The table's rows exceed the quota.
    pub(super) is_over_quota: bool,
    /// The free pages in the table's file add up to at least the reserve.
    pub(super) has_table_room: bool,
    /// Whether a deletion or compaction was committed since the disk became nearly full.
    is_relieved: bool,
    /// The disk is low and the quorum does not need this follower, so it drops entries that write
    /// values.
    is_paused: bool,
    /// Whether this follower has dropped entries for lack of space, and still lacks space.
    has_dropped_entries: bool,
    /// The value of `refuses_growth` in the last [`Frame::Room`] that this server sent.
    reported_refusal: bool,
    sample_at: Instant,
    /// Whether to report a lack of space to the peers after the next sample of the free space.
    is_report_due: bool,
    /// Peers whose disk is nearly full, with the expiry time of their notification.
    peers: BTreeMap<MemberId, Instant>,
    /// The retention bounds last sent to the journal.
    needs: RetentionBounds,
}

impl DiskSpace {
    pub(super) fn new(reserve: u64) -> Self {
        Self { reserve, left: u64::MAX, ..Self::default() }
    }

    /// Records a sample of the free space. To avoid flapping, a disk counts as nearly full until
    /// 1.5 times the reserve is free. After a deletion or compaction it recovers once the reserve
    /// itself is free, because the user has no other way to free space.
    pub(super) fn on_measured(&mut self, left: u64) {
        self.left = left;
        let extra = if self.is_scarce && !self.is_relieved { self.reserve / 2 } else { 0 };
        self.is_scarce = left < self.reserve.saturating_add(extra);
        self.is_relieved &= self.is_scarce;
    }

    pub(super) fn on_committed(&mut self, entries: &[Entry]) {
        if self.is_scarce && !self.is_relieved && has_footprint(entries, Footprint::Shrinks) {
            self.is_relieved = true;
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.sample_at
    }

    /// Whether to treat a message as lost, because there is no space for its entries.
    pub(super) fn drops(&mut self, message: &Message) -> bool {
        let Body::Append { entries, .. } = &message.body else { return false };
        let drops = (self.is_spent() && !entries.is_empty())
            || (self.is_paused && has_footprint(entries, Footprint::Grows));
        self.has_dropped_entries |= drops;
        drops
    }

    pub(super) fn is_falling_behind(&self) -> bool {
        self.is_paused || self.has_dropped_entries
    }

    /// Whether space is too low to accept commands that write values. A nearly full disk is
    /// tolerated while the table has enough free pages and half of the reserve is left for the
    /// journal.
    fn is_low(&self) -> bool {
        self.is_scarce && (!self.has_table_room || self.is_half_spent())
    }

    fn is_half_spent(&self) -> bool {
        self.left < self.reserve / 2
    }

    fn is_spent(&self) -> bool {
        self.left < self.reserve / SPENT_PART
    }
}

fn has_footprint(entries: &[Entry], footprint: Footprint) -> bool {
    let mut commands = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
    commands.any(|entry| Footprint::of(&entry.payload) == footprint)
}

impl Node {
    /// Whether this server's disk is nearly full.
    #[must_use]
    pub fn is_disk_scarce(&self) -> bool {
        self.disk_space.is_scarce
    }

    /// Whether this server has too little space to accept commands that write values.
    #[must_use]
    pub fn is_disk_low(&self) -> bool {
        self.disk_space.is_low()
    }

    /// Whether the whole cluster must reject commands that write values, because this server is
    /// short of space.
    fn refuses_growth(&self) -> bool {
        let disk = &self.disk_space;
        // A leader cannot drop entries, so it counts as needed for the quorum until it has
        // transferred leadership.
        let is_needed =
            || self.is_needed_for_quorum() || (self.is_leading() && disk.is_half_spent());
        (disk.is_over_quota && self.raft.members().is_voter(self.me))
            || (disk.is_low() && is_needed())
    }

    /// The members, including this server, whose lack of space currently causes writes to be
    /// rejected.
    #[must_use]
    pub fn members_refusing_growth(&self) -> Vec<MemberId> {
        let own = self.refuses_growth().then_some(self.me);
        own.into_iter().chain(self.disk_space.peers.keys().copied()).collect()
    }

    /// Sets the free space before the first call of `step`.
    pub(crate) fn init_free_space(&mut self, left: u64) {
        self.disk_space.on_measured(left);
    }

    /// Whether a command must be rejected because it writes values while a voter is over its quota,
    /// or while a member that the quorum needs is low on disk space.
    pub(super) fn lacks_room_for(&self, command: &bytes::Bytes) -> bool {
        let is_refused = self.refuses_growth() || !self.disk_space.peers.is_empty();
        is_refused && Footprint::of(command) == Footprint::Grows
    }

    /// Decides how to handle low disk space: either this server drops new entries and falls behind,
    /// or the whole cluster rejects commands that write values.
    pub(super) fn update_disk_policy(&mut self, out: &mut Vec<LaneOutput>) {
        let may_pause = self.is_disk_low() && !self.is_leading() && !self.is_needed_for_quorum();
        let disk = &mut self.disk_space;
        disk.is_paused = may_pause && (disk.is_paused || disk.is_half_spent());
        disk.has_dropped_entries &= disk.is_paused || disk.is_spent();
        if self.refuses_growth() != self.disk_space.reported_refusal {
            self.report_disk_space(out);
        }
    }

    /// Sets the table's status before the first call of `step`.
    pub(crate) fn init_table_status(&mut self, is_over_quota: bool, has_room: bool) {
        (self.disk_space.is_over_quota, self.disk_space.has_table_room) = (is_over_quota, has_room);
    }

    pub(super) fn on_peer_room(&mut self, now: Instant, from: MemberId, refuses_growth: bool) {
        // Only voters may block writes. The check is needed because a learner that runs an older
        // build also sets `refuses_growth`.
        if refuses_growth && self.raft.members().is_voter(from) {
            self.disk_space.peers.insert(from, now + REPORT_TIME_TO_LIVE);
        } else {
            self.disk_space.peers.remove(&from);
        }
    }

    fn report_disk_space(&mut self, out: &mut Vec<LaneOutput>) {
        let refuses_growth = self.refuses_growth();
        self.disk_space.reported_refusal = refuses_growth;
        for to in self.raft.members().ids().into_iter().filter(|id| *id != self.me) {
            send(to, ConnectionKind::Control, &Frame::Room { refuses_growth }, out);
        }
    }

    /// Sends the retention bounds to the journal when they change or a free space sample is due.
    pub(super) fn tick_disk_space(
        &mut self,
        now: Instant,
        needs: Option<RetentionBounds>,
        out: &mut Vec<LaneOutput>,
    ) {
        let it = &mut self.disk_space;
        let needs = needs.unwrap_or(it.needs);
        it.peers.retain(|_, until| now < *until);
        let is_due = it.sample_at <= now;
        if !is_due && it.needs == needs {
            return;
        }
        it.needs = needs;
        out.push(LaneOutput::Journal(JournalIn::Release {
            needs,
            checkpointed: self.checkpoint.index,
        }));
        if is_due {
            self.disk_space.sample_at = now + SAMPLE_INTERVAL;
            self.disk_space.is_report_due = true;
        }
    }

    /// Notifies the peers after a periodic sample if this server is short of space.
    pub(super) fn on_disk_space_sampled(&mut self, out: &mut Vec<LaneOutput>) {
        if std::mem::take(&mut self.disk_space.is_report_due) && self.refuses_growth() {
            self.report_disk_space(out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status does not flap when free space hovers around the threshold, and a deletion is
    /// enough to allow writes again.
    #[test]
    fn low_space_status_has_hysteresis() {
        let mut room = DiskSpace::new(100);
        let mut measure = |left| {
            room.on_measured(left);
            room.is_scarce
        };
        assert_eq!([100, 99, 100, 149, 150].map(&mut measure), [false, true, true, true, false]);
        assert!(measure(99));
        room.is_relieved = true;
        let mut measure = |left| {
            room.on_measured(left);
            room.is_scarce
        };
        assert_eq!([99, 100, 99, 100].map(&mut measure), [true, false, true, true]);
    }
}
