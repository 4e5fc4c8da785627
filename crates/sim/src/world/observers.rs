//! Observers: the checks, which own their state and have a read-only view of the world.

use std::{
    any::{Any, TypeId},
    cell::{Ref, RefCell},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Damage, Entry, Index, Instant, MemberId, Position, Revision, Ticket};
use kvraft_history::{OpName, Searched};
use kvraft_kv::{EvictionCause, WatchIn, WatchResponse};
use kvraft_raft::{Event as RaftEvent, Message};
use kvraft_replica::{
    ClientRequest, Fatal, Frame, IntegrityEvent, LaneId, LaneOutput, NodeIn, NotSent, ReplicaError,
    Reply,
    policy::{PermissionGate, Retention},
};

use super::{
    Stage, World, edge::scheduling::SchedulerEvent, evidence::ledger::Turn,
    host::server::RecoveredState,
};
use crate::types::{Counts, Rule, Violation};

/// A check.
pub(crate) trait Observer: Any + Send {
    /// Called synchronously, at the moment that `notice` describes.
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings);

    /// Returns `Some` while the current stage must continue: the rule that is violated at the time
    /// limit, and its message, such as "no member leads".
    fn awaits(&self, _world: &World) -> Option<(Rule, &'static str)> {
        None
    }

    /// The time that this may take, in addition to the stage's limit.
    fn time_needed(&self, _world: &World) -> Duration {
        Duration::ZERO
    }
}

