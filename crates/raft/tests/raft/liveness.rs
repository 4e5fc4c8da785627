//! Liveness under permanent faults: a connected majority makes progress, regardless of what the
//! other servers send or receive.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::{MemberId, Prng};
use kvraft_raft::{Input, RoleName};
use proptest::prelude::*;

use crate::{random::RunConfig, world::World};

/// A permanent fault of a server that is not part of the healthy majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Can send but not receive.
    Deaf,
    /// Can receive but not send.
    Mute,
    /// Some links work in one direction, some in both, some in none.
    OneWay,
    /// Its links and connections keep going up and down.
    Flapping,
    /// Its disk never completes a write.
    Hung,
}

const FAULTS: [Fault; 5] = [Fault::Deaf, Fault::Mute, Fault::OneWay, Fault::Flapping, Fault::Hung];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvraft_fuzzing::seed_count(150)))]

    /// After any history, and with any permanent faults in a minority, a leader commits within ten
    /// seconds. It remains leader unless a server is flapping.
    #[test]
    fn connected_majority_makes_progress(
        servers in 3u64..=5,
        seed in any::<u64>(),
        steps in 0u64..600,
        lease in any::<bool>(),
        faults in proptest::collection::vec(prop::sample::select(FAULTS.to_vec()), 2),
    ) {
        run(servers, seed, steps, lease, &faults);
    }

    /// Syncs may take longer than the election timeout, as long as they do not count as stalls.
    #[test]
    fn slow_disks_elect_a_leader(
        seed in any::<u64>(),
        sync_times_ms in proptest::collection::vec(0u64..1900, 3..=5),
    ) {
        prop_assert!(commits_in_time(seed, &sync_times_ms, 60_000));
    }

    /// The candidate's own sync does not show how slow the voter is.
    #[test]
    fn fast_candidate_waits_for_a_slow_voter(seed in any::<u64>()) {
        prop_assert!(commits_in_time(seed, &[0, 1900], 20_000));
    }
}

/// Whether a new cluster, with one server for each sync time, commits an entry within
/// `duration_ms`. A sync covers the writes from before its start.
fn commits_in_time(seed: u64, sync_times_ms: &[u64], duration_ms: u64) -> bool {
    const STEP_MS: u64 = 20;
    let mut world = World::new(sync_times_ms.len() as u64, seed, |_| {});
    for id in world.ids() {
        world.node(id).manual_disk = true;
        world.start(id, 0).unwrap();
    }
    let mut syncs = BTreeMap::new();
    for now_ms in (0..duration_ms / STEP_MS).map(|step| step * STEP_MS) {
        for (id, sync_ms) in world.ids().into_iter().zip(sync_times_ms) {
            let write_count = world.node(id).writes.len();
            match syncs.get(&id) {
                Some(&(end_ms, count)) if end_ms <= now_ms => {
                    syncs.remove(&id);
                    world.sync(id, count);
                }
                None if write_count > 0 => drop(syncs.insert(id, (now_ms + sync_ms, write_count))),
                _ => {}
            }
        }
        if world.history.commit_max.0 > 0 {
            return true;
        }
        world.run_for(STEP_MS);
    }
    false
}

fn run(servers: u64, seed: u64, steps: u64, lease: bool, faults: &[Fault]) {
    let mut prng = Prng::new(seed).fork("liveness");
    let params = RunConfig::with_many_faults(servers, seed, steps, lease);
    let mut world = params.play();
    crate::random::repair_servers(&mut world);
    world.blocked.clear();
    let mut ids = world.ids();
    let minority = usize::try_from((servers - 1) / 2).unwrap();
    for at in 0..minority {
        let other = usize::try_from(prng.below(ids.len() as u64 - at as u64)).unwrap();
        ids.swap(at, at + other);
    }
    let broken: Vec<(MemberId, Fault)> =
        ids[..minority].iter().copied().zip(faults.iter().copied()).collect();
    let majority: BTreeSet<MemberId> = ids[minority..].iter().copied().collect();
    for (id, fault) in &broken {
        world.node(*id).manual_disk = *fault == Fault::Hung;
        break_links(&mut world, *id, *fault, &mut prng);
    }
    run_with_faults(&mut world, &broken, 100, &mut prng);
    let before = (world.history.commit_max, terms(&world, &majority));
    run_with_faults(&mut world, &broken, 100, &mut prng);
    let after = (world.history.commit_max, terms(&world, &majority));
    assert!(before.0 < after.0, "a connected majority must commit: {broken:?}");
    if broken.iter().all(|(_, fault)| *fault != Fault::Flapping) {
        assert_eq!(before.1, after.1, "a healthy leader must not be deposed: {broken:?}");
    }
    world.check_log_matching();
}

fn break_links(world: &mut World, id: MemberId, fault: Fault, prng: &mut Prng) {
    for peer in world.ids().into_iter().filter(|peer| *peer != id) {
        let (can_receive, can_send) = match fault {
            Fault::Deaf => (false, true),
            Fault::Mute => (true, false),
            Fault::OneWay => (prng.chance(1, 2), prng.chance(1, 2)),
            Fault::Flapping | Fault::Hung => (true, true),
        };
        for (link, works) in [((peer, id), can_receive), ((id, peer), can_send)] {
            if !works {
                world.blocked.insert(link);
            }
        }
    }
}

/// Advances time in `count` steps of 100 ms, proposing at every leader in each step.
fn run_with_faults(world: &mut World, broken: &[(MemberId, Fault)], count: u64, prng: &mut Prng) {
    for _ in 0..count {
        for (id, fault) in broken {
            if *fault == Fault::Flapping {
                flap(world, *id, prng);
            }
        }
        for id in world.ids() {
            if world.node(id).status().is_some_and(|status| status.role == RoleName::Leader) {
                world.propose(id, b"life");
            }
        }
        world.run_for(100);
        for snapshot in std::mem::take(&mut world.pending_snapshots) {
            world.ship(&snapshot);
        }
        world.trace.clear();
    }
}

/// Randomly breaks or restores each of the server's links, and notifies both ends.
fn flap(world: &mut World, id: MemberId, prng: &mut Prng) {
    for peer in world.ids().into_iter().filter(|peer| *peer != id) {
        if !prng.chance(1, 4) {
            continue;
        }
        let up = prng.chance(1, 2);
        for (near, far) in [(id, peer), (peer, id)] {
            if up {
                world.blocked.remove(&(near, far));
            } else {
                world.blocked.insert((near, far));
            }
            let notice =
                if up { Input::Connected { peer: far } } else { Input::Disconnected { peer: far } };
            world.turn(near, vec![notice]);
        }
    }
}

fn terms(world: &World, majority: &BTreeSet<MemberId>) -> u64 {
    let term = |id| world.nodes[id].status().map_or(0, |status| status.term.0);
    majority.iter().map(term).max().unwrap_or(0)
}
