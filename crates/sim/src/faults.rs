//! The faults. Each owns its state, and changes the world when its signal arrives.
//!
//! To add one, implement [`Actor`] in a new file with its drawing, injection and repair, and list
//! its [`Registration`] in [`ALL`]. The syntax of all faults is in `plan`.

mod clocks;
mod cold_rot;
mod conditions;
mod coordinator;
mod copies;
mod disks;
mod divergence;
mod hold;
mod late_frames;
mod links;
mod memory;
mod notes;
mod operator;
mod processes;
mod prolong;
mod rejoin;
mod repair;
mod rot;
mod snapshots;
mod tolerance;
mod triggers;

use crate::world::Registration;

pub(crate) use conditions::{THIN_LINK_BYTES, conditions_of};
#[cfg(test)]
pub(crate) use rejoin::{Machines, Volume, new_startup};
pub(crate) use triggers::{
    chains::interrupt_log_repairs, recipes::outdate_table, triggered_faults,
};

/// The faults, in the order in which they receive a signal. Notes come before the fault that they
/// describe, and repairs come after the faults that end automatically.
pub(crate) const ALL: &[Registration] = &[
    conditions::REGISTRATION,
    notes::REGISTRATION,
    prolong::REGISTRATION,
    triggers::REGISTRATION,
    processes::REGISTRATION,
    clocks::REGISTRATION,
    late_frames::REGISTRATION,
    links::REGISTRATION,
    disks::REGISTRATION,
    rot::REGISTRATION,
    cold_rot::REGISTRATION,
    snapshots::REGISTRATION,
    operator::REGISTRATION,
    rejoin::REGISTRATION,
    coordinator::REGISTRATION,
    copies::REGISTRATION,
    divergence::REGISTRATION,
    hold::REGISTRATION,
    memory::REGISTRATION,
    repair::REGISTRATION,
];
