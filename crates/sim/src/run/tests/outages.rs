//! Bounds the time that a cluster needs to come back from each outage of the benchmark against
//! etcd. The bounds are below etcd's, which waits for an election timeout or a part of one.

use std::time::Duration;

use kvraft_base::{Instant, MemberId, Term};

use crate::{
    run::simulation::Simulation,
    world::{Cause, World},
};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The bound for a recovery that waits for no timer: less than one heartbeat interval.
const PROMPT: Duration = Duration::from_millis(60);

/// The bound for a failover after a closed connection: the jitter, and a recovery.
const FAILOVER: Duration = Duration::from_millis(50).saturating_add(PROMPT);

/// The time by which a server postpones its own campaign for another server's.
const DEFERRAL: Duration = Duration::from_millis(150);

const SEED_COUNT: u64 = 12;

/// A run with production's timers, in which server 1 leads from 2 s until the first fault.
struct Outage {
    run: Simulation,
    case: String,
}

impl Outage {
    /// Runs `test` for several seeds, with three and five servers.
    fn for_each(faults: &str, test: impl Fn(&mut Self)) {
        for seed in 0..SEED_COUNT {
            let server_count = if seed % 2 == 0 { 3 } else { 5 };
            let majority = if server_count == 3 { 1..=2 } else { 1..=3 };
            let mut plan = format!(
                "seed {seed}\nset servers {server_count}\nset first-phase 30s\n\
                 set election-timeout 1s\nset heartbeat 0.1s\nset network-delay 0.001s\n\
                 client 1 home 1\nclient 1 after 1s put k v\nat 2s transfer 1\n"
            );
            for line in faults.lines() {
                let Some(fault) = line.strip_suffix("majority") else {
                    plan += &format!("{line}\n");
                    continue;
                };
                majority.clone().for_each(|id| plan += &format!("{fault}{id}\n"));
            }
            let run = Simulation::new(&plan.parse().unwrap(), false).unwrap();
            let mut outage = Self { run, case: plan };
            outage.run_until(2_900);
            assert_eq!(outage.run.world.leader(), Some(MemberId(1)), "{}", outage.case);
            test(&mut outage);
        }
    }

    fn run_until(&mut self, ms: u64) {
        self.run_while(Instant::ZERO + Duration::from_millis(ms), |_| true);
    }

    fn run_while(&mut self, end: Instant, condition: impl Fn(&World) -> bool) {
        while self.run.world.now <= end && condition(&self.run.world) {
            assert_eq!(self.run.step(), Ok(true), "{}", self.case);
        }
    }

    /// Asserts that `condition` holds within `bound` after the fault or repair at `ms`.
    fn expect(&mut self, ms: u64, bound: Duration, condition: impl Fn(&World) -> bool) {
        self.run_until(ms);
        let end = Instant::ZERO + Duration::from_millis(ms) + bound;
        self.run_while(end, |world| !condition(world));
        let world = &self.run.world;
        assert!(world.now <= end, "late after {ms} ms: {}\n{}", world.describe(), self.case);
    }

    fn term(&self) -> Term {
        let servers = self.run.world.servers.running();
        servers.map(|(_, lanes)| lanes.node.raft().hard_state().term).max().unwrap()
    }
}

/// Whether a server follows a working leader, and has applied the whole log.
fn serves(world: &World, id: MemberId) -> bool {
    world.has_applied_all(id) && !world.has_cause(id, &[Cause::Leaderless], world.now)
}

fn all_serve(world: &World) -> bool {
    world.servers.keys().all(|id| serves(world, *id))
}

/// Whether a new leader serves all servers but the first.
fn others_serve(world: &World) -> bool {
    let first = MemberId(1);
    let has_moved = |id| world.raft_views(id)[1].leader != Some(first) && serves(world, id);
    world.servers.keys().filter(|id| **id != first).all(|id| has_moved(*id))
}

fn lacks_leader(world: &World, id: u64) -> bool {
    world.raft_views(MemberId(id))[1].leader.is_none()
}

#[test]
fn killed_leader_is_replaced_without_a_timeout() {
    Outage::for_each("at 3s kill 1\nat 6s restart 1", |outage| {
        outage.expect(3_000, FAILOVER, others_serve);
        outage.expect(6_000, PROMPT, all_serve);
    });
}

#[test]
fn frozen_leader_is_replaced_within_two_timeouts() {
    Outage::for_each("at 3s pause 1\nat 6s resume 1", |outage| {
        outage.expect(3_000, ELECTION_TIMEOUT * 2 + PROMPT, others_serve);
        outage.expect(6_000, ELECTION_TIMEOUT / 10 + PROMPT, all_serve);
    });
}

#[test]
fn partitioned_member_notices_and_returns_without_an_election() {
    Outage::for_each("at 3s isolate 2\nat 8s heal", |outage| {
        let term = outage.term();
        outage.expect(3_000, ELECTION_TIMEOUT * 2, |world| lacks_leader(world, 2));
        outage.expect(8_000, ELECTION_TIMEOUT / 10 + PROMPT, all_serve);
        outage.run_until(11_000);
        assert_eq!(outage.term(), term, "{}", outage.case);
    });
}

#[test]
fn returning_quorum_elects_a_leader_without_a_timeout() {
    Outage::for_each("at 3s kill majority\nat 9s restart majority", |outage| {
        let last = outage.run.world.servers.len() as u64;
        outage.expect(3_000, FAILOVER + DEFERRAL, |world| lacks_leader(world, last));
        outage.expect(9_000, PROMPT, all_serve);
    });
}

#[test]
fn restarted_cluster_elects_a_leader_without_a_timeout() {
    for fault in ["kill", "crash"] {
        Outage::for_each(&format!("at 3s {fault} all\nat 4s restart all"), |outage| {
            outage.expect(4_000, PROMPT, all_serve);
        });
    }
}

#[test]
fn rolling_restart_causes_only_the_leaders_transfer() {
    let faults = "at 3s stop 3\nat 3.2s restart 3\nat 3.4s stop 2\nat 3.6s restart 2\n\
                  at 3.8s stop 1\nat 4s restart 1";
    Outage::for_each(faults, |outage| {
        let term = outage.term();
        outage.expect(3_200, PROMPT, all_serve);
        outage.expect(3_600, PROMPT, all_serve);
        assert_eq!(outage.term(), term, "{}", outage.case);
        outage.expect(3_800, PROMPT, others_serve);
        outage.expect(4_000, PROMPT, all_serve);
        outage.run_until(7_000);
        assert_eq!(outage.term(), term.next(), "{}", outage.case);
    });
}

/// The leader also pauses for five heartbeats at a time, so that the voters suspect it.
#[test]
fn restarting_member_causes_no_election() {
    let round = |second| {
        format!(
            "at {second}s kill 2\nat {second}.1s pause 1\nat {second}.5s restart 2\n\
             at {second}.6s resume 1\n"
        )
    };
    Outage::for_each(&(3..8).map(round).collect::<String>(), |outage| {
        let term = outage.term();
        outage.run_until(10_000);
        assert_eq!(outage.term(), term, "{}", outage.case);
    });
}

#[test]
fn flapping_member_causes_no_election() {
    let round = |second| format!("at {second}s disconnect 2\nat {second}.7s reconnect 2\n");
    Outage::for_each(&(3..8).map(round).collect::<String>(), |outage| {
        let term = outage.term();
        outage.run_until(10_000);
        assert_eq!(outage.term(), term, "{}", outage.case);
    });
}
