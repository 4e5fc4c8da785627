//! Checks that a server redirects its clients once it has waited for a leader for longer than an
//! election takes, and no sooner.
//!
//! The exact bounds start when the server loses its leader. A server that wrongly keeps its leader
//! would never start them, so a wider bound starts at the last frames that the world has delivered.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Members};
use kvraft_replica::Unavailability;

use crate::world::World;

/// A server's state after a turn.
#[derive(Debug)]
pub(super) struct TurnEnd<'a> {
    id: MemberId,
    /// The server's local time.
    now: Instant,
    election_timeout: Duration,
    members: &'a Members,
    leader: Option<MemberId>,
    unreachable: &'a BTreeSet<MemberId>,
    unavailability: Option<Unavailability>,
}

impl<'a> TurnEnd<'a> {
    pub(super) fn of(world: &'a World, id: MemberId) -> Option<Self> {
        let node = &world.servers.lanes(id)?.node;
        Some(Self {
            id,
            now: world.local_time(id),
            election_timeout: world.config.election_timeout,
            members: node.raft().members(),
            leader: node.raft().leader(),
            unreachable: node.unreachable(),
            unavailability: node.unavailability(),
        })
    }

    fn reaches(&self, leader: Option<MemberId>) -> bool {
        leader.is_some_and(|leader| !self.unreachable.contains(&leader))
    }
}

/// The history of one process, in its local time.
#[derive(Debug, Default)]
pub(super) struct CutOffCheck {
    /// The time since which no turn has ended with a connection to a leader.
    unconnected_since: Option<Instant>,
    /// The leader at the end of the last turn.
    leader: Option<MemberId>,
    /// The last turn that ended with a connection to the leader with which it began.
    connected_at: Instant,
    last_turn_at: Option<Instant>,
    /// The time for which the process has run, without most of its pauses.
    run_time: Duration,
    /// The `run_time` at which each peer's last frame was read, or else at which it became a voter.
    last_frame_at: BTreeMap<MemberId, Duration>,
}

impl CutOffCheck {
    pub(super) fn on_frame(&mut self, from: MemberId) {
        self.last_frame_at.insert(from, self.run_time);
    }

    pub(super) fn check(&mut self, end: &TurnEnd<'_>) -> Option<&'static str> {
        let now = end.now;
        // One turn can regain the connection and then time out, which restarts the wait.
        if end.reaches(std::mem::replace(&mut self.leader, end.leader)) {
            self.connected_at = now;
        }
        let since = self.unconnected_since.unwrap_or(now);
        self.unconnected_since = (!end.reaches(end.leader)).then_some(since);
        let waited = self.unconnected_since.map_or(Duration::ZERO, |since| now.since(since));

        // A pause counts for little, because the server starts its timers only afterwards.
        let gap = now.since(self.last_turn_at.replace(now).unwrap_or(now));
        self.run_time += gap.min(end.election_timeout / 2);
        for voter in end.members.voters() {
            self.last_frame_at.entry(*voter).or_insert(self.run_time);
        }

        let timeout = end.election_timeout.max(Duration::from_secs(1));
        match end.unavailability {
            Some(Unavailability::CutOff) if waited < timeout => {
                Some("reports too early that it is cut off")
            }
            None if waited.min(now.since(self.connected_at)) > timeout * 2 => {
                Some("is cut off, but keeps its clients")
            }
            None if self.keeps_silent_leader(end, end.election_timeout * 4 + timeout * 2) => {
                Some("keeps its leader and its clients, although it receives nothing")
            }
            _ => None,
        }
    }

    /// Whether a follower has no frame from its leader, or a leader from a quorum, within `limit`.
    fn keeps_silent_leader(&self, end: &TurnEnd<'_>, limit: Duration) -> bool {
        let is_silent =
            |peer| self.last_frame_at.get(&peer).is_some_and(|at| *at + limit < self.run_time);
        match end.leader {
            Some(leader) if leader == end.id => {
                !end.members.is_quorum(|voter| voter == end.id || !is_silent(voter))
            }
            Some(leader) => is_silent(leader),
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    const ME: MemberId = MemberId(1);
    const PEER: MemberId = MemberId(2);

    static MEMBERS: LazyLock<Members> =
        LazyLock::new(|| Members::new((1..=5).map(MemberId)).unwrap());
    static NO_PEERS: BTreeSet<MemberId> = BTreeSet::new();

    fn turn(millis: u64, leader: Option<MemberId>) -> TurnEnd<'static> {
        TurnEnd {
            id: ME,
            now: Instant::ZERO + Duration::from_millis(millis),
            election_timeout: Duration::from_secs(1),
            members: &MEMBERS,
            leader,
            unreachable: &NO_PEERS,
            unavailability: None,
        }
    }

    #[test]
    fn server_without_a_leader_reports_between_one_and_two_timeouts() {
        let check = |millis, unavailability| {
            let mut cut_off = CutOffCheck::default();
            assert_eq!(cut_off.check(&turn(0, None)), None);
            cut_off.check(&TurnEnd { unavailability, ..turn(millis, None) })
        };
        assert!(check(999, Some(Unavailability::CutOff)).unwrap().contains("too early"));
        assert_eq!(check(1_000, Some(Unavailability::CutOff)), None);
        assert_eq!(check(2_000, None), None);
        assert!(check(2_001, None).unwrap().contains("is cut off"));
    }

    #[test]
    fn turn_that_regains_and_loses_the_leader_restarts_the_wait_once() {
        let mut cut_off = CutOffCheck::default();
        let unreachable = &[PEER].into();
        assert_eq!(cut_off.check(&TurnEnd { unreachable, ..turn(0, Some(PEER)) }), None);
        assert_eq!(cut_off.check(&turn(5_000, None)), None);
        assert_eq!(cut_off.check(&turn(7_000, None)), None);
        assert!(cut_off.check(&turn(7_001, None)).is_some());
    }

    /// The time of the first failure of a server that keeps `leader`, and receives only from `senders`.
    fn first_failure(leader: MemberId, senders: &[u64]) -> Option<u64> {
        let mut cut_off = CutOffCheck::default();
        (0..20_000).step_by(100).find(|millis| {
            for peer in senders {
                cut_off.on_frame(MemberId(*peer));
            }
            cut_off.check(&turn(*millis, Some(leader))).is_some()
        })
    }

    #[test]
    fn follower_that_keeps_a_silent_leader_fails() {
        assert_eq!(first_failure(PEER, &[2]), None);
        assert_eq!(first_failure(PEER, &[3, 4, 5]), Some(6_100));
    }

    #[test]
    fn leader_without_frames_from_a_quorum_fails() {
        assert_eq!(first_failure(ME, &[2, 3]), None);
        assert_eq!(first_failure(ME, &[2]), Some(6_100));
    }
}
