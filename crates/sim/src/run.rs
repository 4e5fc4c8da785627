//! One run from its seed to its verdict: faults, healing, convergence, history.

pub(crate) mod live;
pub(crate) mod scenario;
pub(crate) mod simulation;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use kvraft_base::{Index, Instant, MemberId, Members, Revision};
use kvraft_history::{History, HistoryEvent, OpName, Role, Searched, StoreState, search};
use kvraft_kv::{Answer, Query, RangeRequest};
use kvraft_trace::run::Run;

use crate::{
    checks::history as verdict,
    run::{
        scenario::Scenario,
        simulation::{Phase, TICK},
    },
    types::{
        config::Choices,
        sometimes::Sometimes,
        violation::{Check, Violation},
    },
    workloads::{
        clients::operations::{as_server, shown},
        service as last_client,
    },
    world::server::{Lifecycle, members},
};

use super::world::{Event, World};

/// The linearizability search covers only this many events at the start of a history.
const SEARCH_EVENT_COUNT_MAX: usize = 600;

/// The linearizability search gives up after this many attempts to order an operation.
const SEARCH_STEP_COUNT_MAX: u64 = 10_000;

/// The number of events between calls of the caller's `may_continue`.
pub(crate) const EVENTS_BETWEEN_POLLS: u64 = 4_096;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The scenario that determined the run.
    pub scenario: Scenario,
    /// The first violation.
    pub violation: Option<Violation>,
    /// The hash of all events. Identical runs have the same hash.
    pub trace_hash: u64,
    /// Events handled.
    pub event_count: u64,
    /// Virtual time passed.
    pub virtual_time: Duration,
    /// The number of operations that the plan's clients invoked.
    pub operation_count: u64,
    /// The number of committed entries.
    pub entry_count: u64,
    /// Elections won.
    pub leader_count: u64,
    /// The last committed configuration.
    pub members: Members,
    /// The result of the black-box linearizability search, if it ran on this history.
    pub searched: Option<Searched>,
    /// The clients' requests and responses.
    pub history: History,
    /// The operations that demonstrate the violation, if it concerns their responses.
    pub blamed: Vec<OpName>,
    /// Coverage counters.
    pub sometimes: Sometimes,
    /// The last events, formatted in columns, if text was requested.
    pub last_events: Vec<String>,
}

impl Report {
    /// Asserts that the run has no violation, for tests.
    ///
    /// # Panics
    /// Panics on a violation, and prints it with the last events and the plan that reproduces the
    /// run.
    #[track_caller]
    pub fn assert_clean(&self) {
        let Some(violation) = &self.violation else { return };
        let (seed, plan) = (self.scenario.seed, &self.scenario.plan);
        panic!("seed {seed}: {violation}\n{}\nplan: {plan}", self.last_events.join("\n"));
    }
}

/// Runs a seed. The same seed and choices give the same outcome, always.
#[must_use]
pub fn run(seed: u64, choices: Choices) -> Report {
    run_scenario(Scenario::draw(seed, choices), &|| true)
}

/// Runs a seed like [`run`], and periodically calls `may_continue`. This lets the caller enforce a
/// time limit, since the simulator has no real clock.
#[must_use]
pub fn run_bounded(seed: u64, choices: Choices, may_continue: &dyn Fn() -> bool) -> Report {
    run_scenario(Scenario::draw(seed, choices), may_continue)
}

/// Runs a seed twice and returns the first differing event of each run. Returns `None` if the runs
/// are identical, as determinism guarantees.
#[must_use]
pub fn first_difference(seed: u64, choices: Choices) -> Option<String> {
    let choices = Choices { trace_line_count: usize::MAX, ..choices };
    let (left, right) = (run(seed, choices), run(seed, choices));
    difference(&left, &right)
}

fn difference(left: &Report, right: &Report) -> Option<String> {
    let (left, right) = (&left.last_events, &right.last_events);
    let parted = (0..left.len().max(right.len())).find(|at| left.get(*at) != right.get(*at))?;
    let none = "(end of trace)".to_owned();
    let of = |lines: &Vec<String>| lines.get(parted).unwrap_or(&none).clone();
    Some(format!("{}\n{}", of(left), of(right)))
}

