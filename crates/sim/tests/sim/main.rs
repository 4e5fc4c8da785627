//! Tests that run seeds and plans in the simulated world.

mod coordinator;
mod fairness;
mod grammar;
mod journals;
mod live;
mod notes;
#[path = "../support/plans.rs"]
mod plans;
mod prolong;
mod recording;
mod rejoin;
mod scenario_text;
mod scenarios;
