//! Actors: the workloads and faults, which own their state and act on the world.
//!
//! Invariant: an actor never runs within a server's step or within another actor. Signals and
//! responses wait until the current event has been handled.

use std::{
    any::{Any, TypeId},
    collections::VecDeque,
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Index, MemberId, Prng};
use kvraft_kv::WatchResponse;

use super::{Stage, Task, UNPLANNED, World};
use crate::{
    plan::{DirectiveType, Fault, Milestone, TimedFault},
    types::{Draft, Rule},
};

/// A workload or a fault.
pub(crate) trait Actor: Any + Send {
    /// Called at the start of the run, before the first [`Signal::Stage`].
    fn start(&mut self, _world: &mut World) {}

    fn on_signal(&mut self, _world: &mut World, _signal: &Signal) {}

    /// Returns `Some` while the current stage must wait for this actor. The text is the violation
    /// reported at the time limit, such as "a client is not served".
    fn awaits(&self, _world: &World) -> Option<&'static str> {
        None
    }

    /// The rule that is violated if [`Self::awaits`] reaches the time limit. `None` selects the
    /// stage's own rule.
    fn awaited_rule(&self) -> Option<Rule> {
        None
    }

    /// The time that its work may take, in addition to the stage's limit.
    fn time_needed(&self, _world: &World) -> Duration {
        Duration::ZERO
    }

    /// Describes that work, if the limit has expired.
    fn describe(&self) -> String {
        String::new()
    }
}

/// An actor without state.
impl<F: Fn(&mut World, &Signal) + Send + 'static> Actor for F {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        self(world, signal);
    }
}

/// Everything that the simulator needs to know about a workload or a fault.
pub(crate) struct Registration {
    /// Creates the actor, unless the run does not use it.
    pub(crate) create: fn(&mut World) -> Option<Box<dyn Actor>>,
    /// Adds its directives to a drawn run.
    pub(crate) draw: Option<Draw>,
}

impl Registration {
    /// The defaults: no actor and no directives.
    pub(crate) const EMPTY: Self = Self { create: |_| None, draw: None };
}

/// The code that draws one type of directive, or the sizes.
pub(crate) struct Draw {
    pub(crate) keyword: &'static str,
    /// The name of its random stream. With its own stream, it does not change other draws.
    stream: &'static str,
    add: fn(&mut Draft, &mut Prng),
}

impl Draw {
    /// `add` adds directives of type `T`, and adjusts the settings that they depend on.
    pub(crate) const fn of<T: DirectiveType>(add: fn(&mut Draft, &mut Prng)) -> Self {
        Self { keyword: T::KEYWORD, stream: T::FORMS[0], add }
    }

    /// Draws the sizes that a run has not set yet.
    pub(crate) const SIZES: Self =
        Self { keyword: "size", stream: "size NAME N", add: Draft::draw_sizes };

    pub(crate) fn run(&self, draft: &mut Draft, root: &Prng) {
        (self.add)(draft, &mut root.fork(self.stream));
    }
}

/// A change in the world, of which all actors are notified in the order of their registration.
#[derive(Debug)]
pub(crate) enum Signal {
    /// A stage begins. [`Stage::Faults`] starts the run.
    Stage(Stage),
    Tick,
    /// A fault is due. The number is its index in the plan, or [`UNPLANNED`].
    Fault(usize, Fault),
    /// The entry at this index was committed, and the model has applied it.
    Committed(Index),
    /// The members that clients should use have changed.
    MembersChanged,
    /// A leader has appended a configuration with a member that has no server yet.
    MemberAdded(MemberId),
    /// A server's process has ended.
    Ended(MemberId),
    /// A machine sleeps until another server leads and a client contacts it.
    Asleep(MemberId),
    /// A server has found that its data is unusable.
    VolumeLost(MemberId),
    /// A server sends a response on a watch stream. `None` ends the stream.
    Watch(MemberId, u64, Option<WatchResponse>),
    Milestone(MemberId, Milestone),
    /// A server sends a frame, which may be lost. See [`World::signal_sent_frames`].
    FrameSent {
        from: MemberId,
        to: MemberId,
        bytes: Bytes,
    },
}

#[derive(Default)]
pub(super) struct Actors {
    /// A slot is empty while its actor runs.
    slots: Vec<(TypeId, Option<Box<dyn Actor>>)>,
    pending: VecDeque<Task>,
}

impl World {
    pub(crate) fn add_actor(&mut self, actor: Box<dyn Actor>) {
        let any: &dyn Any = &*actor;
        self.actors.slots.push((any.type_id(), Some(actor)));
    }

    pub(crate) fn actors(&self) -> impl Iterator<Item = &dyn Actor> {
        self.actors.slots.iter().filter_map(|(_, actor)| actor.as_deref())
    }

    /// Runs `act` on the actor of type `A`.
    pub(crate) fn with<A: Actor, T>(&mut self, act: impl FnOnce(&mut A, &mut Self) -> T) -> T {
        let slot = self.actors.slots.iter().position(|(it, _)| *it == TypeId::of::<A>());
        let slot = slot.expect("the actor is registered");
        let mut actor = self.actors.slots[slot].1.take().expect("actors do not nest");
        let any: &mut dyn Any = &mut *actor;
        let result = act(any.downcast_mut().expect("the slot was found by type"), self);
        self.actors.slots[slot].1 = Some(actor);
        result
    }

    /// Runs `act` on the actor of type `A` after `delay`.
    pub(crate) fn later<A: Actor>(
        &mut self,
        delay: Duration,
        act: impl FnOnce(&mut A, &mut Self) + Send + 'static,
    ) {
        self.after(delay, |world| world.with(act));
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        self.defer(move |world| {
            for slot in 0..world.actors.slots.len() {
                let mut actor = world.actors.slots[slot].1.take().expect("actors do not nest");
                if let Signal::Stage(Stage::Faults) = signal {
                    actor.start(world);
                }
                actor.on_signal(world, &signal);
                world.actors.slots[slot].1 = Some(actor);
            }
        });
    }

    /// Runs `task` once the current event has been handled.
    pub(super) fn defer(&mut self, task: impl FnOnce(&mut Self) + Send + 'static) {
        self.actors.pending.push_back(Box::new(task));
    }

    /// Injects a fault or a repair, unless the fault phase is over.
    pub(crate) fn inject(&mut self, item: usize, fault: Fault) {
        if self.stage == Stage::Faults {
            self.trace.record(self.now, None, "fault", item as u64, || fault.to_string());
            self.record_world("Fault", &fault);
            if item == UNPLANNED {
                self.notes.unplanned.push(TimedFault { at: self.now, fault: fault.clone() });
            }
            self.signal(Signal::Fault(item, fault));
        }
    }

    pub(super) fn run_actors(&mut self) {
        while let Some(task) = self.actors.pending.pop_front() {
            task(self);
        }
    }
}
