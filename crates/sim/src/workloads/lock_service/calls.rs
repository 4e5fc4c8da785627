//! The servers' side of the lock and election services: carries out the steps of
//! [`kvraft_replica::policy::lock_queue`] on the simulated lanes.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Prng, Revision};
use kvraft_kv::{
    Answer, Query, Request, Requester, Response, TxnRequest, WatchIn, WatchRequest, WatchResponse,
};
use kvraft_replica::{
    LaneIn, Outcome, Reply,
    policy::lock_queue::{KnownQueues, LeaderObserver, LeaderWatch, QueueCall, QueueStep},
};

use super::{Contenders, Process};
use crate::{
    checks::QueueReport,
    wording::brief,
    world::{Stage, World},
};

/// Calls and their watch streams are numbered from here, above the streams of other workloads.
const NUMBER_BASE: u64 = 1 << 32;

#[derive(Debug, PartialEq)]
pub(super) enum Purpose {
    Acquire,
    Proclaim(Bytes),
    Release,
}

struct Running {
    process: Process,
    call: QueueCall,
    purpose: Purpose,
    /// The cluster's revision when the call began.
    began: Revision,
    /// The revision of the call's first transaction.
    written: Option<Revision>,
    is_cancelled: bool,
    stream: Option<u64>,
}

struct Observing {
    process: Process,
    observer: LeaderObserver,
    stream: Option<u64>,
    has_leader: bool,
}

pub(super) struct Calls {
    running: BTreeMap<u64, Running>,
    observing: Option<Observing>,
    queues: BTreeMap<Process, KnownQueues>,
    scan_count_max: i64,
    last_number: u64,
    prng: Prng,
}

fn send(world: &mut World, process: Process, delay: Duration, input: WatchIn) {
    let Process { id, incarnation } = process;
    world.after(delay, move |world| world.on_deliver(id, incarnation, LaneIn::Watch(input)));
}

/// Closes a stream. The delay is longer than that of its creation.
fn close(world: &mut World, process: Process, stream: Option<u64>) {
    let delay = world.config.election_timeout;
    stream.into_iter().for_each(|stream| send(world, process, delay, WatchIn::Close(stream)));
}

fn ends_wait(response: &WatchResponse) -> bool {
    response.canceled || !response.events.is_empty()
}

/// Commits the cleanup of a call, and then passes `report` to the check.
fn clean_up(world: &mut World, process: Process, txn: TxnRequest, report: QueueReport) {
    if world.stage >= Stage::Recovery {
        return;
    }
    let write = (Request::Txn(txn.clone()), Requester::server());
    process.propose(world, write, move |_: &mut Contenders, world, reply| {
        let pause = world.config.election_timeout * 2;
        match reply.map(|it| it.outcome) {
            Some(Outcome::Done(Ok(_))) => world.report(&report),
            Some(Outcome::Done(Err(_))) => {}
            _ => world.after(pause, move |world| clean_up(world, process, txn, report)),
        }
    });
}

impl Calls {
    pub(super) fn new(prng: &mut Prng) -> Self {
        let scan_count_max = prng.one_of(&[1, 2, 100]);
        let prng = prng.fork("calls");
        Self {
            running: BTreeMap::new(),
            observing: None,
            queues: BTreeMap::new(),
            scan_count_max,
            last_number: NUMBER_BASE,
            prng,
        }
    }

    pub(super) fn is_running(&self, number: u64) -> bool {
        self.running.contains_key(&number)
    }

    /// Whether a call on a member still waits for a key's deletion.
    pub(super) fn has_waiter(&self, world: &World) -> bool {
        let observer = self.observing.iter().filter(|it| it.has_leader).map(|it| it.process);
        let mut processes = self.running.values().map(|it| it.process).chain(observer);
        processes.any(|it| world.members_in_use().contains(&it.id))
    }

