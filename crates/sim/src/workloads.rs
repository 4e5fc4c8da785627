//! The workloads. Each owns its state, and acts through client requests.
//!
//! To add one, implement [`Actor`] in a new file, and list its [`Registration`] in [`ALL`].

mod administrator;
mod api;
mod audits;
mod backups;
mod cleanup;
mod clients;
mod flights;
mod flood;
mod greedy;
mod large_values;
mod late_renewals;
mod latency;
mod lease_users;
mod lock_service;
mod locks;
mod logins;
mod process;
mod root_setup;
mod service;
mod watchers;

use bytes::Bytes;
use kvraft_base::{MemberId, Prng};
use kvraft_kv::{PutRequest, Response};
use kvraft_replica::Outcome;

use crate::{
    plan::Directive,
    types::Counter,
    world::{Call, CallRequest, Registration, Stage, World},
};

pub(crate) use clients::{Clients, draw_clients, validate_client, validate_intent};

pub(crate) const ALL: &[Registration] = &[
    clients::REGISTRATION,
    flood::REGISTRATION,
    large_values::REGISTRATION,
    api::REGISTRATION,
    backups::REGISTRATION,
    watchers::REGISTRATION,
    locks::REGISTRATION,
    late_renewals::REGISTRATION,
    lease_users::REGISTRATION,
    lock_service::REGISTRATION,
    administrator::REGISTRATION,
    root_setup::REGISTRATION,
    logins::REGISTRATION,
    greedy::REGISTRATION,
    cleanup::REGISTRATION,
    service::REGISTRATION,
    audits::REGISTRATION,
    flights::REGISTRATION,
    latency::REGISTRATION,
];

/// Checks the part of a directive that only its workload can judge.
pub(crate) fn validate_directive(directive: &Directive) -> Result<(), String> {
    match directive {
        Directive::Api(line) => api::validate(&line.request),
        Directive::Burst(line) => api::validate(&line.request),
        Directive::Flood(line) => flood::validate(line),
        _ => Ok(()),
    }
}

/// The first network endpoint of each workload. The plan's clients use those below, and operators
/// those from 1,000.
mod endpoints {
    pub(super) const API: u64 = 100;
    pub(super) const WATCHERS: u64 = 2_000;
    pub(super) const LOCKS: u64 = 3_000;
    pub(super) const LEASE_USERS: u64 = 3_900;
    pub(super) const ROOT: u64 = 4_000;
}

/// Counts a response that a client has received.
fn count_response(world: &mut World, outcome: &Outcome) {
    let is_write = matches!(
        outcome,
        Outcome::Done(Ok(Response::Put(_) | Response::DeleteRange(_) | Response::Txn(_)))
    );
    world
        .counts
        .add(Counter::WriteAcknowledged, u64::from(is_write && world.stage == Stage::Faults));
}

/// A request by root to a random member, which may take as long as a server allows.
fn root_call(world: &World, prng: &mut Prng, ask: CallRequest) -> Call {
    let server = prng.pick(&world.members_in_use()).copied().unwrap_or(MemberId(1));
    Call {
        client: endpoints::ROOT,
        server,
        user: None,
        ask,
        timeout: world.config.request_time_max(),
    }
}

/// A put without options.
pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}
