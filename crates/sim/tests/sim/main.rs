//! Tests that run seeds and plans in the simulated world.

mod cluster;
mod former_names;
mod membership;
mod regress;
mod room;
mod rot;
mod scenarios;
mod upgrade;
