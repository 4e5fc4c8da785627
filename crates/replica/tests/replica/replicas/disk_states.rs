//! Starts three machines on every combination of disk states, under each rule for founding.

mod world;

use kvraft_base::Disk as _;
use kvraft_simdisk::SimDisk;

use self::world::{ETCD_REVISION, Mode, Served, Volume, World, etcd_data};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Empty,
    Intact,
    /// An earlier copy of the machine's own disk.
    Outdated,
    /// The machine's own disk without its identity.
    Damaged,
    /// A copy of the next machine's disk.
    Copied,
    /// The machine's disk in another cluster with the same ids and addresses.
    Foreign,
    Etcd,
}

const STATES: [State; 7] = {
    use State::*;
    [Empty, Intact, Outdated, Damaged, Copied, Foreign, Etcd]
};

/// The disks of a stopped cluster.
struct Stopped {
    served: Served,
    intact: [SimDisk; 3],
    outdated: [SimDisk; 3],
}

impl Stopped {
    fn new(seed: u64) -> Self {
        let mut world =
            World::new(seed, Mode::Default, [Volume::Empty, Volume::Empty, Volume::Empty]);
        world.run();
        let outdated = world.copy_disks();
        world.put();
        world.run();
        let served = world.served().expect("three empty servers found a cluster");
        assert_eq!(served.revision, 2);
        Self { served, intact: world.copy_disks(), outdated }
    }
}

fn volume(state: State, at: usize, own: &Stopped, foreign: &Stopped) -> Volume {
    let disk = match state {
        State::Empty => return Volume::Empty,
        State::Etcd => return Volume::Etcd(etcd_data(at)),
        State::Intact | State::Damaged => own.intact[at].copy(),
        State::Outdated => own.outdated[at].copy(),
        State::Copied => own.intact[(at + 1) % 3].copy(),
        State::Foreign => foreign.intact[at].copy(),
    };
    if state == State::Damaged {
        disk.remove("identity").expect("the disk is formatted");
    }
    Volume::Kvraft(disk)
}

/// Checks which data is served, and that no other cluster's data was set aside.
fn check_safety(states: [State; 3], world: &World, own: &Stopped, foreign: &Stopped) {
    let count = |wanted: &[State]| states.iter().filter(|it| wanted.contains(it)).count();
    let own_data = [State::Intact, State::Outdated, State::Damaged, State::Copied];
    let mut replaceable = vec![State::Empty];
    match world.served() {
        None => {}
        Some(served) if served.founding == own.served.founding => {
            // After a restart of all servers, none remembers what an outdated one had acknowledged.
            assert!(served.revision == own.served.revision || count(&[State::Outdated]) >= 2);
            assert!(count(&[State::Intact, State::Outdated, State::Copied]) >= 2);
            replaceable.extend(own_data);
        }
        Some(served) if served.founding == foreign.served.founding => {
            assert!(count(&[State::Foreign]) >= 2);
            replaceable.push(State::Foreign);
        }
        Some(served) if served.revision == 1 => {
            // With etcd's rule, a majority founds a cluster unless a peer knows better.
            let empty_count_min = if world.mode == Mode::FoundsWithMajority { 2 } else { 3 };
            assert!(count(&[State::Empty]) >= empty_count_min);
            assert_eq!(count(&[State::Empty, State::Damaged, State::Copied]), 3);
        }
        Some(served) => assert_eq!((count(&[State::Etcd]), served.revision), (3, ETCD_REVISION)),
    }
    for (state, machine) in states.iter().zip(world.cluster.machines.values()) {
        let is_adopted = *state == State::Etcd && count(&[State::Etcd]) == 3;
        assert!(!machine.has_new_volume || is_adopted || replaceable.contains(state), "{state:?}");
    }
}

/// Checks that a cluster serves if it can, and is complete if it needs no operator.
fn check_liveness(states: [State; 3], world: &World) {
    let count = |wanted: &[State]| states.iter().filter(|it| wanted.contains(it)).count();
    let has_quorum = count(&[State::Intact]) >= 2 || count(&[State::Foreign]) >= 2;
    let is_uniform = count(&[State::Empty]) == 3 || count(&[State::Etcd]) == 3;
    assert!(world.served().is_some() || !(has_quorum || is_uniform));
    if count(&[State::Intact]) >= 2 {
        let mut intact =
            states.iter().zip(world.cluster.machines.values()).filter(|it| *it.0 == State::Intact);
        assert!(intact.all(|(_, machine)| machine.replica.is_some()), "an original has exited");
        let is_replaceable =
            count(&[State::Empty, State::Damaged]) == 1 && world.mode == Mode::AutoRejoin;
        let is_whole = count(&[State::Intact, State::Outdated]) == 3;
        assert!(world.is_complete() || !(is_whole || is_replaceable));
    }
    assert!(world.is_complete() || !is_uniform);
}

fn explore(mode: Mode) {
    let own = Stopped::new(1);
    let foreign = Stopped::new(2);
    assert_ne!(own.served.founding, foreign.served.founding);
    for number in 0..STATES.len().pow(3) {
        let states = [0, 1, 2].map(|at| STATES[number / STATES.len().pow(at) % STATES.len()]);
        // The output of a failed test ends with its case.
        println!("{states:?}");
        let volumes = [0, 1, 2].map(|at| volume(states[at], at, &own, &foreign));
        let mut world = World::new(3 + number as u64, mode, volumes);
        world.run();
        check_safety(states, &world, &own, &foreign);
        check_liveness(states, &world);
    }
}

#[test]
fn every_combination_is_safe_and_serves_if_it_can() {
    explore(Mode::Default);
}

#[test]
fn every_combination_is_safe_and_serves_if_it_can_with_etcds_rule() {
    explore(Mode::FoundsWithMajority);
}

#[test]
fn every_combination_is_safe_and_serves_if_it_can_with_auto_rejoin() {
    explore(Mode::AutoRejoin);
}
