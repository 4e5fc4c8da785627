//! Blocks, delays and throttles links.

use std::time::Duration;

use super::notes::check_effect;
use crate::{
    plan::Fault,
    types::Counter,
    world::{Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration =
    Registration { create: |_| Some(Box::new(on_signal)), ..Registration::EMPTY };

fn count_random_faults(world: &mut World) {
    let stats = world.network.stats();
    world.counts.add(Counter::FrameLost, stats.lost_count);
    world.counts.add(Counter::FrameDuplicated, stats.duplicated_count);
    world.counts.add(Counter::FramesReordered, u64::from(!world.config.network.fifo));
}

fn on_signal(world: &mut World, signal: &Signal) {
    if matches!(signal, Signal::Stage(Stage::Verdict)) {
        count_random_faults(world);
    }
    let Signal::Fault(_, fault) = signal else { return };
    match *fault {
        Fault::Heal => return world.heal_links(),
        Fault::Disconnect(target) => return world.each(target, World::disconnect),
        Fault::Reconnect(target) => return world.each(target, World::reconnect),
        _ => {}
    }
    let targets = fault.target().map(|target| world.targets(target)).unwrap_or_default();
    let servers = world.server_ids();
    fault.apply_to_network(&mut world.network, world.now, &servers, &targets);
    let has_effect = check_effect(world, fault).is_ok();
    let counts = &mut world.counts;
    match *fault {
        _ if !has_effect => {}
        Fault::Isolate(_) | Fault::Partition(_) => counts.add(Counter::Partitions, 1),
        Fault::Block { from, to } if from.is_server() && to.is_server() => {
            counts.add(Counter::Blocks, 1)
        }
        Fault::Block { .. } => counts.add(Counter::ClientCuts, 1),
        Fault::Clog { .. } => counts.add(Counter::Clogs, 1),
        Fault::Lag { mean, .. } => counts.add(Counter::Lags, u64::from(!mean.is_zero())),
        Fault::Throttle { .. } => counts.add(Counter::Throttles, 1),
        _ => {}
    }
    match *fault {
        Fault::Isolate(_) | Fault::Partition(_) | Fault::Block { .. } => world.on_links_stopped(),
        Fault::Unblock { .. } => world.connect_all(),
        Fault::Lag { from, to, mean: Duration::ZERO } | Fault::Unthrottle { from, to } => {
            world.relieve((from, to))
        }
        _ => {}
    }
}
