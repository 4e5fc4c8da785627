//! One run: assembles the world with its workloads, faults and checks, and drives it to a verdict.

mod assumptions;
mod failure;
mod live;
mod play_on;
mod prerequisites;
mod registry;
mod report;
mod scenario;
mod simulation;
#[cfg(test)]
mod tests;

pub(crate) use failure::{Failure, Horizon};
pub use live::{Ending, Live};
pub use play_on::record_past_violation;
pub(crate) use registry::draws;
pub(crate) use report::EVENTS_BETWEEN_POLLS;
pub use report::{PlanRun, Report, record_outline, record_scenario, run_plan, run_scenario};
pub use scenario::Scenario;
