//! Loses or damages a member's volume at each step of a cluster's founding.
//!
//! A step is an event that changes what a server knows about the founding, from its first greeting
//! until all servers have the founding id. Plans cannot express these moments.

use std::time::Duration;

use kvraft_base::{Disk as _, MemberId, Term};
use kvraft_replica::startup::{
    DiskState, ForeignData, Founding, Missing, Outcome, Provenance, Refusal, Responses,
    is_quorum_responding,
};
use kvraft_simdisk::SimDisk;

use crate::{
    faults::{Machines, Volume, new_startup},
    run::{scenario::Scenario, simulation::Simulation},
    types::{Rule, Violation},
    world::{CLUSTER, Lifecycle, TICK, World, first_directory, segments},
};

const MEMBERS: [MemberId; 3] = [MemberId(1), MemberId(2), MemberId(3)];

/// The virtual time within which a server must decide, and the cluster must then be complete.
const TIME_MAX: Duration = Duration::from_secs(20);

impl Simulation {
    fn of_founding() -> Self {
        let scenario: Scenario = "set auto-rejoin yes\nset first-phase 600s".parse().unwrap();
        let mut run = Self::new(&scenario, false).unwrap();
        run.must_step();
        run
    }

    /// Handles one event, under all safety checks.
    fn must_step(&mut self) {
        assert_eq!(self.step(), Ok(true));
    }

    /// Runs until `condition` holds at a tick. Returns false after [`TIME_MAX`].
    fn run_until(&mut self, mut condition: impl FnMut(&mut World) -> bool) -> bool {
        let end = self.world.now + TIME_MAX;
        while self.world.now < end {
            if condition(&mut self.world) {
                return true;
            }
            let next = self.world.now + TICK;
            while self.world.now < next {
                self.must_step();
            }
        }
        false
    }

    /// Starts the member on an empty volume, as a real server does.
    fn start_empty(&mut self, id: MemberId, has_term: bool) {
        if has_term {
            // The member may have made promises, so its peers must never admit it again.
            self.world.destroy(id);
            self.world.with(|it: &mut Machines, world| it.set_volume(world, id, Volume::Empty));
        } else {
            assert!(self.world.empty_disk(id));
            self.world.start(id);
        }
    }

    fn assert_completes(&mut self, case: &str) {
        let is_complete = |world: &mut World| {
            world.with(|it: &mut Machines, world| it.have_all_rejoined(world)) && is_founded(world)
        };
        assert!(self.run_until(is_complete), "{case}: {}", self.world.describe());
    }
}

fn is_founded(world: &World) -> bool {
    world.servers.running().filter(|(_, lanes)| lanes.node.lineage().0 != 0).count() == 3
}

/// The number of events up to each step.
fn steps() -> Vec<u64> {
    let progress = |world: &World| -> Vec<_> {
        let servers = world.servers.running().map(|(_, lanes)| {
            let raft = lanes.node.raft();
            let (founding, directories) = lanes.node.lineage();
            let status = raft.own_status();
            let log = (status.last, status.durable, status.applied);
            (raft.awaits_admission(), directories.len(), status.role, status.term, log, founding)
        });
        servers.collect()
    };
    let mut run = Simulation::of_founding();
    let mut steps = vec![0];
    while !is_founded(&run.world) {
        let before = progress(&run.world);
        run.must_step();
        if progress(&run.world) != before {
            steps.push(run.world.event_count);
        }
    }
    assert!(steps.len() > 20, "{steps:?}");
    steps
}

/// Kills each member at each step. `test` receives the run, the member, whether the member has left
/// term 0, and the name of the case.
fn for_each_step(mut test: impl FnMut(Simulation, MemberId, bool, &str)) {
    for event_count in steps() {
        for id in MEMBERS {
            let mut run = Simulation::of_founding();
            while run.world.event_count < event_count {
                run.must_step();
            }
            let term = run.world.servers.lanes(id).unwrap().node.raft().hard_state().term;
            run.world.kill(id);
            test(run, id, term > Term::ZERO, &format!("server {id} after {event_count} events"));
        }
    }
}

/// The stopped member's own volume without its journal, and without its identity.
fn own_volumes(world: &World, id: MemberId) -> [DiskState; 2] {
    let files: [fn(&SimDisk) -> Vec<String>; 2] = [segments, |_| vec!["identity".to_owned()]];
    files.map(|files| {
        let disk = world.servers[&id].copy_disk();
        files(&disk).iter().for_each(|path| disk.remove(path).unwrap());
        DiskState::Damaged(Provenance::read(&disk))
    })
}

