//! A simulated Raft cluster that runs the production lanes deterministically.

mod accounts;
mod administrator;
mod backups;
mod change_requests;
mod checks;
mod churn;
mod clients;
mod cold_rot;
mod config;
mod coordinator;
mod crash_trials;
mod divergence;
mod draw_clients;
mod fair_shares;
mod faults;
mod greedy;
mod last_client;
mod late_renewals;
mod leased_keys;
mod leases;
mod live;
mod membership;
mod mistakes;
mod operator;
mod phase;
mod placement;
mod plan_notes;
mod policies;
mod prefix_quotas;
mod quorums;
mod recording;
mod rejoin;
mod room;
mod rot;
mod run;
mod scenario;
mod scheduling;
mod second_phase;
mod server;
mod servers;
mod settings;
mod shadow_log;
mod smaller;
mod sometimes;
mod states;
mod steady;
mod syncing;
mod table_trials;
mod upgrade;
mod verdict;
mod violation;
mod watchers;
mod workload;
mod world;

pub(crate) use recording::{EVENT_COUNT_MAX, Recording, Sent as RecordingSent};

pub use config::{Choices, ClusterConfig};
pub use live::{Ending, Live};
pub use run::{
    PlanRun, Report, first_difference, record_scenario, run, run_bounded, run_plan, run_scenario,
};
pub use scenario::Scenario;
pub use smaller::Trial;
pub use sometimes::Sometimes;
pub use violation::{Check, Violation};
