//! Makes clocks jump and drift.

use crate::{
    clock::RATE_PPM,
    plan::Fault,
    types::Counter,
    world::{Registration, Signal, World},
};

pub(super) const REGISTRATION: Registration =
    Registration { create: |_| Some(Box::new(on_signal)), ..Registration::EMPTY };

fn on_signal(world: &mut World, signal: &Signal) {
    let Signal::Fault(_, fault @ (Fault::Jump { target, .. } | Fault::Drift { target, .. })) =
        signal
    else {
        return;
    };
    world.each(*target, |world, id| {
        let now = world.now;
        fault.apply_to_clock(&mut world.server(id).clock, now);
        world.on_clock_changed(id);
        match fault {
            Fault::Drift { rate_ppm, .. } => {
                world.counts.add(Counter::Drifts, u64::from(*rate_ppm != RATE_PPM))
            }
            _ => world.counts.add(Counter::Jumps, 1),
        }
    });
}