/// Damaged volumes of another cluster with the same ids: before and after its founding id was
/// stored, and with no other id left.
fn foreign_volumes() -> [DiskState; 3] {
    let directories = MEMBERS.map(|id| (id, first_directory(id) + 1_000));
    [(0, &directories[..]), (7, &directories[..]), (7, &[][..])].map(|(founding, directories)| {
        let cluster = Some(CLUSTER);
        let directories = directories.iter().copied().collect();
        DiskState::Damaged(Provenance { cluster, founding, directories, has_data: true })
    })
}

fn query_peers(world: &mut World, id: MemberId) -> Responses {
    world.with(|it: &mut Machines, world| it.query_peers(world, id))
}

fn next_step(world: &mut World, id: MemberId, data: &DiskState) -> Outcome {
    new_startup(id, 3, data.clone()).decide(&query_peers(world, id))
}

/// After a power cut, all servers but `intact` start on unmounted volumes, and `intact` stays down.
/// Returns the first violation.
fn unmount_all_but(intact: MemberId, server_count: u64, all_founders: &str) -> Option<Violation> {
    let plan = format!(
        "set servers {server_count}\nset all-founders {all_founders}\nset first-phase 600s"
    );
    let mut run = Simulation::new(&plan.parse().unwrap(), false).unwrap();
    run.must_step();
    let ids = || (1..=server_count).map(MemberId);
    assert!(run.run_until(|world| ids().all(|id| world.ledger.has_log(id))));
    ids().for_each(|id| run.world.kill(id));
    for id in ids().filter(|id| *id != intact) {
        assert!(run.world.empty_disk(id));
        run.world.server(id).lifecycle = Lifecycle::DataLost;
        run.world.start(id);
    }
    let end = run.world.now + TIME_MAX;
    while run.world.now < end {
        if let Err(violation) = run.step() {
            return Some(violation);
        }
    }
    None
}

#[test]
fn unmounted_volumes_found_a_second_cluster_only_with_etcds_rule() {
    for server_count in [3, 4, 5] {
        for intact in (1..=server_count).map(MemberId) {
            assert_eq!(unmount_all_but(intact, server_count, "yes"), None);
            let violation = unmount_all_but(intact, server_count, "no");
            assert_eq!(violation.map(|it| it.check), Some(Rule::LostDiskIsSilent));
        }
    }
}

#[test]
fn member_that_is_wiped_at_any_step_returns() {
    for_each_step(|mut run, id, has_term, case| {
        run.start_empty(id, has_term);
        run.assert_completes(case);
    });
}

#[test]
fn member_whose_volume_is_damaged_at_any_step_returns() {
    let mut replaced_count = 0;
    let mut started_over_count = 0;
    for_each_step(|mut run, id, has_term, case| {
        let volumes = own_volumes(&run.world, id);
        let steps = |world: &mut World| volumes.each_ref().map(|data| next_step(world, id, data));
        let is_waiting = |step: &Outcome| matches!(step, Outcome::Wait(_));
        run.run_until(|world| !steps(world).iter().any(is_waiting));
        match steps(&mut run.world) {
            [Outcome::Replace(_), Outcome::Replace(_)] => {
                replaced_count += 1;
                run.world.destroy(id);
                run.world.with(|it: &mut Machines, world| it.set_volume(world, id, Volume::Lost));
            }
            [Outcome::Found(Founding::Again(..)), Outcome::Found(Founding::Again(..))] => {
                assert!(run.world.ledger.agreed().is_empty(), "{case}");
                started_over_count += 1;
                run.start_empty(id, has_term);
            }
            other => panic!("{case}: {other:?}"),
        }
        run.assert_completes(case);
    });
    assert!(replaced_count > 0 && started_over_count > 0);
}

#[test]
fn foreign_volume_is_refused_however_young_the_cluster_is() {
    let volumes = foreign_volumes();
    let mut young_count = 0;
    for_each_step(|mut run, id, _, case| {
        let steps = |world: &mut World| volumes.each_ref().map(|data| next_step(world, id, data));
        let is_refused = |step: &Outcome| matches!(step, Outcome::Refuse(Refusal::Foreign(_)));
        let has_refused = run.run_until(|world| steps(world).iter().all(is_refused));
        let settings = &new_startup(id, 3, DiskState::Stored).settings;
        let steps = steps(&mut run.world);
        let reports = query_peers(&mut run.world, id).reports(settings);
        assert!(is_quorum_responding(&reports), "{case}");
        // The others may be unable to found the cluster without this member.
        let is_unfounded = reports.iter().all(|report| report.is_new_founder)
            && steps.iter().all(|step| *step == Outcome::Wait(Missing::Cluster));
        assert!(has_refused || is_unfounded, "{case}: {steps:?}");
        young_count +=
            usize::from(steps[1] == Outcome::Refuse(Refusal::Foreign(ForeignData::Unproven)));
    });
    assert!(young_count > 0, "no cluster was left without a founding id");
}