/// Runs a drawn or edited scenario, and periodically calls `may_continue`.
#[must_use]
pub fn run_scenario(scenario: Scenario, may_continue: &dyn Fn() -> bool) -> Report {
    run_and_record(scenario, may_continue, false).report
}

/// Runs a scenario like [`run_scenario`], and records it for the viewer. The recording is `None` if
/// the world could not be created.
#[must_use]
pub fn record_scenario(scenario: Scenario) -> (Report, Option<Run>) {
    let PlanRun { report, recording, .. } = run_plan(scenario, true);
    (report, recording)
}

/// The result of [`run_plan`].
#[derive(Debug)]
#[non_exhaustive]
pub struct PlanRun {
    /// The verdict and the history.
    pub report: Report,
    /// The recording, if one was requested and the cluster could be set up.
    pub recording: Option<Run>,
    /// One message for each item of the plan that was not carried out as written.
    pub notes: Vec<String>,
}

/// Runs a scenario as [`run_scenario`] does, and also reports the items that had no effect.
#[must_use]
pub fn run_plan(scenario: Scenario, is_recorded: bool) -> PlanRun {
    run_and_record(scenario, &|| true, is_recorded)
}

fn run_and_record(
    scenario: Scenario,
    may_continue: &dyn Fn() -> bool,
    is_recorded: bool,
) -> PlanRun {
    let mut world = match World::new(&scenario) {
        Ok(world) => world,
        Err(violation) => {
            let report = Report::of_failed_setup(scenario, violation);
            return PlanRun { report, recording: None, notes: Vec::new() };
        }
    };
    if is_recorded {
        world.start_recording();
    }
    // Treat a panic as a violation, so that a sweep continues after its first finding.
    let result = catch_unwind(AssertUnwindSafe(|| world.run(may_continue)));
    let violation = result.unwrap_or_else(|panic| Err(world.on_panic(panic.as_ref()))).err();
    // Detach the disks, because dropping a table writes to its disk. A crashed server must not
    // write, and for a running server the write is wasted work.
    world.sever_all();
    let recording = world.recording.take();
    let recorded = recording.map(|one| one.finish(&world, scenario.seed, violation.as_ref()));
    let last = last_client::number(&world.plan);
    let asked = world.evidence.history.of_clients(1..last);
    world.sometimes.on_history(&asked);
    if violation.is_some() {
        world.place_operations();
    }
    let notes = world.finish_plan_notes();
    let report = Report {
        scenario,
        violation,
        trace_hash: world.trace.hash(),
        event_count: world.event_count,
        virtual_time: world.now.since(Instant::ZERO),
        operation_count: asked.operation_count(),
        entry_count: world.checks.agreed().len() as u64,
        leader_count: world.checks.leader_count() as u64,
        members: Members::clone(&world.checks.committed_members().1),
        searched: world.evidence.searched,
        history: world.evidence.history,
        blamed: world.evidence.blamed,
        sometimes: world.sometimes,
        last_events: world.trace.lines().map(ToString::to_string).collect(),
    };
    PlanRun { report, recording: recorded, notes }
}

impl Report {
    fn of_failed_setup(scenario: Scenario, violation: Violation) -> Self {
        Self {
            violation: Some(violation),
            trace_hash: 0,
            event_count: 0,
            virtual_time: Duration::ZERO,
            operation_count: 0,
            entry_count: 0,
            leader_count: 0,
            members: members(scenario.config.servers),
            searched: None,
            history: History::new(),
            blamed: Vec::new(),
            sometimes: Sometimes::default(),
            scenario,
            last_events: Vec::new(),
        }
    }
}

impl World {
    fn run(&mut self, may_continue: &dyn Fn() -> bool) -> Result<(), Violation> {
        let mut phase = Phase::begin(self);
        // Safety: the plan injects faults, and no invariant may be violated. Then liveness: no new
        // faults occur, and client requests must complete.
        while phase.step(self).map_err(|violation| self.cold_rot.explain(violation))? {
            if self.event_count.is_multiple_of(EVENTS_BETWEEN_POLLS) && !may_continue() {
                return Err(Violation::new(Check::RunEnds, "the time limit per seed was exceeded"));
            }
        }
        Ok(())
    }

    pub(crate) fn server_ids(&self) -> Vec<MemberId> {
        self.servers.keys().copied().collect()
    }

