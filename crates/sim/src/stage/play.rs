//! The event loop that runs a script: pop an event, advance the clock, step a server or client,
//! send its messages, and check invariants.
//!
//! The cluster simulation has its own loop because it also handles idle clients, phases and a
//! recording of every server's state, none of which applies to a user-defined system. The two share
//! the event queue, network, disks, clocks, plan and trace, and the effects of faults.

use std::{
    collections::{BTreeMap, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_history::Call;
use kvraft_replica::flight::text_of_panic;
use kvraft_simdisk::{CrashPolicy, DiskCosts, SimDisk};

use super::{
    BrokenRule, ClientCall, Input, Report, Script, Step, System,
    host::{ClientState, Host, WALL_ORIGIN_MS},
    recording::{Recording, Sent},
    step::Effects,
};
use crate::{
    clock::{Clock, RATE_PPM},
    heap::EventHeap,
    network::{Endpoint, Network},
    plan::{Fault, Target, TimedFault},
    trace::{Trace, digest},
};

/// The number of events between two calls of `should_continue`.
pub(super) const CANCEL_CHECK_INTERVAL: u64 = 1_024;

/// A run with more events than this counts as non-terminating.
const EVENT_COUNT_MAX: u64 = 2_000_000;

/// After all faults are repaired, every call must be answered within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The restart delay of a server that exited after a disk error.
const RESTART_AFTER: Duration = Duration::from_millis(50);

enum Event<S: System> {
    /// A message arrives.
    Arrival { from: Endpoint, to: Endpoint, message: S::Message, sent: Sent },
    /// A busy server's disk operations complete.
    Free { server: MemberId, incarnation: u64 },
    /// A timer may have expired.
    Wake { end: Endpoint },
    /// A client starts its next operation.
    Ask { client: u64 },
    /// The fault with this index is injected.
    Fault(usize),
    /// A server that exited restarts.
    Restart { server: MemberId },
    /// All faults are repaired.
    RepairAll,
}

struct Stage<'s, S: System> {
    system: &'s S,
    faults: &'s [TimedFault],
    now: Instant,
    heap: EventHeap<Event<S>>,
    ids: Vec<MemberId>,
    hosts: BTreeMap<MemberId, Host<S>>,
    clients: BTreeMap<u64, ClientState<S>>,
    calls: Vec<ClientCall<S>>,
    /// A logical clock that orders all invocations and returns of calls.
    moment: u64,
    network: Network,
    net_prng: Prng,
    crash_prng: Prng,
    system_prng: Prng,
    trace: Trace,
    event_count: u64,
    is_repaired: bool,
    recording: Option<Recording>,
}

pub(super) fn play<S: System>(
    system: &S,
    script: &Script<S::Operation>,
    is_recorded: bool,
    should_continue: &dyn Fn() -> bool,
) -> Report<S> {
    let mut stage = Stage::new(system, script, is_recorded);
    let result = catch_unwind(AssertUnwindSafe(|| stage.run(script, should_continue)));
    let broken = result
        .unwrap_or_else(|panic| Err(BrokenRule::new("no-panic", text_of_panic(panic.as_ref()))))
        .err();
    let Stage { trace, event_count, now, calls, recording, .. } = stage;
    let recorded = recording.map(|it| it.finish::<S>(now, script.seed, &calls, broken.as_ref()));
    Report {
        broken,
        trace_hash: trace.hash(),
        event_count,
        virtual_time: now.since(Instant::ZERO),
        lines: trace.lines().map(ToString::to_string).collect(),
        calls,
        recorded,
    }
}

impl<'s, S: System> Stage<'s, S> {
    fn new(system: &'s S, script: &'s Script<S::Operation>, is_recorded: bool) -> Self {
        let root = Prng::new(script.seed);
        let ids: Vec<MemberId> = (1..=script.config.servers).map(MemberId).collect();
        let mut disk_prng = root.fork("disks");
        let host = |id: &MemberId| {
            let drawn = DiskCosts::draw(&mut disk_prng);
            let costs = if script.config.free_disks { DiskCosts::FREE } else { drawn };
            (*id, Host::new(SimDisk::new(&format!("server{id}"), costs)))
        };
        let hosts = ids.iter().map(host).collect();
        let mut clients: BTreeMap<u64, ClientState<S>> = BTreeMap::new();
        for line in &script.lines {
            let state = clients.entry(line.client).or_insert_with(|| ClientState {
                client: system.client(line.client),
                lines: VecDeque::new(),
                pending_call: None,
                wake_at: None,
            });
            state.lines.push_back(line.clone());
        }
        let recording = is_recorded.then(|| Recording::new(&ids, clients.keys().copied()));
        Self {
            system,
            faults: &script.faults,
            now: Instant::ZERO,
            heap: EventHeap::new(),
            ids,
            hosts,
            clients,
            calls: Vec::new(),
            moment: 0,
            network: Network::new(script.config.network),
            net_prng: root.fork("network"),
            crash_prng: root.fork("crashes"),
            system_prng: root.fork("system"),
            trace: Trace::new(if is_recorded { usize::MAX } else { 0 }),
            event_count: 0,
            is_repaired: false,
            recording,
        }
    }

    fn run(
        &mut self,
        script: &Script<S::Operation>,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<(), BrokenRule> {
        for id in self.ids.clone() {
            self.start(id);
        }
        let clients: Vec<u64> = self.clients.keys().copied().collect();
        for client in clients {
            self.schedule_next(client);
        }
        for (item, timed) in self.faults.iter().enumerate() {
            self.heap.push(timed.at, Event::Fault(item));
        }
        let repaired_at = Instant::ZERO + script.config.faults_until;
        self.heap.push(repaired_at, Event::RepairAll);
        while !(self.is_repaired && self.clients.values().all(ClientState::is_done)) {
            if repaired_at + RESPONSE_TIMEOUT < self.now {
                let waiting = self.clients.iter().find(|(_, state)| !state.is_done());
                let client = waiting.map_or(0, |(client, _)| *client);
                let detail = format!("client {client} never received a response");
                return Err(BrokenRule::new("progress", detail));
            }
            if self.event_count > EVENT_COUNT_MAX {
                return Err(BrokenRule::new("play-ends", "too many events"));
            }
            if self.event_count.is_multiple_of(CANCEL_CHECK_INTERVAL) && !should_continue() {
                return Err(BrokenRule::new("play-ends", "the play was cancelled"));
            }
            self.step()?;
        }
        self.system.judge(&self.calls)
    }

    fn step(&mut self) -> Result<(), BrokenRule> {
        let Some((at, event)) = self.heap.pop() else {
            return Err(BrokenRule::new("progress", "the event queue is empty"));
        };
        self.now = at;
        self.event_count += 1;
        match event {
            Event::Arrival { from, to, message, sent } => self.on_arrival(from, to, message, sent),
            Event::Free { server, incarnation } => {
                if self.hosts[&server].incarnation == incarnation {
                    self.serve_waiting(server);
                }
            }
            Event::Wake { end } => self.on_wake(end),
            Event::Ask { client } => self.invoke_next(client),
            Event::Fault(item) if !self.is_repaired => {
                let fault = &self.faults[item].fault;
                self.trace.record(at, None, "fault", item as u64, || fault.to_string());
                self.note(None, "Fault", &fault.to_string());
                self.inject(fault);
            }
            Event::Fault(_) => {}
            Event::Restart { server } => self.start(server),
            Event::RepairAll => self.mend(),
        }
        let up = self.hosts.iter().filter_map(|(id, host)| Some((*id, host.process.as_ref()?)));
        self.system.check(&up.collect())
    }

    fn note(&mut self, end: Option<Endpoint>, kind: &'static str, text: &str) {
        if let Some(recording) = &mut self.recording {
            recording.on_world(self.now, end, kind, text);
        }
    }

    fn host(&mut self, id: MemberId) -> &mut Host<S> {
        self.hosts.get_mut(&id).expect("the server exists")
    }

    // Messages.

    fn send(&mut self, from: Endpoint, to: Endpoint, after: Duration, message: &S::Message) {
        let left_at = self.now + after;
        let arrivals =
            self.network.send(left_at, from, to, size_of::<S::Message>(), &mut self.net_prng);
        let is_damaged = !arrivals.is_empty() && self.network.draw_damage(&mut self.net_prng);
        let arrivals = if is_damaged { Vec::new() } else { arrivals };
        let is_lost = arrivals.is_empty();
        let sent = self.recording.as_mut().and_then(|recording| {
            recording.on_sent(self.now, from, to, &format!("{message:?}"), is_lost)
        });
        for at in arrivals {
            let message = message.clone();
            self.heap.push(at, Event::Arrival { from, to, message, sent });
        }
    }

    fn on_arrival(&mut self, from: Endpoint, to: Endpoint, message: S::Message, sent: Sent) {
        let is_up = match to {
            Endpoint::Server(id) => self.hosts.get(&id).is_some_and(Host::is_up),
            Endpoint::Client(client) => self.clients.contains_key(&client),
        };
        let is_delivered = is_up && self.network.is_open(from, to);
        if let (Some(recording), Some(sent)) = (&mut self.recording, sent) {
            recording.on_arrived(self.now, to, sent, !is_delivered);
        }
        if !is_delivered {
            return;
        }
        let text = format!("{message:?}");
        self.trace.record(self.now, Some(to), "hear", digest(text.as_bytes()), || {
            format!("from {from} {text}")
        });
        let input = Input::Message { from, message };
        match to {
            Endpoint::Server(id) => {
                self.host(id).waiting.push_back(input);
                self.serve_waiting(id);
            }
            Endpoint::Client(client) => self.act(client, input),
        }
    }

    // Clients.

    fn schedule_next(&mut self, client: u64) {
        let state = &self.clients[&client];
        if let Some(line) = state.lines.front() {
            self.heap.push(self.now + line.after, Event::Ask { client });
        }
    }

    fn invoke_next(&mut self, client: u64) {
        let state = self.clients.get_mut(&client).expect("the client is in the script");
        let line = state.lines.pop_front().expect("the event was scheduled for this operation");
        state.pending_call = Some(self.calls.len());
        let op = (line.operation.clone(), None);
        self.calls.push(Call { op, called: self.moment, returned: None });
        self.moment += 1;
        let text = line.operation.to_string();
        let end = Some(Endpoint::Client(client));
        self.trace.record(self.now, end, "ask", digest(text.as_bytes()), || text.clone());
        if let Some(recording) = &mut self.recording {
            recording.on_invoked(self.now, client, text);
        }
        self.act(client, Input::Ask(line.operation));
    }

    fn act(&mut self, client: u64, input: Input<S>) {
        let end = Endpoint::Client(client);
        let state = self.clients.get_mut(&client).expect("the client is in the script");
        let mut step = Step {
            me: end,
            now: self.now,
            wall_ms: Clock::new(WALL_ORIGIN_MS).wall_ms(self.now),
            servers: &self.ids,
            prng: &mut self.system_prng,
            disk: None,
            effects: Effects::NONE,
        };
        self.system.act(&mut state.client, input, &mut step);
        let effects = step.effects;
        if let Some(after) = effects.wake_after {
            state.wake_at = Some(self.now + after);
            self.heap.push(self.now + after, Event::Wake { end });
        }
        let answered = effects.answer.and_then(|answer| Some((answer, state.pending_call.take()?)));
        if answered.is_some() {
            state.wake_at = None;
        }
        for (to, message) in &effects.sends {
            self.send(end, *to, Duration::ZERO, message);
        }
        if let Some((answer, call)) = answered {
            self.on_answer(client, call, answer);
        }
    }

    fn on_answer(&mut self, client: u64, call: usize, answer: S::Answer) {
        let text = format!("{answer:?}");
        let end = Some(Endpoint::Client(client));
        self.trace.record(self.now, end, "answer", digest(text.as_bytes()), || text.clone());
        if let Some(recording) = &mut self.recording {
            recording.on_completed(self.now, call, text);
        }
        self.calls[call].returned = Some(self.moment);
        self.calls[call].op.1 = Some(answer);
        self.moment += 1;
        self.schedule_next(client);
    }

    fn on_wake(&mut self, end: Endpoint) {
        match end {
            Endpoint::Server(id) => self.serve_waiting(id),
            Endpoint::Client(client) => {
                let now = self.now;
                let state = self.clients.get_mut(&client).expect("the client is in the script");
                if state.wake_at.take_if(|at| *at <= now).is_some() {
                    self.act(client, Input::Wake);
                }
            }
        }
    }

    // Servers.

    /// Delivers a server's expired timer and queued inputs, one at a time.
    fn serve_waiting(&mut self, id: MemberId) {
        loop {
            let now = self.now;
            let host = self.host(id);
            if !host.is_up() || host.is_paused || now < host.busy_until {
                return;
            }
            let clock = host.clock.monotonic(now);
            let is_woken = host.wake_at.take_if(|at| *at <= clock).is_some();
            let input = if is_woken { Some(Input::Wake) } else { host.waiting.pop_front() };
            let Some(input) = input else {
                return self.schedule_wake(id);
            };
            self.serve(id, Some(input));
        }
    }

    fn schedule_wake(&mut self, id: MemberId) {
        let host = &self.hosts[&id];
        if let Some(at) = host.wake_at {
            let at = host.clock.world_at(at);
            if at != Instant::NEVER {
                self.heap.push(at.max(self.now), Event::Wake { end: Endpoint::Server(id) });
            }
        }
    }

    fn start(&mut self, id: MemberId) {
        if self.hosts[&id].is_up() {
            return;
        }
        self.host(id).incarnation += 1;
        let incarnation = self.hosts[&id].incarnation;
        let end = Some(Endpoint::Server(id));
        self.trace.record(self.now, end, "start", incarnation, String::new);
        self.serve(id, None);
        if self.hosts[&id].is_up() {
            self.note(end, "Start", "");
            self.serve_waiting(id);
        }
    }

    /// Passes `input` to a server, or starts the server if `input` is `None`.
    fn serve(&mut self, id: MemberId, input: Option<Input<S>>) {
        let now = self.now;
        let host = self.hosts.get_mut(&id).expect("the server exists");
        let mut step = Step {
            me: Endpoint::Server(id),
            now: host.clock.monotonic(now),
            wall_ms: host.clock.wall_ms(now),
            servers: &self.ids,
            prng: &mut self.system_prng,
            disk: Some(&host.disk),
            effects: Effects::NONE,
        };
        let done = match (input, &mut host.process) {
            (Some(input), Some(process)) => {
                self.system.serve(process, input, &mut step).map(|()| None)
            }
            _ => self.system.start(&mut step).map(Some),
        };
        let Effects { sends, wake_after, .. } = step.effects;
        let cost = host.disk.take_cost();
        let has_crashed = host.disk.has_lost_power();
        let (Ok(started), false) = (done, has_crashed) else {
            let is_power_lost = has_crashed || self.crash_prng.chance(1, 2);
            self.end_process(id, is_power_lost, if has_crashed { "Crash" } else { "DiskFailed" });
            self.heap.push(now + RESTART_AFTER, Event::Restart { server: id });
            return;
        };
        host.process = started.or_else(|| host.process.take());
        if let Some(after) = wake_after {
            host.wake_at = Some(host.clock.monotonic(now) + after);
        }
        if !cost.is_zero() {
            host.busy_until = now + cost;
            let free = Event::Free { server: id, incarnation: host.incarnation };
            self.heap.push(now + cost, free);
        }
        for (to, message) in &sends {
            self.send(Endpoint::Server(id), *to, cost, message);
        }
    }

    fn end_process(&mut self, id: MemberId, is_power_lost: bool, kind: &'static str) {
        let policy = CrashPolicy::draw(&mut self.crash_prng);
        let mut prng = self.crash_prng.fork("loss");
        let end = Some(Endpoint::Server(id));
        self.trace.record(self.now, end, "end", u64::from(is_power_lost), || kind.to_owned());
        self.note(end, kind, "");
        let host = self.host(id);
        if is_power_lost {
            host.disk.crash(&mut prng, policy);
        } else {
            host.disk.sever();
        }
        host.end();
    }

    // Faults.

    fn targets(&self, target: Target) -> Vec<MemberId> {
        self.ids
            .iter()
            .copied()
            .filter(|id| [Target::All, Target::Server(*id)].contains(&target))
            .collect()
    }

    fn each(&mut self, target: Target, act: impl Fn(&mut Self, MemberId)) {
        self.targets(target).into_iter().for_each(|id| act(self, id));
    }

    fn inject(&mut self, fault: &Fault) {
        match fault {
            Fault::Crash(target) => self.each(*target, |stage, id| stage.stop(id, true)),
            Fault::Kill(target) => self.each(*target, |stage, id| stage.stop(id, false)),
            Fault::Restart(target) => self.each(*target, Self::start),
            Fault::Pause(target) => self.each(*target, |stage, id| stage.pause(id, false)),
            Fault::Suspend(target) => self.each(*target, |stage, id| stage.pause(id, true)),
            Fault::Resume(target) => self.each(*target, Self::resume),
            _ => {
                let targets = fault.target().map(|target| self.targets(target)).unwrap_or_default();
                fault.apply_to_network(&mut self.network, self.now, &self.ids, &targets);
                for id in targets {
                    let now = self.now;
                    let host = self.host(id);
                    if !fault.apply_to_disk(&host.disk)
                        && fault.apply_to_clock(&mut host.clock, now)
                    {
                        self.schedule_wake(id);
                    }
                }
            }
        }
    }

    fn stop(&mut self, id: MemberId, is_power_lost: bool) {
        if self.hosts[&id].is_up() {
            let kind = if is_power_lost { "Crash" } else { "Kill" };
            self.end_process(id, is_power_lost, kind);
        }
    }

    fn pause(&mut self, id: MemberId, stops_clock: bool) {
        let now = self.now;
        let host = self.host(id);
        host.is_paused = host.is_up();
        if stops_clock {
            host.clock.set_stopped(now, true);
        }
    }

    fn resume(&mut self, id: MemberId) {
        let now = self.now;
        let host = self.host(id);
        host.clock.set_stopped(now, false);
        host.is_paused = false;
        self.serve_waiting(id);
    }

    fn mend(&mut self) {
        self.is_repaired = true;
        self.trace.record(self.now, None, "mend", 0, String::new);
        self.note(None, "Heal", "all faults are repaired");
        self.network.heal();
        for id in self.ids.clone() {
            self.network.reconnect(Endpoint::Server(id));
            self.hosts[&id].disk.clear_crash_point();
            self.hosts[&id].disk.mend();
            self.inject(&Fault::Drift { target: Target::Server(id), rate_ppm: RATE_PPM });
            self.resume(id);
            self.start(id);
        }
    }
}
