//! Protects nearly full disks, and enforces the table's quota.
//!
//! A disk is *low* when its [`SpaceBudget`] allows no put, unless the table's file has enough free
//! pages.
//!
//! - If the quorum does not need the member, only that member is affected. It gives up leadership,
//!   and later drops Appends that write values until there is space again. A leader without space
//!   for such commands delays them, and counts as needed after [`SUCCESSOR_TIMEOUT`].
//! - If the quorum needs the member, it asks all members to reject commands that write values, and
//!   uses its reserve for deletions, compactions and membership changes.
//! - A voter over its quota also asks all members to reject such commands. It must keep
//!   replicating, or it would never receive the deletions that free its space.
//! - If other files have taken the space that was set aside, [deletions](super::deletions) are
//!   limited.
//! - A follower that has lost its table saves space for the snapshot, unless the quorum needs that
//!   follower.
//! - A follower accepts no more entries than its disk can hold, including the unsynced ones.
//! - A leader delays commands while `unsynced > max(reserve / 8, a follower's backlog)`, so that
//!   its reserve file covers the unsynced entries.
//! - With almost no space left, a follower drops all entries, since a leader that runs an older
//!   build does not stop writes.
//!
//! Invariants:
//! - a command that writes values is rejected before it is proposed, never when it is applied;
//! - a member renews its request to reject writes only after it has measured its disk, and the
//!   request expires after [`REPORT_TIME_TO_LIVE`], so neither a dead member nor a hung disk blocks
//!   writes.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use kvraft_base::{Entry, EntryKind, Index, Instant, MemberId, Position};
use kvraft_kv::{DiskDemand, Footprint};
use kvraft_raft::{Body, Message};
use kvraft_store::RetentionBounds;
use serde::{Deserialize, Serialize};

use super::{
    checkpoints::Checkpoints, context::Context, greetings::Greetings, health::ClusterHealth,
};
use crate::{
    budget::{Purpose, SpaceBudget},
    lanes::transient::{TransientState, TransientStates},
    messages::{Frame, JournalIn, LaneOutput, MachineIn, RepairIn, TableIn},
};

/// The interval at which free space is sampled when idle.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The least time after which a sample renews a report to the peers.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a peer's report of low disk space stays valid. It tolerates three lost reports.
pub(super) const REPORT_TIME_TO_LIVE: Duration = Duration::from_secs(4);

/// How long a leader with a low disk may take to transfer its leadership. With the default
/// timeouts, it covers a second attempt and is shorter than the request timeout.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(4);

/// With this much space for puts, all proposals in flight fit, so they need not be decoded.
const PROPOSALS_BYTES_MAX: u64 = 4 << 30;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Mode {
    #[default]
    Normal,
    /// The disk is nearly full, but the server still replicates.
    Scarce,
    /// The quorum does not need this follower, so it drops entries that write values.
    Paused,
    /// This follower has dropped entries because even its journal has no space.
    Exhausted,
}

/// A leader's wait for another voter to take over, which begins when it leads with a low disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum SuccessorWait {
    #[default]
    Inactive,
    Until(Instant),
    Overdue,
}

/// An entry that did not fit. The leader resends it, so [`Mode::Exhausted`] lasts until it fits.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct DroppedEntry {
    /// The end of the log at that time. Once the log changes, the entry is no longer the next one.
    log_end: Position,
    size_bytes: u64,
}

