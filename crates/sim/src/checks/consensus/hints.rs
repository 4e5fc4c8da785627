//! Checks that a coordinator's hint, which may be false, never deposes a healthy leader. A server
//! may schedule a campaign only for the time at which its leader no longer counts as live, and no
//! server may go further than a pre-vote.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Term};
use kvraft_raft::{Body, RoleName};
use kvraft_replica::{Frame, LaneId};

use crate::{
    checks::exemptions,
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, MEASUREMENT_LIFETIME, Notice, Observer, World},
};

/// The number of heartbeats that a leader may miss before it is suspected.
const HEARTBEATS_MISSED_MAX: u32 = 3;

/// The time within which Raft learns of a new or lost connection.
const LINK_NOTICED_MAX: Duration = Duration::from_millis(1);

/// The part of a server's state that a hint can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeaderView {
    role: RoleName,
    term: Term,
    deadline: Instant,
}

/// Reports the delivery of a hint that the leader is dead.
#[derive(Debug)]
pub(crate) enum Hint {
    Arriving(MemberId),
    Handled(MemberId),
}

#[derive(Debug, Default)]
pub(crate) struct Hints {
    /// For each server, the sender, term and local arrival time of the last frame from a leader,
    /// regardless of how the server handled it.
    last_frames: BTreeMap<MemberId, (MemberId, Term, Instant)>,
    /// The state of the server at which a hint arrives.
    before: Option<LeaderView>,
    /// The local time until which that server's leader counts as live, if it has such a leader.
    live_until: Option<Instant>,
}

impl Observer for Hints {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match (notice, notice.report()) {
            (Notice::FrameRead { to, bytes, .. }, _) => self.on_frame(world, *to, bytes, out),
            (_, Some(&Hint::Arriving(id))) => {
                self.before = leader_view(world, id);
                self.live_until = self.leader_live_until(world, id);
            }
            (_, Some(&Hint::Handled(id))) => self.check(world, id, out),
            _ => {}
        }
    }
}

impl Hints {
    fn on_frame(&mut self, world: &World, to: MemberId, frame: &Bytes, out: &mut Findings) {
        let Ok(Frame::Raft(messages)) = Frame::decode(frame.clone()) else { return };
        // A server whose disk is nearly full may drop entries before Raft sees their message.
        let may_drop = world.servers.lanes(to).is_some_and(|lanes| lanes.node.is_disk_scarce());
        let mut is_of_leader = |body: &Body| match body {
            Body::Append { entries, .. } => {
                entries.is_empty() || !out.counts.add_if(exemptions::LOW_DISK, may_drop)
            }
            _ => matches!(body, Body::Heartbeat { .. }),
        };
        if let Some(message) = messages.iter().rfind(|message| is_of_leader(&message.body)) {
            self.last_frames.insert(to, (message.from, message.term, world.local_time(to)));
        }
    }

    fn check(&mut self, world: &World, id: MemberId, out: &mut Findings) {
        let (Some(before), Some(after)) = (self.before.take(), leader_view(world, id)) else {
            return;
        };
        if world.ledger.committed_members().1.voters().len() == 1 {
            return;
        }
        out.counts.add(Counter::HintsIgnored, u64::from(self.live_until.is_some()));
        out.counts
            .add(Counter::HintsFollowed, u64::from(self.live_until.is_none() && before != after));
        let is_elected = matches!(after.role, RoleName::Candidate | RoleName::Leader);
        let has_campaigned = after.term != before.term || (is_elected && after.role != before.role);
        let is_early = self.live_until.is_some_and(|until| {
            after.role != before.role || after.deadline < before.deadline.min(until)
        });
        if has_campaigned || is_early {
            let detail = format!(
                "a coordinator hint changed server {id} from {} to {}",
                plain(&before),
                plain(&after)
            );
            out.fail(Rule::HintDeposesNobody, detail);
        }
    }

    /// The local time until which a server's leader counts as live: the server is the leader, or
    /// recently received a frame from it over an established connection.
    fn leader_live_until(&self, world: &World, id: MemberId) -> Option<Instant> {
        let status = world.servers.lanes(id)?.node.raft().own_status();
        match (status.role, status.leader) {
            (RoleName::Leader, _) => Some(Instant(u64::MAX)),
            (RoleName::Follower, Some(leader)) => {
                let (from, term, at) = *self.last_frames.get(&id)?;
                let until = at + world.config.heartbeat_interval * HEARTBEATS_MISSED_MAX;
                let is_heard =
                    (from, term) == (leader, status.term) && world.local_time(id) < until;
                (is_heard && world.is_settled_link(id, leader, LINK_NOTICED_MAX)).then_some(until)
            }
            _ => None,
        }
    }
}

/// The server's state for comparison before and after a hint. Returns `None` if `Node` might handle
/// other work together with the hint, because a change could then have another cause.
fn leader_view(world: &World, id: MemberId) -> Option<LeaderView> {
    let lanes = world.servers.lanes(id)?;
    let is_stalled =
        lanes.node.raft().disk_hangs() && world.is_disrupted(id, world.ago(MEASUREMENT_LIFETIME));
    let is_free = !world.servers[&id].paused
        && !lanes.busy[LaneId::Node as usize]
        && !is_stalled
        && !lanes.inboxes.has_input(LaneId::Node)
        && world.local_time(id) < lanes.node.deadline();
    let status = lanes.node.raft().own_status();
    let deadline = lanes.node.raft().deadline();
    is_free.then_some(LeaderView { role: status.role, term: status.term, deadline })
}