    pub(super) fn forget_ended(&mut self, world: &World) {
        self.running.retain(|_, it| it.process.replica(world).is_some());
        self.queues.retain(|process, _| process.replica(world).is_some());
        self.observing.take_if(|it| it.process.replica(world).is_none());
    }

    pub(super) fn start(
        &mut self,
        world: &mut World,
        process: Process,
        call: QueueCall,
        purpose: Purpose,
    ) -> u64 {
        self.queues.entry(process).or_insert_with(|| KnownQueues::new(self.scan_count_max));
        self.last_number += 1;
        let number = self.last_number;
        let began = Revision(world.ledger.model.newest().revision);
        let running = Running {
            process,
            call,
            purpose,
            began,
            written: None,
            is_cancelled: false,
            stream: None,
        };
        self.running.insert(number, running);
        self.step(world, number);
        number
    }

    pub(super) fn cancel(&mut self, world: &mut World, number: u64) {
        match self.running.get_mut(&number) {
            Some(it) if it.purpose == Purpose::Acquire && it.written.is_none() => {
                it.is_cancelled = true
            }
            _ => self.finish(world, number, false),
        }
    }

    fn get(&mut self, number: u64) -> Option<(&mut Running, &mut KnownQueues)> {
        let running = self.running.get_mut(&number)?;
        self.queues.get_mut(&running.process).map(|queues| (running, queues))
    }

    fn step(&mut self, world: &mut World, number: u64) {
        let Some((it, queues)) = self.get(number) else { return };
        let process = it.process;
        let step = it.call.next_step(queues);
        let by = Requester::server();
        world.trace_server(process.id, "queue", number, || {
            format!("call {} {}", number - NUMBER_BASE, brief(&step))
        });
        close(world, process, it.stream.take());
        let on_end = move |it: &mut Contenders, world: &mut World, reply: Option<Reply>| {
            it.calls.on_reply(world, number, reply.map(|it| it.outcome));
        };
        match step {
            QueueStep::Commit(txn) => process.propose(world, (Request::Txn(txn), by), on_end),
            QueueStep::Read { range, linearizable } => {
                process.read(world, (Query::Range(range), by), linearizable, on_end);
            }
            QueueStep::Wait(request) => {
                let stream = self.watch(world, process, request);
                self.running.entry(number).and_modify(|it| it.stream = Some(stream));
            }
            QueueStep::Done(result) => {
                let (key, created) = it.call.entry();
                let began = it.began;
                world.report(&match (result, &it.purpose) {
                    (None, _) => QueueReport::Lost(created),
                    (Some(at), Purpose::Acquire) => QueueReport::Won { key, created, began, at },
                    (Some(at), Purpose::Proclaim(value)) => {
                        QueueReport::Proclaimed { created, value: value.clone(), at }
                    }
                    (Some(_), Purpose::Release) => QueueReport::Released { key, created, began },
                });
                if let Some(entry) = result.map(|_| it.call.entry()) {
                    world.later(Duration::ZERO, move |it: &mut Contenders, world| {
                        it.on_success(world, number, entry);
                    });
                }
                self.finish(world, number, true);
            }
        }
    }

    fn on_reply(&mut self, world: &mut World, number: u64, outcome: Option<Outcome>) {
        let Some((it, queues)) = self.get(number) else { return };
        let handled = match outcome {
            Some(Outcome::Done(Ok(Response::Txn(done)))) => {
                it.written.get_or_insert(done.revision);
                it.call.on_committed(&done)
            }
            Some(Outcome::Answered(Ok(Answer::Range(found)))) => it.call.on_read(&found, queues),
            _ => return self.finish(world, number, false),
        };
        handled.expect("the response matches its request");
        if it.is_cancelled { self.finish(world, number, false) } else { self.step(world, number) }
    }

