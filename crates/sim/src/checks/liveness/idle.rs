//! Checks a cluster without new faults: leadership is stable, no request waits forever, and nothing
//! leaks.
//!
//! A run that ends with the last client response cannot detect problems of an idle cluster. Some
//! runs therefore continue idle, once with the permanently broken servers and once with all servers
//! healthy.
//!
//! Terms are counted instead of won elections, because every campaign uses a term and a livelock
//! consists of failed campaigns.

use std::time::Duration;

use kvraft_base::{Instant, MemberId, Term};

use crate::{
    checks::{exemptions, limits::resources::TRANSFER_TIMEOUT},
    types::{Counter, Rule, Violation},
    world::{Findings, Notice, Observer, Stage, World},
};

/// The length of an idle period in which leadership must stay stable, in election timeouts.
const LENGTH_ELECTION_TIMEOUTS: u32 = 30;

/// The maximum number of new terms while some servers are broken. Each election attempt uses a
/// term. A flapping server may force an election each time it is disconnected, and elections may
/// fail a few times, especially if a candidate needs every remaining vote on a lossy network.
const TERM_COUNT_MAX_BROKEN: u64 = 12;

/// The maximum number of new terms if all servers are healthy, and the quorum has a spare voter
/// despite any lost disks. It is not 0, because a leadership transfer requested earlier may still
/// complete.
const TERM_COUNT_MAX_HEALTHY: u64 = 3;

/// Reports that a load begins on a healthy cluster. It must not cause elections.
#[derive(Debug)]
pub(crate) struct CalmLoad;

#[derive(Debug, Default)]
pub(crate) struct Idle {
    /// The end of the current period, if it has a fixed length.
    until: Instant,
    /// The highest term at the start of the current period, and the number of terms allowed in it.
    allowed: Option<(Term, u64)>,
    /// The highest term that a running server has had in the current period.
    highest: Term,
}

impl Observer for Idle {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Tick => out.record(self.check_terms(world)),
            Notice::Report(report) if report.is::<CalmLoad>() => self.watch(world, out),
            // A term that no running server has had is not from an election of this period. The
            // server had it before, or has skipped terms after losing the end of its journal.
            Notice::Recovered(_, found) => {
                let unseen_count = found.hard_state.term.0.saturating_sub(self.highest.0);
                self.highest = self.highest.max(found.hard_state.term);
                if let Some((before, _)) = &mut self.allowed {
                    before.0 += unseen_count;
                }
            }
            Notice::Stage(stage) => {
                out.record(self.check_terms(world));
                self.allowed = None;
                match stage {
                    _ if !world.config.is_steady => {}
                    Stage::QuorumIdle | Stage::Idle => {
                        out.counts.add(Counter::IdleStabilityChecked, 1);
                        self.until =
                            world.now + world.config.election_timeout * LENGTH_ELECTION_TIMEOUTS;
                        self.watch(world, out);
                    }
                    Stage::Drain => self.until = world.now + world.config.request_time_max(),
                    Stage::Verdict => world
                        .members_in_use()
                        .into_iter()
                        .for_each(|id| check_leaks(world, id, out)),
                    _ => {}
                }
            }
            _ => {}
        }
    }

    fn awaits(&self, world: &World) -> Option<(Rule, &'static str)> {
        (world.now < self.until).then_some((Rule::RunEnds, "the idle period does not end"))
    }

    fn time_needed(&self, world: &World) -> Duration {
        self.until.max(world.now).since(world.now)
    }
}

impl Idle {
    fn watch(&mut self, world: &World, out: &mut Findings) {
        let is_healthy = world.stage >= Stage::Recovery
            && !out.counts.add_if(exemptions::LOST_MEMBER, !has_spare_voters(world));
        let most = if is_healthy { TERM_COUNT_MAX_HEALTHY } else { TERM_COUNT_MAX_BROKEN };
        self.highest = term_max(world);
        self.allowed = Some((self.highest, most));
    }

    fn check_terms(&mut self, world: &World) -> Result<(), Violation> {
        let Some((before, most)) = self.allowed else { return Ok(()) };
        let after = term_max(world);
        self.highest = self.highest.max(after);
        if after.0 <= before.0 + most {
            return Ok(());
        }
        let detail = format!(
            "without new faults, the term rose from {before} to {after}; the limit is {most} terms"
        );
        Err(Violation::new(Rule::ElectionsAreRare, detail))
    }
}

fn term_max(world: &World) -> Term {
    let terms = world.servers.running().map(|(_, lanes)| lanes.node.raft().hard_state().term);
    terms.max().unwrap_or_default()
}

/// Returns false if some voter has permanently lost its disk and one more failure could cost the
/// remaining voters their quorum.
fn has_spare_voters(world: &World) -> bool {
    let (_, members) = world.ledger.committed_members();
    let without = |spared: MemberId| members.is_quorum(|id| id != spared && !world.is_lost(id));
    members.voters().iter().all(|id| !world.is_lost(*id))
        || members.voters().iter().all(|id| without(*id))
}

/// Checks a healthy server, for which no client waits, for leftover requests and files.
fn check_leaks(world: &World, id: MemberId, out: &mut Findings) {
    let Some(lanes) = world.servers.lanes(id) else { return };
    let waiting = lanes.node.waiting_count();
    let left = world.servers[&id].disk.leftover_files();
    // A server that has missed heartbeats starts a read of its own, even without clients.
    let expected = usize::from(world.is_confirming_permissions(id));
    let may_receive = |peer: &MemberId| {
        !world.members_in_use().contains(peer)
            || world.is_disrupted(*peer, world.ago(TRANSFER_TIMEOUT))
    };
    let is_sending = lanes.node.is_sending_snapshots() && world.servers.keys().any(may_receive);
    // A transfer only keeps files open that have since been removed.
    let are_removed = left.iter().all(|path| world.servers[&id].disk.peek_size(path).is_none());
    if waiting > expected {
        out.fail(Rule::NothingLeaks, format!("server {id} still has {waiting} pending requests"));
    } else if !left.is_empty() && is_sending && are_removed {
        out.counts.add(exemptions::OPEN_TRANSFER, 1);
    } else if !left.is_empty() {
        out.fail(
            Rule::NothingLeaks,
            format!("server {id} has leftover files: {}", left.join(", ")),
        );
    }
}