    pub(crate) fn on_tick(&mut self) {
        self.abandon_stranded_founders();
        self.check_syncing();
        self.find_repaired();
        self.track_cold_rot();
        self.provoke_divergence();
        self.try_backup();
        self.step_policies();
        self.step_machines();
        self.after(TICK, Event::Tick);
    }

    /// Whether there is a leader, no membership change is pending, all members have applied
    /// everything, all clients are done, and the cluster has the newest version that all support.
    /// Servers that permanently lost their disk are exempt.
    pub(crate) fn has_converged(&self) -> bool {
        let end = Index(self.checks.agreed().len() as u64);
        let (_, members) = self.checks.committed_members();
        let has_all = |id: &MemberId| {
            self.servers.lanes(*id).is_some_and(|lanes| {
                !lanes.machine.is_loading()
                    && lanes.machine.kv().applied().index == end
                    && lanes.node.raft().last().index == end
            })
        };
        let is_lost = |id: &MemberId| self.is_lost(*id);
        self.clients.values().all(crate::workloads::clients::client::Client::is_done)
            && self.states.lease_count() == 0
            && !self.cold_rot.is_outstanding()
            && self.leader().is_some_and(|leader| members.contains(leader))
            && !members.is_joint()
            && !members.learners().iter().any(|it| it.promote && !is_lost(&it.id))
            && members.ids().iter().all(|id| is_lost(id) || has_all(id))
            && self.is_raised()
            && self.watchers.have_received(self.states.revision())
            && self.are_policies_idle()
            && self.have_all_rejoined()
    }

    /// Whether the server and its disk are permanently lost.
    pub(crate) fn is_lost(&self, id: MemberId) -> bool {
        self.servers.get(&id).is_some_and(|server| server.lifecycle == Lifecycle::Destroyed)
    }

    pub(crate) fn describe_state(&self, after: Duration) -> String {
        let end = self.checks.agreed().len();
        let (_, members) = self.checks.committed_members();
        let version = self.checks.cluster_version();
        let mut text = format!(
            "after {after:?}: {end} committed entries, members {members}, cluster version \
             {version};"
        );
        for server in self.servers.values() {
            match &server.lanes {
                None => text.push_str(&format!(" server {} is down;", server.id)),
                Some(lanes) => {
                    let applied = lanes.machine.kv().applied();
                    let status = lanes.node.status();
                    text.push_str(&format!(" {status:?}, applied {applied};"));
                }
            }
        }
        let lease_count = self.states.lease_count();
        text.push_str(&format!(" {lease_count} leases; {};", self.watchers.describe()));
        for client in self.clients.values().filter(|client| !client.is_done()) {
            text.push_str(&format!(" {};", client.describe()));
        }
        text
    }

    /// Adds the operations' log positions to the history of a run that ended before the final
    /// checks, so that the history can be checked later.
    fn place_operations(&mut self) {
        let history = &self.evidence.history;
        let is_placed = |event: &HistoryEvent| matches!(event, HistoryEvent::Placed { place, .. } if place.role == Role::Executed);
        if history.events().iter().any(is_placed) {
            return;
        }
        for (name, place) in verdict::places(self.checks.agreed(), &self.evidence) {
            self.evidence.history.place(self.now, name, place);
        }
    }

    /// Checks the complete history and the final states.
    pub(crate) fn judge(&mut self) -> Result<(), Violation> {
        self.sometimes += self.checks.counts;
        self.sometimes.overflows += self.network.stats().overflowed_count;
        let judged = verdict::check(self.checks.agreed(), &mut self.evidence, self.now)?;
        self.sometimes.duplicates += judged.duplicate_count;
        self.sometimes.expired += judged.expired_count;
        self.operators.change_requests.judge(|position| self.checks.is_committed_at(position))?;
        self.search()?;
        self.check_final_states(&judged.state)
    }

    /// Runs the black-box linearizability search on a prefix of the history. A prefix of a
    /// linearizable history is linearizable.
    fn search(&mut self) -> Result<(), Violation> {
        if !self.config.searched {
            return Ok(());
        }
        self.sometimes.searched += 1;
        let history = self.evidence.history.prefix(SEARCH_EVENT_COUNT_MAX);
        match self.evidence.searched.insert(search(&history, SEARCH_STEP_COUNT_MAX)) {
            Searched::Violation(detail) => Err(Violation::new(Check::LinearizableSearch, &*detail)),
            Searched::Linearizable | Searched::Unknown => Ok(()),
        }
    }

