//! Slows, fills and hangs disks, fails their operations, and cuts the power within one.

use std::time::Duration;

use kvraft_base::MemberId;

use crate::{
    plan::{Fault, draw::STALL_MAX},
    types::Counter,
    world::{Cause, Registration, Signal, World},
};

pub(super) const REGISTRATION: Registration =
    Registration { create: |_| Some(Box::new(on_signal)), ..Registration::EMPTY };

/// The longest wait for the disk operation during which a power loss is planned. If it has not
/// occurred by then, the machine loses power anyway.
const CRASH_POINT_WAIT_MAX: Duration = Duration::from_millis(500);

fn on_signal(world: &mut World, signal: &Signal) {
    let Signal::Fault(_, fault) = signal else { return };
    let Some(target) = fault.target() else { return };
    world.each(target, |world, id| match fault {
        Fault::Hang(_) | Fault::Unhang(_) => {
            world.set_disk_hangs(id, matches!(fault, Fault::Hang(_)))
        }
        _ if fault.apply_to_disk(&world.servers[&id].disk) => on_applied(world, id, fault),
        _ => {}
    });
}

fn on_applied(world: &mut World, id: MemberId, fault: &Fault) {
    world.impose_conditions(id);
    match *fault {
        Fault::Slow { .. } if world.config.free_disks => {}
        Fault::Slow { factor, .. } => world.counts.add(Counter::SlowDisks, u64::from(factor > 1)),
        Fault::Stall { lasts, .. } => {
            world.counts.add(Counter::Stalls, 1);
            // The checks' time limits already allow for the stalls that a seed draws.
            world.server(id).pending_long_stall = (lasts > STALL_MAX).then_some(lasts);
        }
        Fault::Full { .. } => {
            world.counts.add(Counter::FullDisks, 1);
            world.server(id).filled_to_bytes = world.servers[&id].usable_bytes();
            world.sample_cause(id, Cause::LowSpace);
        }
        Fault::Space(_) => world.server(id).filled_to_bytes = None,
        Fault::Ambush { .. } | Fault::Fuse { .. } => {
            world.counts.add(Counter::Ambushes, u64::from(matches!(fault, Fault::Ambush { .. })));
            // The power loss may also hit a recovery, which needs no fallback.
            if world.servers[&id].is_up() {
                world.crash_after(CRASH_POINT_WAIT_MAX, id, world.servers[&id].incarnation);
            }
        }
        _ => {}
    }
}
