//! All registered workloads and faults.

use crate::{
    checks, faults, workloads,
    world::{Draw, REQUEST_MEMORY, Registration, SLOW_READS},
};

const SIZES: Registration = Registration { draw: Some(Draw::SIZES), ..Registration::EMPTY };

/// The registrations, in the order in which they are drawn and created. Workloads adapt to the
/// lasting conditions, and sizes to the workloads' data.
pub(crate) fn registrations() -> impl Iterator<Item = &'static Registration> {
    faults::ALL.iter().chain(workloads::ALL).chain(checks::REGISTRATIONS).chain([
        &SLOW_READS,
        &REQUEST_MEMORY,
        &SIZES,
    ])
}

/// The draws of all registrations, in their order.
pub(crate) fn draws() -> impl Iterator<Item = &'static Draw> {
    registrations().filter_map(|registration| registration.draw.as_ref())
}