/// Something that has happened, or is about to.
#[derive(Clone, Copy)]
pub(crate) enum Notice<'a> {
    /// A stage has begun.
    Stage(Stage),
    Tick,
    /// A server's journal or table is about to step.
    Stepping(MemberId, LaneId),
    /// A server's journal or table has stepped, and the ledger does not reflect that yet. The
    /// outputs are lost if power has failed meanwhile. `reset` is where the journal was reset.
    Wrote {
        id: MemberId,
        lane: LaneId,
        outputs: &'a [LaneOutput],
        reset: Option<Position>,
    },
    /// A lane has stepped, and its outputs are about to be routed.
    Stepped {
        id: MemberId,
        lane: LaneId,
        outputs: &'a [LaneOutput],
    },
    /// A server's `Node` has stepped, and the ledger has its writes.
    Turn(&'a Turn<'a>),
    /// A server reports a Raft event.
    Raft(MemberId, &'a RaftEvent),
    /// A server sends a Raft message.
    Message(&'a Message),
    /// A server has sent a frame without Raft messages. `result` is returned to the sender.
    FrameSent {
        from: MemberId,
        to: MemberId,
        frame: &'a Frame,
        bytes: &'a Bytes,
        result: Result<(), NotSent>,
    },
    /// A server's process reads a frame.
    FrameRead {
        from: MemberId,
        to: MemberId,
        bytes: &'a Bytes,
    },
    /// A frame arrives corrupted.
    FrameDamaged {
        sent: &'a Bytes,
        received: &'a [u8],
    },
    /// A server passes an entry to its state machine, and the ledger does not reflect that yet.
    Committing(MemberId, &'a Entry),
    /// The entry at this index was committed for the first time, and the model has applied it.
    Committed(Index),
    /// A server has recovered its disk, and the ledger does not reflect that yet.
    Recovered(MemberId, &'a RecoveredState),
    /// A server's process runs.
    Started(MemberId),
    StartFailed(MemberId, &'a ReplicaError),
    /// A server's process is about to exit with an error.
    Exiting(MemberId, &'a Fatal),
    /// A server's process has ended.
    Ended(MemberId),
    ClockRateChanged,
    /// A request reaches a server. `operation` names it in the history.
    Request {
        id: MemberId,
        ticket: Ticket,
        request: &'a ClientRequest,
        operation: Option<OpName>,
    },
    /// A server responds to a request.
    Reply(MemberId, &'a Reply),
    /// The client of a pending request would retry it on another server.
    Redirectable(MemberId, Ticket),
    /// A server's `Node` receives another lane's report on disk space.
    SpaceReport(MemberId, &'a NodeIn),
    /// A server's watch hub receives a client's input.
    WatchInput(&'a WatchIn),
    /// A server's watch hub responds on this stream.
    WatchOutput(MemberId, u64, &'a WatchResponse),
    /// A server's watch hub ends this stream.
    WatchEvicted(MemberId, u64, EvictionCause),
    Integrity(MemberId, &'a IntegrityEvent),
    /// A server discards an incoming snapshot as invalid.
    SnapshotRejected(MemberId, &'a Damage),
    /// A server's auto-compaction proposes this revision.
    AutoCompaction(MemberId, Retention, Revision),
    /// The permission gate of a server that knows a leader admits a request.
    Admitted(MemberId),
    /// A server without a leader decides that its local state has the permissions.
    KnownLocally(MemberId),
    /// A lagging server knows its permissions from the leader's auth status.
    KnownFromLeader(MemberId),
    /// A server's permission gate has observed its lanes.
    GateStepped(MemberId, &'a PermissionGate),
    /// A decision of a server's fair scheduler, at the server's local time.
    Scheduler(MemberId, Instant, SchedulerEvent<'a>),
    /// An actor's report, of a type that the interested check defines.
    Report(&'a dyn Any),
}

impl<'a> Notice<'a> {
    /// The actor's report, if this is one of type `T`.
    pub(crate) fn report<T: Any>(&self) -> Option<&'a T> {
        if let Self::Report(report) = self { report.downcast_ref() } else { None }
    }
}

/// The output of the checks.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The first violation.
    pub(crate) violation: Option<Violation>,
    /// The operations that demonstrate it.
    pub(crate) blamed: Vec<OpName>,
    /// The result of the black-box linearizability search, if it ran.
    pub(crate) searched: Option<Searched>,
    /// Coverage counters of the checks. A check that never runs cannot find bugs.
    pub(crate) counts: Counts,
}

impl Findings {
    pub(crate) fn fail(&mut self, rule: Rule, detail: impl Into<String>) {
        self.violation.get_or_insert_with(|| Violation::new(rule, detail));
    }

    /// Reports a violation of `rule` under another check than its usual one.
    pub(crate) fn fail_under(&mut self, check: Rule, rule: Rule, detail: String) {
        self.record(Err(Violation::new(rule, detail).under(check)));
    }

    /// Fails with the error's text, if there is one.
    pub(crate) fn require(&mut self, rule: Rule, result: Result<(), String>) {
        self.record(result.map_err(|detail| Violation::new(rule, detail)));
    }

    /// Records a violation, and blames these operations of the history.
    pub(crate) fn blame(&mut self, violation: Violation, names: impl IntoIterator<Item = OpName>) {
        if self.violation.is_none() {
            self.blamed = names.into_iter().collect();
        }
        self.record(Err(violation));
    }

    pub(crate) fn record(&mut self, result: Result<(), Violation>) {
        self.violation = self.violation.take().or_else(|| result.err());
    }
}

#[derive(Default)]
pub(super) struct Observers {
    all: Vec<(TypeId, RefCell<Box<dyn Observer>>)>,
    findings: RefCell<Findings>,
    is_muted: bool,
}

impl World {
    pub(crate) fn add_observer(&mut self, observer: Box<dyn Observer>) {
        let any: &dyn Any = &*observer;
        self.observers.all.push((any.type_id(), RefCell::new(observer)));
    }

    pub(crate) fn observers(&self) -> impl Iterator<Item = Ref<'_, Box<dyn Observer>>> {
        self.observers.all.iter().map(|(_, observer)| observer.borrow())
    }

    /// The state of the check of type `O`.
    pub(crate) fn observer<O: Observer>(&self) -> Ref<'_, O> {
        let found = self.observers.all.iter().find(|(it, _)| *it == TypeId::of::<O>());
        Ref::map(found.expect("the check is registered").1.borrow(), |observer| {
            let any: &dyn Any = &**observer;
            any.downcast_ref().expect("the check was found by type")
        })
    }

    /// Withholds all further notices. The checks stay registered, because actors read their state.
    pub(crate) fn mute_observers(&mut self) {
        self.observers.is_muted = true;
    }

    pub(crate) fn publish(&self, notice: &Notice<'_>) {
        if self.observers.is_muted {
            return;
        }
        let out = &mut *self.observers.findings.borrow_mut();
        for (_, observer) in &self.observers.all {
            observer.borrow_mut().observe(self, notice, out);
        }
    }

    /// Passes an actor's report to the checks.
    pub(crate) fn report(&self, report: &dyn Any) {
        self.publish(&Notice::Report(report));
    }

    pub(super) fn blamed(&self) -> Vec<OpName> {
        self.observers.findings.borrow().blamed.clone()
    }

    pub(crate) fn findings(&mut self) -> &mut Findings {
        self.observers.findings.get_mut()
    }
}
