//! The checks. Each owns its state, and has a read-only view of the world.
//!
//! To add one, implement [`Observer`] in a new file, and list it in [`all`]. A check that needs an
//! actor's knowledge defines a report type, which the actor passes to [`World::report`].

mod api;
mod auth;
mod consensus;
pub(crate) mod exemptions;
mod limits;
mod liveness;
mod membership;
mod storage;
#[cfg(test)]
mod tests;
mod trials;

use self::{
    api::{
        delivery, history, lease_timers, leases, lock_queues, online_backups, redirects, responses,
        watches,
    },
    auth::{delegations, permissions, root_setup, tokens},
    consensus::{
        acknowledgements, commitment, confirmations, elections, flow_control, hints, placement,
        read_leases,
    },
    limits::{
        admission, fair_shares, memory, queues, reserves, resources, retention, set_aside, space,
        unflushed,
    },
    liveness::{failures, health, idle, outages, policies, progress, quiescence, syncing},
    membership::{configurations, copies, decisions, rejoin, versions},
    storage::{discards, durability, exits, grants, integrity, recounts, states},
    trials::{
        backups, crash_trials, damage_trials, flights, start_trials, storage_trials, table_trials,
    },
};
use crate::{
    plan::directive,
    world::{Observer, Registration, World},
};

pub(crate) use api::delivery::{RangeStreamed, WatchFlushed};
pub(crate) use api::lock_queues::QueueReport;
pub(crate) use api::online_backups::{Downloading, Mirrored};
pub(crate) use auth::root_setup::RootReport;
pub(crate) use auth::tokens::{Issued, TokenReport};
pub(crate) use consensus::hints::Hint;
pub(crate) use limits::resources::Reclaimed;
pub(crate) use limits::space::{may_exceed_quota, may_lack_space};
pub(crate) use liveness::health::may_be_low;
pub(crate) use liveness::idle::CalmLoad;
pub(crate) use liveness::progress::{round_time, time_limit};
pub(crate) use membership::change_requests::{ChangeReport, ChangeRequests, reachable};
pub(crate) use membership::copies::ClaimDecided;
pub(crate) use membership::rejoin::{Observed, RejoinReport};
pub(crate) use storage::integrity::explain_stall;

/// The checks that draw their own directives.
pub(crate) const REGISTRATIONS: &[Registration] = &[quiescence::REGISTRATION];

fn only_if(is_used: bool, check: impl Observer) -> Option<Box<dyn Observer>> {
    is_used.then(|| Box::new(check) as _)
}

fn always(check: impl Observer) -> Option<Box<dyn Observer>> {
    only_if(true, check)
}

/// Creates the checks of a run. If several fail on one notice, the first is reported.
pub(crate) fn all(world: &World) -> Vec<Box<dyn Observer>> {
    let config = &world.config;
    let plan = &world.plan;
    let checks = [
        always(elections::Elections::default()),
        always(commitment::Commitment::default()),
        always(configurations::Configurations::default()),
        always(ChangeRequests::default()),
        always(durability::Durability::default()),
        always(exits::Exits::default()),
        always(versions::VersionSupport),
        always(responses::Responses::default()),
        always(leases::LeaseTimes::default()),
        always(delivery::Delivery::default()),
        only_if(plan.has::<directive::Backup>(), online_backups::OnlineBackups),
        only_if(
            config.watchers > 0 || plan.has::<directive::Contenders>(),
            watches::Watches::default(),
        ),
        always(states::States::default()),
        always(history::Linearizability),
        always(integrity::Integrity::default()),
        always(flow_control::FlowControl::new(world)),
        always(queues::Queues::default()),
        always(unflushed::UnflushedMemory::default()),
        always(space::SpaceRejections::default()),
        always(failures::Failures::default()),
        always(redirects::Redirects::default()),
        always(health::Health),
        always(discards::Discards::default()),
        always(resources::Resources::default()),
        always(retention::Retention::default()),
        always(syncing::Syncing::default()),
        always(progress::Progress::default()),
        always(idle::Idle::default()),
        always(placement::Placement::default()),
        always(table_trials::TableTrials::new(&world.root)),
        only_if(config.is_rehearsed, crash_trials::CrashTrials::new(&world.root)),
        only_if(config.is_rehearsed, backups::Backups::new(&world.root)),
        only_if(config.lease.is_some(), read_leases::ReadLeases::default()),
        only_if(plan.has::<directive::RecordFlights>(), flights::Flights),
        only_if(plan.has::<directive::ExpectRest>(), quiescence::Quiescence::default()),
        only_if(config.has_policies(), policies::PolicyDecisions::default()),
        only_if(config.has_policies(), permissions::KnownPermissions::default()),
        only_if(config.has_policies(), delegations::Delegations),
        only_if(config.has_policies(), outages::Outages::default()),
        only_if(world.has_schedulers(), fair_shares::Fairness::default()),
        only_if(config.coordinator, hints::Hints::default()),
        always(start_trials::StartTrials::new(&world.root)),
        only_if(config.auto_rejoin, rejoin::Rejoins),
        only_if(plan.has::<directive::Contenders>(), lock_queues::LockQueues::default()),
        only_if(plan.has::<directive::Logins>(), tokens::Tokens::default()),
        only_if(plan.has::<directive::RootPassword>(), root_setup::RootSetups),
        only_if(plan.has::<directive::StartCopy>(), copies::Copies),
        always(acknowledgements::Acknowledgements::default()),
        always(recounts::Recounts),
        always(decisions::Decisions),
        // A quarter of a smaller reserve is 0 bytes, which disables it.
        only_if(config.disk_reserve >= 4, reserves::Reserves::default()),
        only_if(config.disk_reserve > 0, set_aside::SetAside::default()),
        always(storage_trials::StorageTrials),
        always(damage_trials::DamageTrials),
        always(memory::MemoryShares::default()),
        only_if(plan.has::<directive::RequestMemory>(), admission::Admission::default()),
        always(grants::Grants::default()),
        always(confirmations::Confirmations::default()),
        always(lease_timers::LeaseTimers::default()),
    ];
    checks.into_iter().flatten().collect()
}
