//! The outages, and the members that their clients use.

use self::{
    Fault::{FullDisk, HangingDisk, Kill, Partition},
    Outage::{
        BadMember, FrozenLeader, FullRestart, HangingEndpoint, LostQuorum, PartitionedEndpoint,
        RollingRestart, VanishedLeader,
    },
    Role::{Follower, Leader},
};

pub(crate) const OUTAGES: [Outage; 16] = [
    BadMember(Kill, Leader),
    BadMember(Kill, Follower),
    BadMember(Partition, Leader),
    BadMember(Partition, Follower),
    BadMember(FullDisk, Leader),
    BadMember(FullDisk, Follower),
    BadMember(HangingDisk, Leader),
    BadMember(HangingDisk, Follower),
    FrozenLeader,
    VanishedLeader,
    PartitionedEndpoint(Leader),
    PartitionedEndpoint(Follower),
    HangingEndpoint(Follower),
    LostQuorum,
    FullRestart,
    RollingRestart,
];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Outage {
    /// One member has a fault that is never repaired. The [criteria](super::criteria) apply.
    BadMember(Fault, Role),
    FrozenLeader,
    /// The leader can reach neither its peers nor its clients.
    VanishedLeader,
    /// The clients' only endpoint cannot reach its peers.
    PartitionedEndpoint(Role),
    /// The disk of the clients' only endpoint hangs.
    HangingEndpoint(Role),
    /// The leader and one follower are killed.
    LostQuorum,
    FullRestart,
    RollingRestart,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Kill,
    Partition,
    FullDisk,
    HangingDisk,
}

/// A member's role before the outage.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    Leader,
    Follower,
}

/// The members' indexes, by their role before the outage.
#[derive(Clone, Copy)]
pub(super) struct Roles {
    pub(super) leader: usize,
    pub(super) followers: [usize; 2],
}

impl Fault {
    fn label(self, role: Role) -> String {
        let role = format!("{role:?}").to_lowercase();
        match self {
            Kill => format!("killed {role}"),
            Partition => format!("partitioned {role}"),
            FullDisk => format!("{role}'s disk full"),
            HangingDisk => format!("{role}'s disk hangs"),
        }
    }
}

impl Outage {
    pub(crate) fn label(self) -> String {
        match self {
            BadMember(fault, role) => fault.label(role),
            FrozenLeader => "frozen leader".to_owned(),
            VanishedLeader => "vanished leader".to_owned(),
            PartitionedEndpoint(role) => format!("{}, one endpoint", Partition.label(role)),
            HangingEndpoint(role) => format!("{}, one endpoint", HangingDisk.label(role)),
            LostQuorum => "lost quorum".to_owned(),
            FullRestart => "full restart".to_owned(),
            RollingRestart => "rolling restart".to_owned(),
        }
    }

    pub(crate) fn name(self) -> String {
        let words = self.label().replace("'s", "").replace(',', "");
        format!("outage-{}", words.replace(' ', "-"))
    }

    /// The endpoint on which the connected client's watches and keep-alives begin. Otherwise its
    /// load balancer would decide by chance whether the outage affects them.
    pub(super) fn target(self, roles: Roles) -> usize {
        let role = match self {
            BadMember(_, role) | PartitionedEndpoint(role) | HangingEndpoint(role) => role,
            VanishedLeader | FullRestart | RollingRestart => Leader,
            FrozenLeader | LostQuorum => Follower,
        };
        match role {
            Leader => roles.leader,
            Follower => roles.followers[0],
        }
    }

    /// The members that the clients use.
    pub(super) fn endpoints(self, roles: Roles) -> Vec<usize> {
        match self {
            BadMember(..) | VanishedLeader | FullRestart | RollingRestart => vec![0, 1, 2],
            FrozenLeader => roles.followers.to_vec(),
            PartitionedEndpoint(_) | HangingEndpoint(_) | LostQuorum => vec![self.target(roles)],
        }
    }
}
