//! Checks that a coordinator's hint, which may be false, never deposes a healthy leader. A server
//! with a live leader must ignore it, and no server may go further than a pre-vote.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Term};
use kvraft_raft::{Body, RoleName};
use kvraft_replica::{Frame, LaneId};

use crate::{
    checks::exemptions,
    types::Check,
    wording::plain,
    world::{Findings, MEASUREMENT_LIFETIME, Notice, Observer, World},
};

/// The number of heartbeats that a leader may miss before it is suspected.
const HEARTBEATS_MISSED_MAX: u32 = 3;

/// The time within which Raft learns of a new or lost connection.
const LINK_NOTICED_MAX: Duration = Duration::from_millis(1);

/// The part of a server's state that a hint must not change while its leader is alive.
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
    /// The state of the server at which a hint arrives, and whether it has a live leader.
    before: Option<(LeaderView, bool)>,
}

impl Observer for Hints {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match (notice, notice.report()) {
            (Notice::FrameRead { to, bytes, .. }, _) => self.on_frame(world, *to, bytes, out),
            (_, Some(&Hint::Arriving(id))) => {
                self.before = leader_view(world, id).zip(Some(self.has_live_leader(world, id)))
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
        let (Some((before, has_leader)), Some(after)) =
            (self.before.take(), leader_view(world, id))
        else {
            return;
        };
        if world.ledger.committed_members().1.voters().len() == 1 {
            return;
        }
        out.sometimes.hints_ignored += u64::from(has_leader);
        out.sometimes.hints_followed += u64::from(before != after);
        let is_elected = matches!(after.role, RoleName::Candidate | RoleName::Leader);
        let has_campaigned = after.term != before.term || (is_elected && after.role != before.role);
        if has_campaigned || (has_leader && before != after) {
            let detail = format!(
                "a coordinator hint changed server {id} from {} to {}",
                plain(&before),
                plain(&after)
            );
            out.fail(Check::HintDeposesNobody, detail);
        }
    }

    /// Whether a server is the leader, or recently received a frame from its leader over an
    /// established connection.
    fn has_live_leader(&self, world: &World, id: MemberId) -> bool {
        let Some(lanes) = world.servers.lanes(id) else { return false };
        let status = lanes.node.raft().own_status();
        let timeout = world.config.heartbeat_interval * HEARTBEATS_MISSED_MAX;
        let is_heard = |leader| {
            self.last_frames.get(&id).is_some_and(|(from, term, at)| {
                (*from, *term) == (leader, status.term) && world.local_time(id).since(*at) < timeout
            })
        };
        match (status.role, status.leader) {
            (RoleName::Leader, _) => true,
            (RoleName::Follower, Some(leader)) => {
                is_heard(leader) && world.is_settled_link(id, leader, LINK_NOTICED_MAX)
            }
            _ => false,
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
