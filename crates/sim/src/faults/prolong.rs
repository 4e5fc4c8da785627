//! Holds a server in a transient state, so that requests and further faults arrive during it.
//!
//! Most states otherwise last for microseconds. Each delay is a `prolong` event, to which `burst`
//! and `on` lines, watchers and the administrator react.

use std::time::Duration;

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_replica::{LaneId, TransientState};

use crate::{
    network::Endpoint,
    plan::{Fault, FaultKind, Milestone, directive::Prolong},
    types::{Counter, Draft},
    world::{Actor, Cause, Draw, Registration, Signal, Stage, UNPLANNED, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let waiting: Vec<Prolong> = world.plan.all().cloned().collect();
        (!waiting.is_empty()).then(|| Box::new(Prolongations { waiting }) as _)
    },
    draw: Some(Draw::of::<Prolong>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    let is_allowed = draft.allows(FaultKind::Stall) && draft.allows(FaultKind::Clog);
    if !is_allowed || prng.chance(1, 2) {
        return;
    }
    for _ in 0..LINE_COUNT {
        let state = *prng.pick(TransientState::ALL).expect("there are states");
        let from =
            prng.duration(draft.faults_from, draft.config.faults_until.max(draft.faults_from));
        draft.add(Prolong { state, from, lasts: draft.config.election_timeout });
    }
}

/// The number of `prolong` lines in a run that is not a drill. Most of their states never occur.
const LINE_COUNT: u64 = 6;

/// The work that would end a state, and that a prolongation therefore delays.
enum Delayed {
    Lane(LaneId),
    Slices,
    Upkeep,
    IncomingFrames,
    /// The state lasts until its fault is repaired.
    Nothing,
}

fn delayed_work(state: TransientState) -> Delayed {
    use TransientState as S;
    match state {
        S::Syncing => Delayed::Lane(LaneId::Journal),
        S::Lagging | S::Comparing => Delayed::Lane(LaneId::Machine),
        S::ReplayingHistory => Delayed::Lane(LaneId::Watch),
        S::Checkpointing
        | S::InstallingSnapshot
        | S::SendingSnapshot
        | S::ReceivingSnapshot
        | S::Scrubbing
        | S::StateMissing
        | S::Loading
        | S::Repairing
        | S::Rebuilding
        | S::Discarding => Delayed::Lane(LaneId::Table),
        S::Applying | S::Expanding | S::Reading => Delayed::Slices,
        S::AwaitingFlush
        | S::Indexing
        | S::Removing
        | S::Migrating
        | S::Cleaning
        | S::Measuring
        | S::Rewriting
        | S::Defragmenting => Delayed::Upkeep,
        S::Leaderless
        | S::CutOff
        | S::Transferring
        | S::Reconfiguring
        | S::Unadmitted
        | S::Forwarding
        | S::LogIncomplete => Delayed::IncomingFrames,
        S::DiskScarce
        | S::ReplicationPaused
        | S::DiskExhausted
        | S::OverQuota
        | S::LimitingDeletions
        | S::JournalStalled
        | S::TableStalled
        | S::ApplyStalled => Delayed::Nothing,
    }
}

struct Prolongations {
    /// The prolongations that have not begun. Those of one state follow each other in this order.
    waiting: Vec<Prolong>,
}

impl Actor for Prolongations {
    fn start(&mut self, world: &mut World) {
        self.waiting.sort_by_key(|line| line.from);
        for state in TransientState::ALL {
            self.await_next(world, *state, Duration::ZERO);
        }
    }

    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        if let Signal::Stage(Stage::Quorum) = signal {
            let count = self.waiting.len();
            let note = || {
                format!("{count} `prolong` lines had no effect: their states did not occur in time")
            };
            world.notes.set(("prolong", 0), (count > 0).then(note));
        }
    }
}

impl Prolongations {
    fn await_next(&self, world: &mut World, state: TransientState, pause: Duration) {
        let Some(line) = self.waiting.iter().find(|line| line.state == state) else { return };
        let delay = line.from.saturating_sub(world.now.since(Instant::ZERO)).max(pause);
        world.after(delay, move |world| {
            world.await_state(state, move |world, id| {
                world.with(|actor: &mut Self, world| actor.begin(world, id, state));
            });
        });
    }

    fn begin(&mut self, world: &mut World, id: MemberId, state: TransientState) {
        let work = delayed_work(state);
        // Only one lane of a server can hang at a time.
        if matches!(work, Delayed::Lane(_)) && world.servers[&id].hung_lane.is_some() {
            return self.await_next(world, state, Duration::ZERO);
        }
        let place = self.waiting.iter().position(|line| line.state == state);
        let line = self.waiting.remove(place.expect("only a waiting line awaits its state"));
        let left = world.config.faults_until.saturating_sub(world.now.since(Instant::ZERO));
        let lasts = line.lasts.min(left);
        world.counts.add(Counter::TransientStateProlonged, 1);
        world.trace_server(id, "prolong", state as u64, || state.name().to_owned());
        world.record_world(
            "Prolong",
            format_args!("server{id} is held in the state {}", state.name()),
        );
        delay(world, id, &work, lasts);
        world.signal(Signal::Milestone(id, Milestone::Prolong));
        // The pause lets the job advance, so that the next line meets a later step or another job.
        self.await_next(world, state, lasts + world.config.heartbeat_interval);
    }
}

fn delay(world: &mut World, id: MemberId, work: &Delayed, lasts: Duration) {
    let until = world.now + lasts;
    let Some(lanes) = world.servers.lanes_mut(id) else { return };
    match *work {
        Delayed::Lane(lane) => hang(world, id, lane, lasts),
        Delayed::Slices => {
            lanes.slices_paused_until = until.max(lanes.slices_paused_until);
            world.record_cause_until(id, Cause::Reading, until);
        }
        Delayed::Upkeep => {
            lanes.upkeep_paused_until = until.max(lanes.upkeep_paused_until);
            world.record_cause_until(id, Cause::SlowDisk, until);
        }
        Delayed::IncomingFrames => {
            for peer in world.server_ids().into_iter().filter(|peer| *peer != id) {
                let clog =
                    Fault::Clog { from: Endpoint::Server(peer), to: Endpoint::Server(id), lasts };
                world.signal(Signal::Fault(UNPLANNED, clog));
            }
        }
        Delayed::Nothing => {}
    }
}

fn hang(world: &mut World, id: MemberId, lane: LaneId, lasts: Duration) {
    world.set_hung_lane(id, Some(lane));
    world.record_cause_until(id, Cause::Blocked, world.now + lasts);
    world.after(lasts, move |world| world.set_hung_lane(id, None));
}
