//! Connects repair and hash comparison, which run on other lanes, to the peers and the log.

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_kv::{Alarm, AlarmKind, Command, Origin, Request, Requester};

use super::{context::Context, ticket::Proposer};
use crate::{
    integrity::Message,
    messages::{ComparisonIn, LaneOutput, MachineIn, Now, RepairIn, TableIn},
};

/// Passes the configuration, the leader and this server's role to the other lanes.
pub(super) fn announce_cluster(cx: &Context, out: &mut Vec<LaneOutput>) {
    let members = cx.raft.members().clone();
    let is_leader = cx.is_leading();
    out.push(LaneOutput::Table(TableIn::Repair(RepairIn::Leader(cx.raft.leader()))));
    out.push(LaneOutput::Table(TableIn::Repair(RepairIn::Members(members.clone()))));
    let cluster = ComparisonIn::Cluster { members, is_leader };
    out.push(LaneOutput::Machine(MachineIn::Comparison(cluster)));
}

/// Passes a message to its lane. Only members, and a leader that is removing itself, may read
/// records or report hashes.
pub(super) fn on_message(cx: &Context, from: MemberId, bytes: Bytes, out: &mut Vec<LaneOutput>) {
    if !cx.raft.knows(from) {
        return;
    }
    out.push(if Message::is_comparison(&bytes) {
        LaneOutput::Machine(MachineIn::Comparison(ComparisonIn::Message { from, bytes }))
    } else {
        LaneOutput::Table(TableIn::Repair(RepairIn::Message { from, bytes }))
    });
}

/// Proposes the `CORRUPT` alarm. If the proposal is lost, the next comparison repeats it.
pub(super) fn on_diverged(cx: &mut Context, now: Now, member: MemberId) {
    let alarm = Alarm { member, kind: AlarmKind::Corrupt };
    let request = Request::SetAlarm { alarm, is_raised: true };
    let command = Command::new(Origin::default(), now.wall_ms, request).by(Requester::server());
    cx.propose(now.instant, Proposer::Alarm.ticket(), command.encode());
}