    /// Checks that every server's store equals the result of applying the history to an empty
    /// store.
    fn check_final_states(&self, expected: &StoreState) -> Result<(), Violation> {
        let mut hashes = Vec::new();
        for id in self.members_in_use() {
            let server = &self.servers[&id];
            let Some(lanes) = &server.lanes else { continue };
            // This final check reads the disk without the server's repair, so mend the bad sectors
            // that the server never read. Damage that it detected must already be repaired.
            let [damaged_record_count, ..] = lanes.table.damage_status().piece_counts;
            if damaged_record_count == 0 {
                server.disk.mend_sectors();
            }
            let kv = lanes.machine.kv();
            let damaged =
                |damage| Violation::new(Check::Recovery, format!("server {}: {damage}", server.id));
            let ask = |query| kv.query(lanes.machine.reader(), &as_server(query)).map_err(damaged);
            let all = bytes::Bytes::from_static(b"\0");
            let range =
                RangeRequest { key: all.clone(), range_end: all, ..RangeRequest::default() };
            if let Ok(Answer::Range(mut range)) = ask(Query::Range(range))? {
                crate::workloads::clients::operations::load_deferred(&lanes.machine, &mut range)
                    .map_err(damaged)?;
                let is_equal = range.kvs.len() == expected.shown().len()
                    && range.kvs.iter().map(shown).zip(expected.shown()).all(|(l, r)| l == *r);
                if !is_equal || range.revision.0 != expected.revision() {
                    let detail = format!("server {} differs from the replayed log", server.id);
                    return Err(Violation::new(Check::Convergence, detail));
                }
            }
            if let Ok(Answer::HashKv(hash)) = ask(Query::HashKv { revision: Revision(0) })? {
                hashes.push((server.id, hash.hash));
            }
            self.states.check_index(kv, lanes.machine.reader()).map_err(|detail| {
                Violation::new(Check::StateIsReplayed, format!("server {id}: {detail}"))
            })?;
        }
        match hashes.iter().find(|(_, hash)| *hash != hashes[0].1) {
            None => Ok(()),
            Some((id, _)) => {
                let detail = format!("servers {} and {id} have different hashes", hashes[0].0);
                Err(Violation::new(Check::Convergence, detail))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::MemberId;

    use super::{Choices, Scenario, World, difference, first_difference, run, run_bounded};
    use crate::{History, judge};

    #[test]
    fn difference_shows_the_first_event_that_differs() {
        let choices = Choices { ops_max: 3, ..Choices::default() };
        assert_eq!(first_difference(1, choices), None);
        let choices = Choices { trace_line_count: 100, ..choices };
        let shown = difference(&run(1, choices), &run(2, choices)).expect("two seeds differ");
        assert_eq!(shown.lines().count(), 2);
    }

    /// The violation for a panic names the server and component that were running, because the
    /// panic message alone does not identify them.
    #[test]
    fn a_panic_names_the_server_whose_code_ran() {
        let mut world = World::new(&Scenario::draw(1, Choices::default())).unwrap();
        assert_eq!(world.on_panic(&"boom").to_string(), "no-panic: boom");
        world.running = Some((MemberId(1), "journal"));
        assert_eq!(world.on_panic(&"boom").to_string(), "no-panic: server 1, journal: boom");
    }

    /// A run that takes too long is stopped and reports that. Its history is still valid.
    #[test]
    fn run_stops_at_the_time_limit() {
        let choices = Choices { ops_max: 60, servers: Some(5), ..Choices::default() };
        let ended = (0..10).map(|seed| run_bounded(seed, choices, &|| false));
        let ended = ended.filter(|report| report.violation.is_some());
        let mut placed_count = 0;
        for report in ended {
            assert_eq!(report.violation.unwrap().check.name(), "run-ends");
            let history = History::from_logs(&report.history.to_jsonl()).unwrap();
            assert_eq!(history, report.history);
            let judgement = judge(&history, 1);
            assert_eq!(judgement.witness, [""; 0], "seed {}", report.scenario.seed);
            placed_count += usize::from(judgement.is_placed && judgement.known_count > 0);
        }
        assert!(placed_count > 0);
    }
}
