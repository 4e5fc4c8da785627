//! Runs a coordinator alongside a group under random faults. Its reports are lost or delayed, it is
//! partitioned, it restarts without state, and it sometimes sends false hints. Raft's invariants
//! are checked at every step, and a healed group must make progress.

use kvraft_base::{MemberId, Prng};
use kvraft_coord::{
    Coordinator, Hello, Input as CoordInput, LinkId, LogEnd, Output as CoordOutput, Report,
    Settings, ToCoordinator, ToServer,
};
use kvraft_raft::{Input, RoleName};
use proptest::prelude::*;
use std::time::Duration;

use crate::{
    random::{RunConfig, heal, step},
    world::World,
};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Loss, delay, partitions, restarts and false hints of the coordinator never violate Raft's
    /// invariants, with or without read leases.
    #[test]
    fn coordinator_faults_violate_no_invariant(
        servers in 1u64..=5,
        seed in any::<u64>(),
        steps in 100u64..1500,
        lease in any::<bool>(),
        lies in any::<bool>(),
    ) {
        let params = RunConfig::with_many_faults(servers, seed, steps, lease);
        let mut harness = Harness::new(servers, seed);
        let mut world = params.play_with(|world, prng| {
            step(world, &params, prng);
            harness.advance(world, lies);
        });
        heal(&mut world);
    }
}

/// The coordinator, and the messages between it and the servers.
struct Harness {
    coordinator: Coordinator,
    servers: u64,
    prng: Prng,
    is_cut_off: bool,
    /// Hints in flight to servers.
    hints: Vec<(MemberId, Input)>,
    /// Reports in flight to the coordinator.
    reports: Vec<(LinkId, Report)>,
}

impl Harness {
    fn new(servers: u64, seed: u64) -> Self {
        let coordinator = Self::fresh(servers);
        let prng = Prng::new(seed).fork("coordinator");
        let hints = Vec::new();
        let reports = Vec::new();
        Self { coordinator, servers, prng, is_cut_off: false, hints, reports }
    }

    fn fresh(servers: u64) -> Coordinator {
        Coordinator::new(Settings {
            num_servers: usize::try_from(servers).unwrap(),
            lost_msgs_thresh: 3,
            report_interval: Duration::from_millis(100),
            token: "t".into(),
        })
    }

    /// Runs one step of the coordinator. If `lies` is set, random servers also receive false hints
    /// that the leader has failed.
    fn advance(&mut self, world: &mut World, lies: bool) {
        match self.prng.below(100) {
            0 => self.is_cut_off = true,
            1..5 => self.is_cut_off = false,
            5 => self.coordinator = Self::fresh(self.servers),
            6..10 => {
                let id = *self.prng.pick(&world.ids()).unwrap();
                self.step_coordinator(world, CoordInput::Closed(LinkId(id.0)));
            }
            _ => {}
        }
        for id in world.ids() {
            self.report(world, id);
        }
        while let Some((link, report)) = self.reports.pop() {
            if !self.prng.chance(1, 10) {
                self.step_coordinator(
                    world,
                    CoordInput::Message(link, ToCoordinator::Report(report)),
                );
            }
            if self.prng.chance(1, 3) {
                break;
            }
        }
        self.step_coordinator(world, CoordInput::Tick);
        if lies && self.prng.chance(1, 2) {
            self.hints.push((*self.prng.pick(&world.ids()).unwrap(), Input::LeaderSuspected));
        }
        if self.prng.chance(2, 3) {
            for (id, hint) in std::mem::take(&mut self.hints) {
                world.turn(id, vec![hint]);
            }
        }
    }

    /// Queues a server's status report, unless it is down or the coordinator is partitioned.
    fn report(&mut self, world: &mut World, id: MemberId) {
        if self.is_cut_off {
            return;
        }
        let Some(status) = world.node(id).status() else { return };
        let link = LinkId(id.0);
        if self.prng.chance(1, 10) {
            let member = Some(id.0);
            let cluster = Some(1);
            let hello = Hello { member, cluster, ..Hello::default() };
            self.step_coordinator(world, CoordInput::Message(link, ToCoordinator::Join(hello)));
        }
        let last = LogEnd { term: status.last.term.0, index: status.last.index.0 };
        let leads = status.role == RoleName::Leader;
        let leader = status.leader.map(|leader| leader.0);
        let voters = status.membership.members.voters().iter().map(|id| id.0).collect();
        let report = Report { term: status.term.0, leads, leader, last, voters, identity: None };
        self.reports.push((link, report));
    }

    fn step_coordinator(&mut self, world: &World, input: CoordInput) {
        let mut out = Vec::new();
        self.coordinator.step(world.now, input, &mut out);
        for output in out {
            let (link, hint) = match output {
                CoordOutput::Server(link, ToServer::GetLogState {}) => {
                    (link, Input::CoordinatorLostLeader)
                }
                CoordOutput::Server(link, ToServer::LeaderLost { .. }) => {
                    (link, Input::LeaderSuspected)
                }
                _ => continue,
            };
            if !self.is_cut_off {
                self.hints.push((MemberId(link.0), hint));
            }
        }
    }
}