/// The disk space status of this server and its peers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct DiskSpace {
    /// The latest reports of the other lanes. The free space excludes the pending bytes that were
    /// written since the last sample.
    measured: SpaceBudget,
    is_over_quota: bool,
    /// The index of each unapplied proposal of this leader, and the demand that it will add.
    proposals: VecDeque<(Index, u64)>,
    proposals_bytes: u64,
    dropped_entry: Option<DroppedEntry>,
    mode: Mode,
    successor_wait: SuccessorWait,
    /// Whether the mode returns to [`Mode::Normal`] only with [`SpaceBudget::has_headroom`], to
    /// avoid flapping.
    needs_headroom: bool,
    /// The value of `is_falling_behind` last sent to the table lane.
    was_falling_behind: bool,
    sample_at: Instant,
    /// When to renew this server's request to reject writes, or `None` if it has made none.
    renew_at: Option<Instant>,
    /// Peers whose disk is nearly full, with the expiry time of their notification.
    peers: BTreeMap<MemberId, Instant>,
    /// The retention bounds last sent to the journal.
    needs: RetentionBounds,
    /// The demand last sent to the journal and the table.
    sent_demand: DiskDemand,
}

impl DiskSpace {
    pub(super) fn new(reserve: u64) -> Self {
        Self { measured: SpaceBudget::new(reserve), ..Self::default() }
    }

    pub(super) fn on_measured(&mut self, free_bytes: u64) {
        self.measured.free_bytes = free_bytes;
        self.update_scarcity();
    }

    pub(super) fn on_demand(&mut self, demand: DiskDemand) {
        let SpaceBudget { free_bytes, demand: before, .. } = self.measured;
        // The last sample may predate the write that has lowered the demand.
        let written_bytes = before.pending_bytes.saturating_sub(demand.pending_bytes);
        self.measured.demand = demand;
        self.measured.free_bytes = free_bytes.saturating_sub(written_bytes);
    }

    pub(super) fn set_over_quota(&mut self, is_over_quota: bool) {
        self.is_over_quota = is_over_quota;
    }

    pub(super) fn set_free_pages(&mut self, has_free_pages: bool) {
        self.measured.has_free_pages = has_free_pages;
    }

    fn budget(&self) -> SpaceBudget {
        let free_bytes = self.measured.free_bytes.saturating_sub(self.proposals_bytes);
        SpaceBudget { free_bytes, ..self.measured }
    }

    /// Sets aside the space for a command that is about to be proposed. Without this, concurrent
    /// puts would all be admitted to the same space.
    pub(super) fn on_propose(&mut self, cx: &Context, command: &bytes::Bytes) {
        if cx.is_leading() && !self.measured.fits(Purpose::Put, PROPOSALS_BYTES_MAX) {
            self.settle_proposals(cx);
            let size_bytes = DiskDemand::of_command(command);
            self.proposals.push_back((cx.raft.last().index.next(), size_bytes));
            self.proposals_bytes += size_bytes;
            self.update_scarcity();
        }
    }

    /// Forgets the proposals that were refused or discarded, or that the demand now includes.
    fn settle_proposals(&mut self, cx: &Context) {
        let is_applied =
            |it: &mut (Index, u64)| !cx.is_leading() || it.0 <= cx.raft.own_status().applied;
        let is_refused = |it: &mut (Index, u64)| it.0 > cx.raft.last().index;
        while let Some((_, size_bytes)) = self
            .proposals
            .pop_front_if(is_applied)
            .or_else(|| self.proposals.pop_back_if(is_refused))
        {
            self.proposals_bytes -= size_bytes;
        }
    }

    fn update_scarcity(&mut self) {
        let budget = self.budget();
        self.needs_headroom |= budget.has_headroom();
        if !budget.allows(Purpose::Put) || !self.has_room_for_next_entry() {
            self.mode = self.mode.max(Mode::Scarce);
        } else if budget.has_headroom() || !self.needs_headroom {
            self.mode = Mode::Normal;
        } else {
            // Replicate again, since the next entries may free space.
            self.mode = self.mode.min(Mode::Scarce);
        }
    }