    fn finish(&mut self, world: &mut World, number: u64, is_done: bool) {
        let Some((it, queues)) = self.get(number) else { return };
        let process = it.process;
        let cleanup = it.call.finish(queues);
        let is_idle = queues.is_empty();
        close(world, process, it.stream);
        let report = QueueReport::Abandoned(if is_done { None } else { it.written });
        match cleanup {
            Some(txn) => clean_up(world, process, txn, report),
            None => world.report(&report),
        }
        self.running.remove(&number);
        let has_calls = self.running.values().any(|it| it.process == process);
        assert!(has_calls || is_idle, "a server without calls keeps no queue");
    }

    /// Opens a stream. Its watcher may arrive late, so that keys change after the preceding read.
    fn watch(&mut self, world: &mut World, process: Process, request: WatchRequest) -> u64 {
        self.last_number += 1;
        let stream = self.last_number;
        let revision = Revision(request.start_revision - 1);
        let delay = world.config.election_timeout / self.prng.one_of(&[2, 1_000, 1_000]);
        send(world, process, delay, WatchIn::Create { stream, request, revision });
        stream
    }

    /// Handles a response on any stream. `None` means that the server has ended the stream.
    pub(super) fn on_watch(
        &mut self,
        world: &mut World,
        stream: u64,
        response: Option<&WatchResponse>,
    ) {
        if let Some((&number, it)) = self.running.iter().find(|(_, it)| it.stream == Some(stream)) {
            consume(world, it.process, stream, response);
            match response {
                Some(response) if ends_wait(response) => self.step(world, number),
                Some(_) => {}
                None => self.finish(world, number, false),
            }
        } else if let Some(mut it) = self.observing.take_if(|it| it.stream == Some(stream)) {
            consume(world, it.process, stream, response);
            let Some((response, replica)) = response.zip(it.process.replica(world)) else {
                return close(world, it.process, it.stream);
            };
            let keeps_watching = match it.has_leader {
                true => it.observer.on_response(response, replica.machine.kv().auth_status()),
                false => !ends_wait(response),
            };
            it.report_updates(world, true);
            if !keeps_watching {
                it.read(world);
            }
            self.observing = Some(it);
        }
    }

    /// Starts an `Observe` call, unless one is running.
    pub(super) fn observe(&mut self, world: &mut World, process: Process) {
        if self.observing.is_none() {
            let observer = LeaderObserver::new(QueueReport::NAME);
            let observing = Observing { process, observer, stream: None, has_leader: false };
            self.observing.insert(observing).read(world);
        }
    }

    fn on_leader_read(&mut self, world: &mut World, outcome: Option<Outcome>) {
        let Some(mut it) = self.observing.take() else { return };
        let Some(Outcome::Answered(Ok(Answer::Range(found)))) = outcome else { return };
        let watch = it.observer.on_read(found);
        it.has_leader = matches!(watch, LeaderWatch::Leader(_));
        let (LeaderWatch::Leader(request) | LeaderWatch::Candidates(request)) = watch;
        it.stream = Some(self.watch(world, it.process, request));
        it.report_updates(world, false);
        self.observing = Some(it);
    }
}

fn consume(world: &mut World, process: Process, stream: u64, response: Option<&WatchResponse>) {
    if let Some(size_bytes) = response.map(WatchResponse::size_bytes) {
        send(world, process, Duration::ZERO, WatchIn::Sent { stream, size_bytes });
    }
}

impl Observing {
    fn read(&mut self, world: &mut World) {
        close(world, self.process, self.stream.take());
        let Some(replica) = self.process.replica(world) else { return };
        let range = self.observer.begin_read(replica.machine.kv().auth_status());
        let query = (Query::Range(range), Requester::server());
        self.process.read(world, query, true, |it: &mut Contenders, world, reply| {
            it.calls.on_leader_read(world, reply.map(|it| it.outcome));
        });
    }

    fn report_updates(&mut self, world: &World, is_event: bool) {
        while let Some((at, leader)) = self.observer.pop_update() {
            world.report(&QueueReport::Observed { leader, at, is_event });
        }
    }
}
