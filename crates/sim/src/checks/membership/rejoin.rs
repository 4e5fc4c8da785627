//! Checks the decisions of machines that rejoin the cluster with `auto-rejoin`.

use std::{sync::Arc, time::Duration};

use kvraft_base::{MemberId, Members};
use kvraft_replica::startup::{self, ForeignData, PeerReport, Provenance};

use crate::{
    checks::consensus::elections::Elections,
    types::Rule,
    wording::plain,
    world::{ConfigStep, Findings, Notice, Observer, World, first_directory},
};

/// A server's data, as last seen while the server was running.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    pub(crate) provenance: Provenance,
    /// Whether its applied state has the cluster's founding id.
    pub(crate) has_founding: bool,
}

/// A decision of a machine or of its leader.
#[derive(Debug)]
pub(crate) enum RejoinReport {
    /// A machine has decided on something that no simulated volume calls for.
    Unexpected { machine: MemberId, decision: startup::Outcome },
    /// A leader agrees to replace a member.
    Replacing { leader: MemberId, old: MemberId, members: Arc<Members> },
    /// A machine starts as a new member.
    Rejoining { old: MemberId, new: MemberId, members: Arc<Members> },
    /// A machine refuses the data of its server.
    Refused {
        server: MemberId,
        foreign: ForeignData,
        volume: Option<Observed>,
        reports: Vec<PeerReport>,
    },
    /// A server deletes the data of the member that it has replaced.
    Deleting { server: MemberId, responding_count: usize },
}

pub(crate) struct Rejoins;

impl Observer for Rejoins {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let objection = match (notice, notice.report()) {
            (Notice::Turn(turn), _) => {
                turn.steps.iter().find_map(|ConfigStep { before, next, position, .. }| {
                    let is_second = next.voters().len() < before.voters().len()
                        && !before.learners().is_empty();
                    is_second.then(|| {
                        format!("{before} becomes {next} at {position}: two members join at once")
                    })
                })
            }
            (_, Some(report)) => objection(world, report),
            _ => None,
        };
        objection.into_iter().for_each(|detail| out.fail(Rule::RejoinIsSafe, detail));
    }
}

fn objection(world: &World, report: &RejoinReport) -> Option<String> {
    match report {
        RejoinReport::Unexpected { machine, decision } => {
            Some(format!("machine {machine} decides on {}", plain(&decision)))
        }
        RejoinReport::Replacing { leader, old, members } => {
            let counts = |id| {
                id != *old && (id == *leader || world.is_settled_link(*leader, id, Duration::ZERO))
            };
            (!members.is_quorum(counts)).then(|| {
                format!("leader {leader} replaces member {old} of {members} without a quorum")
            })
        }
        // `ChangeRequests` checks at the end of the run that this membership is committed.
        RejoinReport::Rejoining { old, new, members } => (members.contains(*old)
            || world.servers.contains_key(new))
        .then(|| {
            format!(
                "server {old} rejoins as {new}, but that id was used before, or the old member is \
                 still in {members}"
            )
        }),
        // All volumes belong to the one simulated cluster, so only a lack of proof is a reason.
        RejoinReport::Refused { server, foreign, volume, reports } => {
            let is_provable = volume.as_ref().is_none_or(|it| is_origin_provable(it, reports));
            (*foreign != ForeignData::Unproven || is_provable)
                .then(|| format!("server {server} refuses its own volume: {foreign}"))
        }
        RejoinReport::Deleting { server, responding_count } => {
            let [_, view] = world.raft_views(*server);
            let elections = world.observer::<Elections>();
            let has_leader = view.leader.is_some_and(|id| elections.has_won(id, view.term));
            let reason = match world.servers[server].disk.peek_free_bytes() {
                None => "its disk has ample space",
                Some(_) if !has_leader => "it knows no leader",
                Some(_) if *responding_count == 0 => "no peer has responded",
                Some(_) => return None,
            };
            Some(format!("server {server} deletes its old data, although {reason}"))
        }
    }
}

/// Whether the peers that have responded can prove that a volume belongs to their cluster.
fn is_origin_provable(volume: &Observed, reports: &[PeerReport]) -> bool {
    let recorded = &volume.provenance.directories;
    let has_met = |peer: &PeerReport| {
        peer.founding != 0 && recorded.get(&peer.member) == Some(&first_directory(peer.member))
    };
    // A record of an initial member's second, empty directory looks like the record of a twin
    // cluster, which has the same founding id.
    let mut records = reports.iter().flat_map(|peer| &peer.directories).chain(recorded);
    let resembles_twin = records.any(|(id, directory)| *directory != first_directory(*id));
    reports.iter().any(has_met) || (volume.has_founding && !resembles_twin)
}