    /// After a deletion or compaction, puts resume without headroom, because the user has no other
    /// way to free space.
    pub(super) fn on_committed(&mut self, entries: &[Entry]) {
        let is_waiting = self.needs_headroom && !self.budget().has_headroom();
        if is_waiting && has_footprint(entries, Footprint::Shrinks) {
            self.needs_headroom = false;
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.sample_at
    }

    /// Shortens an Append to the entries that fit; the leader resends the others. Returns `None` if
    /// the whole message must be treated as lost.
    pub(super) fn admit(
        &mut self,
        cx: &Context,
        health: &ClusterHealth,
        mut message: Message,
    ) -> Option<Message> {
        let Body::Append { entries, .. } = &mut message.body else { return Some(message) };
        // Raft rejects an Append of an earlier term, so its entries need no space, now or later.
        if message.term < cx.raft.hard_state().term {
            return Some(message);
        }
        // A resent entry takes no space, and the leader may need its acknowledgement.
        let known_count = entries.iter().take_while(|it| cx.raft.has_entry(it.position())).count();
        let count = known_count + self.count_admitted(cx, health, &entries[known_count..]);
        let is_lost = count == 0 && !entries.is_empty();
        entries.truncate(count);
        (!is_lost).then_some(message)
    }

    /// Decides how many of an Append's new entries this follower accepts.
    fn count_admitted(&mut self, cx: &Context, health: &ClusterHealth, entries: &[Entry]) -> usize {
        let Some(first) = entries.first() else { return 0 };
        let fitting = &entries[..count_fitting(entries, self.budget().append_bytes_max())];
        if fitting.is_empty() {
            let size_bytes = first.size_bytes() as u64;
            self.dropped_entry = Some(DroppedEntry { log_end: cx.raft.last(), size_bytes });
            self.mode = Mode::Exhausted;
            return 0;
        }
        let is_short = self.mode == Mode::Paused || self.saves_space_for_snapshot(cx, health);
        // Entries that write no values still pass, because they may be needed to free space.
        let is_dropped = self.exceeds_unsynced_limit(cx, fitting)
            || (is_short && has_footprint(fitting, Footprint::Grows));
        if is_dropped { 0 } else { fitting.len() }
    }

    fn has_room_for_next_entry(&self) -> bool {
        let size_bytes = self.dropped_entry.map_or(0, |entry| entry.size_bytes);
        self.allows(Purpose::Entry) && size_bytes <= self.budget().append_bytes_max()
    }

    /// Whether `entries` may not fit beside the unsynced ones, which no sample includes. It is
    /// false once all are synced, so this delays a quorum but never blocks it.
    fn exceeds_unsynced_limit(&self, cx: &Context, entries: &[Entry]) -> bool {
        let size_bytes = entries.iter().map(Entry::size_bytes).sum();
        let size_bytes_max =
            usize::try_from(self.budget().entries_bytes_max()).unwrap_or(usize::MAX);
        cx.raft.unsynced_exceeds(size_bytes_max.saturating_sub(size_bytes))
    }

    /// Whether this leader's unsynced entries might not fit if another program filled the disk now.
    pub(super) fn exceeds_reserve_file(&self, cx: &Context) -> bool {
        let covered_bytes =
            usize::try_from(self.measured.unsynced_bytes_max()).unwrap_or(usize::MAX);
        // A lower limit would only cost throughput, because a follower's disk would still overflow.
        let size_bytes_max = covered_bytes.max(cx.raft.backlog_bytes_max());
        cx.is_leading() && cx.raft.unsynced_exceeds(size_bytes_max)
    }

    /// Whether the log must stop growing until a snapshot arrives. A server without its state can
    /// release no entry, so it would never get the space back.
    fn saves_space_for_snapshot(&self, cx: &Context, health: &ClusterHealth) -> bool {
        cx.raft.is_state_missing()
            && !self.measured.allows_log_before_snapshot(cx.raft.window_size_bytes() as u64)
            && !health.is_needed_for_quorum(cx)
    }

    pub(super) fn is_paused(&self) -> bool {
        self.mode == Mode::Paused
    }

    pub(super) fn is_falling_behind(&self) -> bool {
        matches!(self.mode, Mode::Paused | Mode::Exhausted)
    }

    /// The space that one deletion may take, or `None` if there is space to delete all keys. It is
    /// half of what is available, because other programs may be filling the disk too.
    pub(super) fn deletion_bytes_max(&self) -> Option<u64> {
        let DiskDemand { deletion_bytes, unmeasured_bytes, .. } = self.measured.demand;
        let available = self.budget().available(Purpose::Deletion);
        let is_short = deletion_bytes.saturating_add(unmeasured_bytes)
            > available.max(self.measured.negligible_bytes());
        (self.is_low() && is_short).then_some(available / 2)
    }

    /// Whether space is too low to accept commands that write values. A nearly full disk is
    /// tolerated while the table has enough free pages, and the journal has space.
    pub(super) fn is_low(&self) -> bool {
        self.mode != Mode::Normal
            && (!self.measured.has_free_pages || !self.allows(Purpose::ReplicatedPut))
    }

    /// Whether the journal may grow for a lagging follower. Without a reserve, nothing would keep
    /// it from filling the disk.
    fn has_ample_room(&self) -> bool {
        self.measured.reserve_bytes > 0 && self.allows(Purpose::Optional)
    }

    fn allows(&self, purpose: Purpose) -> bool {
        self.budget().allows(purpose)
    }

    /// Asks the machine to measure the keys if their size could matter soon. That reads the whole
    /// index, which a server with ample space is spared.
    fn request_key_sizes(&self, out: &mut Vec<LaneOutput>) {
        // Reclaiming a key's space takes less than twice as much as deleting it.
        let size_bytes = self.measured.demand.unmeasured_bytes.saturating_mul(3);
        if size_bytes > 0 && !self.measured.fits(Purpose::Optional, size_bytes) {
            out.push(LaneOutput::Machine(MachineIn::MeasureKeys));
        }
    }

    /// Passes the demand to the journal and the table when it has changed noticeably.
    fn forward_demand(&mut self, out: &mut Vec<LaneOutput>) {
        let demand = self.measured.demand;
        let sent = self.sent_demand;
        let set_aside_bytes = SpaceBudget { demand: sent, ..self.measured }.set_aside_bytes();
        let change = (demand.pending_bytes.abs_diff(sent.pending_bytes))
            .max(set_aside_bytes.abs_diff(self.measured.set_aside_bytes()));
        let has_changed = change > self.measured.negligible_bytes()
            || demand.unmeasured_bytes != sent.unmeasured_bytes;
        if has_changed {
            self.request_key_sizes(out);
            self.sent_demand = demand;
            out.push(LaneOutput::Journal(JournalIn::Demand(demand)));
            out.push(LaneOutput::Table(TableIn::Demand(demand)));
        }
    }

    pub(super) fn is_scarce(&self) -> bool {
        self.mode != Mode::Normal
    }

    /// Whether the whole cluster must reject commands that write values, because this server is
    /// short of space.
    fn refuses_growth(&self, cx: &Context, health: &ClusterHealth) -> bool {
        // A leader cannot drop entries, so it counts as needed for the quorum if it has found no
        // successor in time.
        let is_needed = || {
            health.is_needed_for_quorum(cx)
                || (self.is_leader_without_room(cx)
                    && self.successor_wait == SuccessorWait::Overdue)
        };
        (self.is_over_quota && cx.raft.members().is_voter(cx.me)) || (self.is_low() && is_needed())
    }

    fn is_leader_without_room(&self, cx: &Context) -> bool {
        cx.is_leading() && self.is_low() && !self.allows(Purpose::ReplicatedPut)
    }

    /// Whether a command must wait for the next leader.
    pub(super) fn awaits_successor(
        &self,
        cx: &Context,
        health: &ClusterHealth,
        command: &bytes::Bytes,
    ) -> bool {
        self.is_leader_without_room(cx)
            && !self.lacks_room_for(cx, health, command)
            && Footprint::of(command) == Footprint::Grows
    }

    pub(super) fn members_refusing_growth(
        &self,
        cx: &Context,
        health: &ClusterHealth,
    ) -> Vec<MemberId> {
        let own = self.refuses_growth(cx, health).then_some(cx.me);
        own.into_iter().chain(self.peers.keys().copied()).collect()
    }

    /// Whether a command must be rejected because it writes values while a voter is over its quota,
    /// or while a member that the quorum needs is low on disk space.
    pub(super) fn lacks_room_for(
        &self,
        cx: &Context,
        health: &ClusterHealth,
        command: &bytes::Bytes,
    ) -> bool {
        let is_refused = self.refuses_growth(cx, health) || !self.peers.is_empty();
        is_refused && Footprint::of(command) == Footprint::Grows
    }

    /// Decides how to handle low disk space: either this server drops new entries and falls behind,
    /// or the whole cluster rejects commands that write values.
    pub(super) fn update_mode(
        &mut self,
        cx: &Context,
        health: &ClusterHealth,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        self.settle_proposals(cx);
        self.dropped_entry.take_if(|entry| entry.log_end != cx.raft.last());
        self.update_scarcity();
        // Falling behind keeps the cluster writable only if the others can commit without this
        // server.
        let may_pause = self.is_low() && !cx.is_leading() && !health.is_needed_for_quorum(cx);
        self.mode = match self.mode {
            Mode::Normal => Mode::Normal,
            Mode::Exhausted if !self.has_room_for_next_entry() => Mode::Exhausted,
            Mode::Paused | Mode::Exhausted if may_pause => Mode::Paused,
            Mode::Scarce if may_pause && !self.allows(Purpose::ReplicatedPut) => Mode::Paused,
            Mode::Scarce | Mode::Paused | Mode::Exhausted => Mode::Scarce,
        };
        if self.mode == Mode::Paused {
            assert!(!cx.is_leading(), "a leader never pauses replication");
            assert!(!health.is_needed_for_quorum(cx), "a member that the quorum needs replicates");
        }
        if self.was_falling_behind != self.is_falling_behind() {
            self.was_falling_behind = self.is_falling_behind();
            out.push(LaneOutput::Table(TableIn::Repair(RepairIn::DroppingEntries(
                self.was_falling_behind,
            ))));
        }
        self.update_successor_wait(cx, now);
        if self.refuses_growth(cx, health) != self.renew_at.is_some() {
            self.report(cx, health, now, out);
        }
    }

    fn update_successor_wait(&mut self, cx: &Context, now: Instant) {
        let needs_successor = cx.is_leading() && self.is_low();
        self.successor_wait = match self.successor_wait {
            _ if !needs_successor => SuccessorWait::Inactive,
            SuccessorWait::Inactive => SuccessorWait::Until(now + SUCCESSOR_TIMEOUT),
            SuccessorWait::Until(until) if now < until => SuccessorWait::Until(until),
            SuccessorWait::Until(_) | SuccessorWait::Overdue => SuccessorWait::Overdue,
        };
    }

    pub(super) fn on_peer_room(
        &mut self,
        cx: &Context,
        now: Instant,
        from: MemberId,
        refuses_growth: bool,
    ) {
        // Only voters may block writes. The check is needed because a learner that runs an older
        // build also sets `refuses_growth`.
        if refuses_growth && cx.raft.members().is_voter(from) {
            self.peers.insert(from, now + REPORT_TIME_TO_LIVE);
        } else {
            self.peers.remove(&from);
        }
    }

    fn report(
        &mut self,
        cx: &Context,
        health: &ClusterHealth,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        let refuses_growth = self.refuses_growth(cx, health);
        self.renew_at = refuses_growth.then_some(now + RENEWAL_INTERVAL);
        cx.broadcast(&Frame::Room { refuses_growth }, out);
    }

    /// Sends the retention bounds to the journal when they change or a free space sample is due.
    pub(super) fn tick(
        &mut self,
        cx: &Context,
        greetings: &Greetings,
        checkpoints: &Checkpoints,
        now: Instant,
        needs: Option<RetentionBounds>,
        out: &mut Vec<LaneOutput>,
    ) {
        let needs = needs.unwrap_or(self.needs);
        self.peers.retain(|_, until| now < *until);
        self.forward_demand(out);
        let is_due = self.sample_at <= now;
        if !is_due && self.needs == needs {
            return;
        }
        self.needs = needs;
        // Retaining entries for a lagging follower only avoids a snapshot, so it needs ample space.
        let lagging_match = if self.has_ample_room() {
            checkpoints.lagging_match_index(cx, greetings)
        } else {
            None
        };
        out.push(LaneOutput::Journal(JournalIn::Release {
            needs,
            lagging_match,
            checkpointed: checkpoints.newest(),
        }));
        if is_due {
            self.sample_at = now + SAMPLE_INTERVAL;
            self.request_key_sizes(out);
        }
    }

    /// Renews this server's report to its peers, since its disk is responding.
    pub(super) fn on_sampled(
        &mut self,
        cx: &Context,
        health: &ClusterHealth,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.renew_at.is_some_and(|at| at <= now) {
            self.report(cx, health, now, out);
        }
    }

    pub(super) fn add_transient_states(&self, states: &mut TransientStates) {
        states.insert_if(TransientState::OverQuota, self.is_over_quota);
        states.insert_if(TransientState::LimitingDeletions, self.deletion_bytes_max().is_some());
        match self.mode {
            Mode::Normal => {}
            Mode::Scarce => states.insert(TransientState::DiskScarce),
            Mode::Paused => states.insert(TransientState::ReplicationPaused),
            Mode::Exhausted => states.insert(TransientState::DiskExhausted),
        }
    }
}

/// The number of leading entries that together take at most `size_bytes_max`.
fn count_fitting(entries: &[Entry], size_bytes_max: u64) -> usize {
    let totals = entries.iter().scan(0, |total, entry| {
        *total += entry.size_bytes() as u64;
        Some(*total)
    });
    totals.take_while(|total| *total <= size_bytes_max).count()
}

fn has_footprint(entries: &[Entry], footprint: Footprint) -> bool {
    let mut commands = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
    commands.any(|entry| Footprint::of(&entry.payload) == footprint)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status does not flap when free space hovers around the threshold, and a deletion is
    /// enough to allow writes again.
    #[test]
    fn low_space_status_has_hysteresis() {
        let mut space = DiskSpace::new(100);
        let measure = |space: &mut DiskSpace, left| {
            space.on_measured(left);
            space.is_low()
        };
        let states = [150, 99, 100, 149, 150, 99].map(|left| measure(&mut space, left));
        assert_eq!(states, [false, true, true, true, false, true]);
        space.needs_headroom = false;
        let states = [99, 100, 99, 100].map(|left| measure(&mut space, left));
        assert_eq!(states, [true, false, true, false]);
    }

    #[test]
    fn ample_room_needs_a_reserve_and_twice_its_size() {
        let has_ample_room = |(reserve, free_bytes)| {
            let mut space = DiskSpace::new(reserve);
            space.on_measured(free_bytes);
            space.has_ample_room()
        };
        assert_eq!([(100, 200), (100, 199), (0, 300)].map(has_ample_room), [true, false, false]);
    }

    #[test]
    fn written_bytes_stay_subtracted_until_the_next_sample() {
        let mut space = DiskSpace::new(100);
        space.on_measured(1000);
        for demand in [(0, 700), (700, 0), (0, 0)] {
            space.on_demand(DiskDemand::new(demand.0, demand.1, 0));
            assert_eq!(space.budget().available(Purpose::Put), 200);
        }
        space.on_measured(450);
        assert_eq!(space.budget().available(Purpose::Put), 350);
    }
}
