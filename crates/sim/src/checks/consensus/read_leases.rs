//! Checks that no leader holds a read lease when a later term commits an entry.
//!
//! A slightly too long lease gives a stale read only if a write and a read of the same key fall into
//! the overlap. The violation is reported at the end of the run, so that an actual stale read takes
//! precedence.
//!
//! Not covered: leases during which clocks drift by more than they tolerate.

use std::collections::BTreeMap;

use kvraft_base::{Index, Instant, MemberId};

use crate::{
    clock::RATE_PPM,
    types::Rule,
    world::{Findings, Notice, Observer, Stage, World},
};

#[derive(Debug, Default)]
pub(crate) struct ReadLeases {
    overlap: Option<String>,
    has_excess_drift: bool,
    /// The time by which the leases from a period of excess drift have expired.
    excused_until: Instant,
    /// Each lease holder's [`wall_offset_ms`] in its last turn.
    offsets: BTreeMap<MemberId, u64>,
}

impl Observer for ReadLeases {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match (*notice, &self.overlap) {
            (Notice::ClockRateChanged, _) => {
                if self.has_excess_drift {
                    // The slowest clock runs at a quarter of real time.
                    self.excused_until = world.now + world.config.election_timeout * 4;
                }
                self.has_excess_drift = has_excess_drift(world);
            }
            (Notice::Turn(turn), _) if turn.status.lease_until.is_some() => {
                self.offsets.insert(turn.status.id, wall_offset_ms(world, turn.status.id));
            }
            (Notice::Committed(index), None)
                if !self.has_excess_drift && world.now >= self.excused_until =>
            {
                self.overlap = find_overlap(world, &self.offsets, index)
            }
            (Notice::Stage(Stage::Verdict), Some(detail)) => {
                out.fail(Rule::ReadLeaseIsExclusive, detail);
            }
            _ => {}
        }
    }
}

pub(super) fn has_excess_drift(world: &World) -> bool {
    let rates = || world.servers.values().map(|server| server.clock.rate_ppm());
    let slowest = rates().fold(RATE_PPM, u64::min);
    let fastest = rates().fold(RATE_PPM, u64::max);
    let drift = ((fastest - slowest) * RATE_PPM).div_ceil(fastest);
    world.config.lease.is_some_and(|lease| drift > u64::from(lease.drift_ppm_max))
}

/// The wall clock minus the monotonic clock. A suspend changes it.
pub(super) fn wall_offset_ms(world: &World, id: MemberId) -> u64 {
    let now = world.servers[&id].now(world.now);
    now.wall_ms.wrapping_sub(now.instant.0 / 1_000_000)
}

fn find_overlap(world: &World, offsets: &BTreeMap<MemberId, u64>, index: Index) -> Option<String> {
    let term = world.ledger.committed_entry(index)?.term;
    world.servers.running().find_map(|(id, lanes)| {
        let raft = lanes.node.raft();
        // A suspended server serves nothing, and compares its clocks in its next turn.
        let holds_lease = raft.hard_state().term < term
            && !world.servers[&id].paused
            && offsets.get(&id)?.abs_diff(wall_offset_ms(world, id)) <= 1
            && world.local_time(id) < raft.own_status().lease_until?;
        holds_lease.then(|| {
            format!("server {id} held an older lease when entry {index} of term {term} committed")
        })
    })
}
