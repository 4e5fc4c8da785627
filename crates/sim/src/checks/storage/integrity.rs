//! Checks that damage is detected and repaired, and that the `CORRUPT` alarm is raised for a real
//! divergence and for nothing else.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, checksum_seeded};
use kvraft_kv::AlarmKind;
use kvraft_replica::{Frame, IntegrityEvent};

use super::states::States;
use crate::{
    types::{Counter, Rule, Violation},
    wording::plain,
    world::{
        Findings, MEASUREMENT_LIFETIME, Notice, Observer, Server, Stage, World, announces_rebuild,
        has_table_damage,
    },
};

/// The time allowed for raising the `CORRUPT` alarm, in intervals between hash comparisons. It is
/// long, because many comparisons fail to complete on a lossy network.
const ALARM_INTERVALS_MAX: u32 = 40;

/// The time allowed for repairing all records, in scrub intervals.
const REPAIR_INTERVALS_MAX: u32 = 8;

/// The time between two permissions to rebuild a table. After a compaction, each server with a
/// damaged record may need one from the same peer.
const REBUILD_ELECTION_TIMEOUTS: u32 = 30;

#[derive(Debug, Default)]
pub(crate) struct Integrity {
    /// The server that is made to diverge, and the deadline for the alarm.
    diverging: Option<(MemberId, Instant)>,
    /// The scrub passes that each server has finished since the fault phase.
    pass_counts: BTreeMap<MemberId, u32>,
    /// The last time at which each process had a reason to rebuild its table.
    damaged_at: BTreeMap<MemberId, Instant>,
}

fn is_alarmed(world: &World) -> bool {
    world.ledger.model.newest().alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt)
}

/// Whether a server reports missing or damaged data. Damage counts as a cause while it does.
fn reports_damage(world: &World, id: MemberId) -> bool {
    world.servers.lanes(id).is_some_and(|lanes| !lanes.reports_intact_data())
}

impl Observer for Integrity {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::FrameDamaged { sent, received } => {
                let _must_not_panic = Frame::decode(Bytes::copy_from_slice(received));
                let sums =
                    [sent.as_ref(), received].map(|it| checksum_seeded(world.event_count, it));
                if sent != received && sums[0] == sums[1] {
                    let detail = "a frame was corrupted, but its checksum still matches";
                    out.fail(Rule::DamageIsCaught, detail.to_owned());
                }
            }
            Notice::Integrity(id, IntegrityEvent::PassFinished { .. })
                if world.stage > Stage::Faults =>
            {
                *self.pass_counts.entry(id).or_default() += 1;
            }
            Notice::Wrote { id, outputs, .. } => {
                // A rebuild that is under way continues after a repair.
                let is_recent =
                    |at: &Instant| *at >= world.knowledge_since(id, MEASUREMENT_LIFETIME);
                if world.had_disk_fault(id, world.now)
                    || (self.damaged_at.contains_key(&id) && reports_damage(world, id))
                {
                    self.damaged_at.insert(id, world.now);
                } else if announces_rebuild(outputs)
                    && !self.damaged_at.get(&id).is_some_and(is_recent)
                {
                    out.fail(Rule::Recovery, format!("server {id} rebuilds an undamaged table"));
                }
            }
            Notice::Ended(id) => _ = self.damaged_at.remove(&id),
            Notice::Stage(Stage::Divergence) => {
                let deadline = world.now + world.config.scrub_interval * ALARM_INTERVALS_MAX;
                self.diverging = world
                    .servers
                    .values()
                    .find(|it| it.tamper.is_some())
                    .map(|it| (it.id, deadline));
            }
            Notice::Stage(Stage::Done) if self.diverging.is_some() => {
                out.counts.add(Counter::DivergencesDetected, u64::from(is_alarmed(world)));
            }
            Notice::Integrity(id, &IntegrityEvent::Diverged { kind, index, member })
                if !self
                    .diverging
                    .is_some_and(|(it, _)| [it, MemberId::ZERO].contains(&member)) =>
            {
                let detail = format!(
                    "server {id} blames member {member} for the {} hash at index {index}",
                    plain(&kind)
                );
                out.fail(Rule::AlarmIsJustified, detail);
            }
            _ => {}
        }
    }

    fn awaits(&self, world: &World) -> Option<(Rule, &'static str)> {
        if world.stage >= Stage::Recovery && world.has_flipped_records() {
            return Some((Rule::DamageIsRepaired, "damaged records remain"));
        }
        // The first pass may have begun before the damage.
        let is_unread = |id: &MemberId| {
            let server = &world.servers[id];
            let may_lack_records = server.is_damaged && server.has_read_bad_record();
            (may_lack_records || has_table_damage(&server.disk))
                && self.pass_counts.get(id) < Some(&2)
        };
        if world.stage == Stage::Drain
            && !world.config.scrub_interval.is_zero()
            && world.members_in_use().iter().any(is_unread)
        {
            return Some((Rule::DamageIsRepaired, "a damaged table is not scrubbed"));
        }
        let reports_damage = |id: &MemberId| reports_damage(world, *id);
        if world.stage == Stage::Drain && world.members_in_use().iter().any(reports_damage) {
            return Some((Rule::DamageIsRepaired, "a server still reports damage"));
        }
        let (id, deadline) = self.diverging?;
        if is_alarmed(world) {
            return None;
        }
        // A snapshot may have replaced the diverged state.
        let is_due = world.now < deadline || world.observer::<States>().check(world, id).is_err();
        is_due.then_some((
            Rule::DivergenceIsDetected,
            "a server has diverged, but no alarm is raised",
        ))
    }

    fn time_needed(&self, world: &World) -> Duration {
        let is_damaged = world.servers.values().any(|it| it.is_damaged || it.has_flipped_records);
        let count = if self.diverging.is_some() {
            ALARM_INTERVALS_MAX
        } else {
            REPAIR_INTERVALS_MAX * u32::from(is_damaged)
        };
        let rebuild = world.config.election_timeout * REBUILD_ELECTION_TIMEOUTS;
        let rebuilds = world.servers.values().filter(|it| it.has_flipped_records).map(|_| rebuild);
        world.config.scrub_interval * count + rebuilds.sum()
    }
}

/// Reports a liveness violation as `DamageIsRepaired` if damaged records remain. A follower that
/// waits for a damaged record stops applying entries, and eventually stops accepting them.
pub(crate) fn explain_stall(world: &World, violation: Violation) -> Violation {
    let is_stuck =
        matches!(violation.check, Rule::Progress | Rule::Convergence | Rule::LogsKeepSyncing);
    let Some(Server { id, .. }) =
        world.servers.values().find(|it| is_stuck && it.has_flipped_records)
    else {
        return violation;
    };
    let violation = violation.under(Rule::DamageIsRepaired);
    violation.map_detail(|detail| format!("{detail}; server {id} still has damaged records"))
}
