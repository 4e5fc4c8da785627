//! The deterministic simulator: network, disk, clocks, processes, workload and checks.
//!
//! The building blocks are independent of consensus:
//! - [`SimDisk`]: a disk that loses power;
//! - `network`: directed links that fail;
//! - `heap`: a total order of events;
//! - `plan`: a run's faults as data;
//! - `trace`: a run's fingerprint;
//! - [`history`]: client requests and responses, and their linearizability checks;
//! - `shrink`: minimizes failing runs.
//!
//! `world` runs the production lanes on top of them. `workloads` and `faults` act on it, and `checks`
//! compare it with the `model`. `run` assembles one run, and [`sweep`] runs many seeds in parallel.
//!
//! Invariant: a run is a function of its seed and its plan.

#![warn(missing_docs)]

mod checks;
mod clock;
mod faults;
mod heap;
pub mod live;
mod model;
mod network;
mod plan;
pub mod replay;
mod run;
mod search;
mod settings;
mod shrink;
pub mod stage;
mod time;
mod trace;
mod types;
mod wording;
mod workloads;
mod world;

// Re-exported so that a custom system that uses `stage` needs to depend only on this crate.
pub use kvraft_base::{Disk, DiskError, DiskErrorKind, DiskFile, Instant, MemberId, Prng};
pub use kvraft_trace::run::{Run, page};

pub use kvraft_history::{self as history, Call, History, Model, Searched, judge};
pub use kvraft_simdisk::{ChangePoint, SimDisk};
pub use network::{Endpoint, EndpointError, NetworkConfig, Partition};
pub use plan::{
    Build, CLIENT_MAX, ClientPlan, CoordinatorFault, Decay, Fault, FaultChoice, FaultKind,
    FaultKinds, Intent, MemberChange, MemberChoice, Part, Plan, PlanError, PlannedOperation,
    Profile, RunConfig, Target, TimedFault,
};
pub use run::{
    Ending, Live, PlanRun, Report, Scenario, record_outline, record_past_violation,
    record_scenario, run_plan, run_scenario,
};
pub use search::{run, sweep};
pub use shrink::{Judged, Shrink, ShrinkStep, Shrunk, shrink};
pub use types::{Choices, ClusterConfig, Counter, Counts, Rule, Violation};
