//! Makes the state machine's reads slow during the fault phase, as in a store that exceeds memory.
//!
//! Simulated work takes no CPU time, so the slices of a read would otherwise follow each other with
//! nothing in between. Here they pause, while inputs still step the lane. Reads also report misses
//! of the page cache, which starts prefetching.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_kv::Prefetch;
use kvraft_replica::{LaneIn, MachineIn, ReadAhead};
use kvraft_store::TableReader;

use crate::{
    plan::{
        FaultKind,
        directive::{self, Api, ApiRequest, READ_PAUSE_MAX},
    },
    types::{Counter, Draft},
    world::{Cause, Draw, Purpose, Registration, Stage, World},
};

pub(crate) const SLOW_READS: Registration = Registration {
    create: |world| {
        let pause_max = world.plan.last::<directive::SlowReads>()?.pause_max;
        world.slow_reads = Some(SlowReads { pause_max, machines: BTreeMap::new() });
        None
    },
    draw: Some(Draw::of::<directive::SlowReads>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if draft.allows(FaultKind::Slow) && prng.chance(1, 2) {
        let pause_max = draft.config.heartbeat_interval * prng.one_of(&[1, 3]);
        draft.add(directive::SlowReads { pause_max: pause_max.min(READ_PAUSE_MAX) });
        // Only with small chunks does the rewrite of a small table take several steps.
        if draft.config.chunk_size_bytes < 1 << 10 && draft.ops_max > 0 {
            let tenth = draft.config.faults_until / 10;
            for at in [tenth * 3, tenth * 5] {
                draft.add(Api { at, request: ApiRequest::new("root", "defragment") });
            }
        }
    }
}

/// One call of `step` in this many misses the page cache.
const MISS_ONE_IN: u64 = 16;

#[derive(Debug)]
pub(in crate::world) struct SlowReads {
    pause_max: Duration,
    /// The end of each server's last pause, and the earliest start of its next one.
    machines: BTreeMap<MemberId, (Instant, Instant)>,
}

/// Receives the prefetch that a call of `step` starts.
type Started = Arc<OnceLock<(TableReader, Prefetch)>>;

/// The prefetcher for one call of `step`.
#[derive(Debug)]
struct Prefetcher {
    has_missed: bool,
    /// Weak, so that a finished prefetch does not keep its table open.
    started: std::sync::Weak<OnceLock<(TableReader, Prefetch)>>,
}

impl ReadAhead for Prefetcher {
    fn is_wanted(&mut self) -> bool {
        std::mem::take(&mut self.has_missed)
    }

    fn start(&mut self, table: TableReader, prefetch: Prefetch) -> bool {
        self.started.upgrade().is_some_and(|it| it.set((table, prefetch)).is_ok())
    }
}

impl World {
    /// The time at which a state machine with unfinished work continues, unless it has input.
    pub(in crate::world) fn next_slice_at(&mut self, id: MemberId) -> Instant {
        if self.stage != Stage::Faults {
            return self.now;
        }
        let Some(it) = &mut self.slow_reads else { return self.now };
        let (until, next) = it.machines.entry(id).or_default();
        let prng = self.draws.stream(self.now, Purpose::Storage(id));
        if *next < self.now && prng.chance(1, 3) {
            let pause = prng.duration(Duration::ZERO, it.pause_max);
            *until = self.now + pause;
            *next = self.now + pause + pause / 4;
        }
        let until = *until;
        self.record_cause_until(id, Cause::Reading, until);
        until
    }

    /// The pause before a step of upkeep, so that merges and rewrites overlap checkpoints.
    pub(in crate::world) fn upkeep_pause(&mut self, id: MemberId) -> Duration {
        if self.stage != Stage::Faults {
            return Duration::ZERO;
        }
        let Some(it) = &self.slow_reads else { return Duration::ZERO };
        let is_rewriting = self.servers[&id].disk.peek_size("table.new").is_some();
        let prng = self.draws.stream(self.now, Purpose::Storage(id));
        let may_wait = (prng.chance(1, 4) || is_rewriting)
            && self.servers.lanes(id).is_some_and(|lanes| !lanes.table.is_upkeep_urgent());
        if may_wait { prng.duration(Duration::ZERO, it.pause_max) } else { Duration::ZERO }
    }

    /// Prepares a step of the state machine.
    pub(in crate::world) fn install_prefetcher(&mut self, id: MemberId) -> Option<Started> {
        if self.slow_reads.is_none() || self.stage != Stage::Faults {
            return None;
        }
        let prng = self.draws.stream(self.now, Purpose::Storage(id));
        let has_missed = prng.chance(1, MISS_ONE_IN);
        let started = Started::default();
        let prefetcher = Prefetcher { has_missed, started: Arc::downgrade(&started) };
        self.servers.lanes_mut(id)?.replica.machine.set_read_ahead(Box::new(prefetcher));
        Some(started)
    }

    /// Performs a step's prefetch a little later, when its index runs may have been deleted.
    pub(in crate::world) fn run_prefetch(&mut self, id: MemberId, started: Option<Started>) {
        let started = started.and_then(Arc::into_inner).and_then(OnceLock::into_inner);
        let (Some((table, prefetch)), Some(it)) = (started, &mut self.slow_reads) else { return };
        let prng = self.draws.stream(self.now, Purpose::Storage(id));
        let delay = prng.duration(Duration::ZERO, it.pause_max / 8);
        let input = MachineIn::Prefetched { has_missed: prng.chance(1, MISS_ONE_IN) };
        let incarnation = self.servers[&id].incarnation;
        self.record_cause_until(id, Cause::Reading, self.now + delay);
        self.after(delay, move |world| {
            if world.lanes_of(id, incarnation).is_some()
                && let Ok(view) = table.view()
            {
                prefetch.fetch(&view, 0, 1);
                let _: Duration = world.servers[&id].disk.take_cost();
                world.counts.add(Counter::RowsPrefetched, 1);
            }
            drop(table);
            world.on_deliver(id, incarnation, LaneIn::Machine(input));
        });
    }
}
