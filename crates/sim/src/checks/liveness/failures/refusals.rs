//! The conditions under which a server may refuse a request in the turn that it has just taken.

use kvraft_base::{MemberId, Members, MembersError, limits};
use kvraft_kv::Query;
use kvraft_raft::{CHANGES_MAX, Change, ChangeError, Refusal, TransferError};
use kvraft_replica::ClientRequest;

use crate::{
    checks::{limits::space::may_lack_space, liveness::progress::round_time},
    model::is_within,
    world::{Cause, TICK, World},
};

/// The most memory that an entry takes in addition to its payload.
const ENTRY_OVERHEAD_BYTES: usize = 128;

pub(super) fn is_justified(
    world: &World,
    id: MemberId,
    request: &ClientRequest,
    refusal: Refusal,
) -> bool {
    let views = world.raft_views(id);
    let configurations =
        views.map(|it| world.ledger.configuration_before(id, it.configured.next()));
    let mut members = configurations.iter().map(|(_, members)| members);
    match (request, refusal) {
        // The leader also reports a lack of space as `Busy`.
        (ClientRequest::Propose(_), Refusal::Busy) => {
            has_backlog(world, id) || exceeds_reserve_file(world, id) || may_lack_space(world, id)
        }
        (ClientRequest::Propose(payload), Refusal::TooLarge) => {
            payload.len() > limits::ENTRY_SIZE_BYTES_MAX
        }
        (ClientRequest::ChangeMembers(_), Refusal::Busy) => {
            has_backlog(world, id) || world.servers[&id].may_lack_table()
        }
        (ClientRequest::ChangeMembers(_), Refusal::ChangePending { index }) => {
            // A new leader may have truncated the change in the same step.
            let is_deposed = views[0].leader == Some(id) && views[0].term < views[1].term;
            views[0].configured <= index
                && (index <= views[1].configured || is_deposed)
                && (index > views[0].applied || members.any(|it| it.is_joint()))
        }
        (ClientRequest::ChangeMembers(changes), Refusal::Change(error)) => {
            members.any(|members| is_invalid(world, (id, members), changes, error))
        }
        (ClientRequest::Transfer { .. }, Refusal::NotLeader { .. } | Refusal::LogIncomplete) => {
            views.iter().any(|view| view.leader != Some(id))
        }
        (ClientRequest::Transfer { .. }, Refusal::Transfer(error)) => match error {
            TransferError::AlreadyLeads(to) => to == id,
            TransferError::NotAVoter(to) => members.any(|it| !it.voters().contains(&to)),
            TransferError::Unreachable(to) | TransferError::Behind(to) => may_trail(world, id, to),
            TransferError::Nobody => members
                .any(|it| it.voters().iter().all(|to| *to == id || may_trail(world, id, *to))),
            TransferError::Pending(_) | TransferError::Failed(_) => {
                world.has_cause(id, &[Cause::Leaderless, Cause::Blocked], world.ago(TICK))
            }
        },
        _ => false,
    }
}

/// Whether the entries that a server had yet to sync or apply exceed one of its limits.
fn has_backlog(world: &World, id: MemberId) -> bool {
    let [before, after] = world.raft_views(id);
    let entries = world.ledger.entries_after(id, before.applied.min(before.durable));
    let size_bytes: usize = entries.map(|it| it.payload.len() + ENTRY_OVERHEAD_BYTES).sum();
    let raft = world.open_options(id, 0).raft;
    let commit = world.servers.lanes(id).map_or(0, |it| it.node.raft().hard_state().commit.0);
    // A leader that was deposed in this turn may have lost those entries again.
    (before.leader == Some(id) && after.leader != Some(id))
        || commit > before.applied.0 + world.config.unapplied_count_max
        || size_bytes >= raft.window_bytes_max.min(raft.uncommitted_bytes_max)
}

