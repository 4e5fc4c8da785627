//! Connects repair and hash comparison, which run on other lanes, to the peers and the log.

use bytes::Bytes;
use kvraft_base::{EntryKind, MemberId};
use kvraft_kv::{Alarm, AlarmKind, Command, Origin, Request, Requester};
use kvraft_raft::Input;

use super::Node;
use crate::{
    integrity::Message,
    lanes::node::ticket::Proposer,
    messages::{ComparisonIn, LaneOutput, MachineIn, Now, RepairIn, TableIn},
};

impl Node {
    /// Passes the configuration and this server's role to the other lanes.
    pub(super) fn announce_cluster(&self, out: &mut Vec<LaneOutput>) {
        let (members, is_leader) = (self.raft.members().clone(), self.is_leading());
        out.push(LaneOutput::Table(TableIn::Repair(RepairIn::Members(members.clone()))));
        let cluster = ComparisonIn::Cluster { members, is_leader };
        out.push(LaneOutput::Machine(MachineIn::Comparison(cluster)));
    }

    /// Passes a message to its lane. Only members may read records or report hashes.
    pub(super) fn on_integrity(&self, from: MemberId, bytes: Bytes, out: &mut Vec<LaneOutput>) {
        if !self.raft.members().contains(from) {
            return;
        }
        out.push(if Message::is_comparison(&bytes) {
            LaneOutput::Machine(MachineIn::Comparison(ComparisonIn::Message { from, bytes }))
        } else {
            LaneOutput::Table(TableIn::Repair(RepairIn::Message { from, bytes }))
        });
    }

    /// Proposes the `CORRUPT` alarm. If the proposal is lost, the next comparison repeats it.
    pub(super) fn on_diverged(&mut self, now: Now, member: MemberId) {
        let alarm = Alarm { member, kind: AlarmKind::Corrupt };
        let request = Request::SetAlarm { alarm, is_raised: true };
        let command = Command::new(Origin::default(), now.wall_ms, request).by(Requester::server());
        let (ticket, kind) = (Proposer::Alarm.ticket(), EntryKind::Command);
        self.raft.step(now.instant, Input::Propose { ticket, kind, payload: command.encode() });
    }
}
