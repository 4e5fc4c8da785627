//! Checks cluster versions in clusters of mixed builds.

use kvraft_base::{Index, MemberId};
use kvraft_kv::{Unsupported, VERSION_STORAGE};
use kvraft_replica::{Fatal, LaneId, ReplicaError};

use crate::{
    checks::exemptions,
    plan::Build,
    types::{Counter, Rule, Violation},
    wording::plain,
    world::{Findings, Notice, Observer, Stage, World, versions_of},
};

pub(crate) struct VersionSupport;

impl Observer for VersionSupport {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let checked = match *notice {
            Notice::Stepped { id, lane: LaneId::Machine, .. } | Notice::Started(id) => {
                check_server(world, id)
            }
            Notice::Committed(index) => check_raise(world, index, out),
            Notice::Exiting(id, Fatal::Unsupported(it))
            | Notice::StartFailed(id, ReplicaError::Unsupported(it)) => {
                check_refusal(world, id, *it)
            }
            Notice::Stage(Stage::Cleanup) => {
                let is_old = world.ledger.model.newest().version < versions_of(Build::New).newest;
                let members = world.ledger.committed_members().1.ids();
                let has_lost = members.iter().any(|id| world.is_lost(*id));
                return out.counts.add(exemptions::LOST_MEMBER, (is_old && has_lost).into());
            }
            _ => return,
        };
        out.record(checked.map_err(|detail| Violation::new(Rule::VersionsAreSupported, detail)));
    }

    fn awaits(&self, world: &World) -> Option<(Rule, &'static str)> {
        let is_due = world.stage == Stage::Recovery && !is_raised(world);
        is_due.then_some((Rule::Convergence, "the cluster version is not raised"))
    }
}

/// Whether the cluster has the newest version that all members support. A lost server never reports
/// its versions, so it prevents a raise.
fn is_raised(world: &World) -> bool {
    let is_new = |id: &MemberId| {
        world.servers.get(id).is_some_and(|it| it.build == Build::New) && !world.is_lost(*id)
    };
    world.ledger.model.newest().version == versions_of(Build::New).newest
        || !world.ledger.committed_members().1.ids().iter().all(is_new)
}

/// Checks that a server's build supports the cluster version in its applied state, and that its
/// table is still readable by the older builds that the cluster version allows.
fn check_server(world: &World, id: MemberId) -> Result<(), String> {
    let Some(lanes) = world.servers.lanes(id) else { return Ok(()) };
    let version = lanes.machine.kv().cluster_version();
    let known = world.servers[&id].versions();
    if !known.supports(version) {
        return Err(format!(
            "server {id} supports {}, but runs at cluster version {version}",
            plain(&known)
        ));
    }
    let agreed = world.ledger.model.newest().version;
    if agreed < VERSION_STORAGE && lanes.table.segment_count() > 0 {
        return Err(format!("server {id} has record segments at cluster version {agreed}"));
    }
    Ok(())
}

/// If an entry raises the cluster version, every member must have run a build that supports it,
/// without a hold, except for initial members that never had a log entry.
fn check_raise(world: &World, index: Index, out: &mut Findings) -> Result<(), String> {
    let model = &world.ledger.model;
    let version = model.newest().version;
    if model.at(Index(index.0 - 1)).is_some_and(|before| before.version == version) {
        return Ok(());
    }
    out.counts.add(Counter::VersionsRaised, 1);
    out.counts.add(Counter::RaisedByUpgrade, u64::from(world.config.old_servers > 0));
    let knows = |id: &MemberId| {
        world.servers.get(id).is_some_and(|it| version <= it.newest_known)
            || world.may_wait_for_others(*id)
    };
    match world.ledger.committed_members().1.ids().into_iter().find(|id| !knows(id)) {
        Some(id) => Err(format!(
            "entry {index} raises the cluster version to {version}, which server {id} has never \
             supported without a hold"
        )),
        None => Ok(()),
    }
}

fn check_refusal(world: &World, id: MemberId, unsupported: Unsupported) -> Result<(), String> {
    let known = world.servers[&id].versions();
    let agreed = world.ledger.model.newest().version;
    if unsupported.known == known
        && !known.supports(unsupported.version)
        && unsupported.version <= agreed
    {
        return Ok(());
    }
    Err(format!(
        "server {id} wrongly reports: {unsupported}; it supports {}, and the cluster \
         version is {agreed}",
        plain(&known)
    ))
}