/// Whether a server's unsynced entries exceeded an eighth of the reserve, and a follower's limit.
fn exceeds_reserve_file(world: &World, id: MemberId) -> bool {
    let [before, _] = world.raft_views(id);
    let entries = world.ledger.entries_after(id, before.durable);
    let size_bytes: usize = entries.map(|it| it.payload.len() + ENTRY_OVERHEAD_BYTES).sum();
    let reserve_bytes = world.config.disk_reserve;
    reserve_bytes > 0
        && size_bytes as u64 > reserve_bytes / 8
        && size_bytes > world.open_options(id, 0).raft.inflight_bytes_max
}

/// Whether a leader may not know that a peer is connected and up to date.
fn may_trail(world: &World, leader: MemberId, peer: MemberId) -> bool {
    let since = world.ago(world.config.election_timeout * 2 + round_time(world) * 2 + TICK);
    world.is_disrupted(peer, since)
        || world.has_cause(peer, &[Cause::Lagging], since)
        || world.has_cause(leader, &[Cause::Link(peer), Cause::Blocked, Cause::SlowDisk], since)
        || world.ledger.durable(peer).last().index < world.ledger.end()
}

fn is_invalid(
    world: &World,
    (leader, members): (MemberId, &Members),
    changes: &[Change],
    error: ChangeError,
) -> bool {
    let count_of = |id| changes.iter().filter(|change| change.id() == id).count();
    let is_learner = |id| members.learners().iter().any(|learner| learner.id == id);
    match error {
        ChangeError::Empty => changes.is_empty(),
        ChangeError::TooMany(_) => changes.len() > CHANGES_MAX,
        ChangeError::Repeated(id) => count_of(id) > 1,
        ChangeError::AlreadyMember(id) => count_of(id) > 0 && members.contains(id),
        ChangeError::IdReused { id, .. } => count_of(id) > 0 && id.0 != members.id_max().0 + 1,
        ChangeError::UnknownMember(id) => count_of(id) > 0 && !members.contains(id),
        ChangeError::NotALearner(id) => count_of(id) > 0 && !is_learner(id),
        ChangeError::NotAVoter(id) => count_of(id) > 0 && !members.is_voter(id),
        ChangeError::NotInStep(id) => count_of(id) > 0 && may_trail(world, leader, id),
        ChangeError::Impossible(MembersError::NoVoters) => {
            members.voters().iter().all(|id| count_of(*id) > 0)
        }
        ChangeError::Impossible(MembersError::TooManyVoters(_)) => {
            members.ids().len() + changes.len() > limits::VOTERS_MAX
        }
        ChangeError::Impossible(MembersError::TooManyLearners(_)) => {
            members.learners().len() + changes.len() > limits::LEARNERS_MAX
        }
        ChangeError::Impossible(MembersError::NoId) => count_of(MemberId::ZERO) > 0,
        // No workload exhausts the ids, or sends oversized addresses.
        ChangeError::Impossible(_) => false,
    }
}

/// Whether the disk has returned a damaged record that a query may need. If the simulator has
/// damaged only particular records, a range must contain one of their keys.
pub(super) fn needs_damaged_record(world: &World, id: MemberId, request: &ClientRequest) -> bool {
    let (ClientRequest::Query { query, .. }, server) = (request, &world.servers[&id]) else {
        return false;
    };
    let query = if let Query::OnBehalfOf { query, .. } = &**query { query } else { query };
    let is_any_key = server.damaged_revisions.is_none()
        || server.disk.has_failed()
        || server.lanes.as_ref().is_some_and(|lanes| lanes.machine.is_loading());
    let revisions = server.intact_copies.keys().chain(server.damaged_revisions.iter().flatten());
    let mut damaged = revisions.flat_map(|at| world.ledger.model.events(*at, *at));
    server.has_read_bad_record()
        && match &**query {
            Query::Range(range) if !is_any_key => {
                damaged.any(|event| is_within(&event.kv.key, &range.key, &range.range_end))
            }
            _ => true,
        }
}
