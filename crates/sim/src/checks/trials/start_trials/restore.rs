//! Runs servers that have `restore-from` set, with crashes, lost volumes, late members, wrong
//! clocks and outdated responses. Only the ids of their files are simulated.
//!
//! Invariants:
//! - the backup is read only while no server has data, and all that start have the same data;
//! - no member starts twice on one copy, and the first starts only once all have held that copy;
//! - each restored cluster has a new id, and starts above all revisions that were served;
//! - once the faults end, every member starts that has kept its volume since it held the copy. If
//!   no server has data, all start.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{ClusterId, MemberId, Members, Prng, Reader, Revision, Writer, majority};
use kvraft_replica::{
    PeerIdentity,
    startup::{
        DerivedIds, InboundPeers, ListedMember, Responses, Restore, RestoreReport, RestoreStep,
        RestoredCopy, RunningPeer,
    },
};

use super::scene::{address_of, settings_of, with_infos};
use crate::{wording::plain, world::CLUSTER};

/// The number of steps of each member with faults, and the number that suffices afterwards.
const ROUND_COUNTS: (u64, u64) = (80, 20);
const LATER_ADDRESS: &str = "later:2380";
const DAY_MS: u64 = 86_400_000;
const STEP_MS: u64 = 1000;
/// The revisions that a running cluster serves during one step.
const STEP_REVISION_COUNT: i64 = 50_000;
/// The data of a cluster that was restored with a bump of 10^9.
const ORIGINAL: RestoredCopy =
    RestoredCopy { attempt: 0, cluster: CLUSTER, founding: 1, revision: Revision(1_000_000_002) };

#[derive(Debug, Default)]
struct Machine {
    report: RestoreReport,
    /// The data on which the server runs.
    data: Option<RestoredCopy>,
    /// The founding ids of all copies that this volume has held.
    held: BTreeSet<u64>,
    /// The time since which the process runs, or `None` if it is down.
    started_at_ms: Option<u64>,
    /// The step that is decided, but not carried out yet.
    pending: Option<RestoreStep>,
    clock_error_ms: i64,
    inbound: InboundPeers,
}

impl Machine {
    fn crash(&mut self) {
        self.started_at_ms = None;
        self.pending = None;
        self.report.attempt = 0;
        self.inbound = InboundPeers::default();
    }
}

/// A member with data that is not an initial one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LaterMember {
    /// It connects once to each process, after this time.
    CallsOnce(Duration),
    /// It is down, and `join-peers` has its address.
    Silent,
}

#[derive(Debug)]
struct Trial {
    restore: Restore,
    machines: Vec<Machine>,
    later: Option<LaterMember>,
    /// The settings that a process gets when it starts.
    settings: u64,
    /// The settings with which each copy was read.
    read_with: BTreeMap<u64, u64>,
    now_ms: u64,
    served: Revision,
    /// The machines that have ever held each copy, and those that have started on it.
    holders: BTreeMap<u64, BTreeSet<usize>>,
    started: BTreeMap<u64, BTreeSet<usize>>,
    cluster_ids: BTreeSet<ClusterId>,
}

/// Returns the number of restores that were completed.
pub(super) fn try_restores(prng: &mut Prng) -> Result<u64, String> {
    let mut trial = Trial::draw(prng);
    trial.run(prng).map_err(|problem| format!("{problem}: {}", plain(&trial)))?;
    Ok(trial.started.len() as u64)
}

impl Trial {
    fn draw(prng: &mut Prng) -> Self {
        let count = prng.one_of(&[1, 2, 3, 3, 3, 5]);
        let members = with_infos(&Members::new((1..=count).map(MemberId)).expect("it has a voter"));
        let derived = Some(DerivedIds {
            cluster: CLUSTER,
            unsalted_cluster: CLUSTER,
            member: MemberId(1),
            members: members.clone(),
            salted: members.ids(),
            addresses: BTreeMap::new(),
            etcd_member: None,
        });
        let wrong_clock = MemberId(prng.between(1, 2 * count));
        let draw_machine = |member| {
            let error_ms = prng.one_of(&[-20_000, -1, 1, 20_000]) * DAY_MS.cast_signed();
            Machine {
                report: RestoreReport { member, directory: prng.next_u64(), ..Default::default() },
                data: prng.chance(1, 6).then_some(ORIGINAL),
                clock_error_ms: if count > 1 && member == wrong_clock { error_ms } else { 0 },
                ..Machine::default()
            }
        };
        let machines = members.ids().into_iter().map(draw_machine).collect();
        let calls = LaterMember::CallsOnce(Duration::from_secs(prng.between(1, 9)));
        let later = prng.one_of(&[calls, LaterMember::Silent]);
        // With two members, a wrong clock would leave only the stated revision.
        let is_stated = count != 2 && prng.chance(1, 4);
        Self {
            restore: Restore {
                cluster: CLUSTER,
                members,
                derived,
                start_revision: is_stated.then_some(Revision(2_000_000_000)),
                accepts_remote_peers: true,
            },
            machines,
            later: prng.chance(1, 8).then_some(later),
            settings: 0,
            read_with: BTreeMap::new(),
            now_ms: prng.between(20_500, 50_000) * DAY_MS,
            served: ORIGINAL.revision,
            holders: BTreeMap::new(),
            started: BTreeMap::new(),
            cluster_ids: [CLUSTER].into(),
        }
    }

    fn run(&mut self, prng: &mut Prng) -> Result<(), String> {
        let count = self.machines.len();
        for _ in 0..prng.between(1, ROUND_COUNTS.0) {
            for at in 0..count {
                self.inject_fault(at, prng);
                let is_committing =
                    matches!(self.machines[at].pending, Some(RestoreStep::Commit(_)));
                if prng.chance(if is_committing { 1 } else { 4 }, 5) {
                    self.step(at, prng, true)?;
                }
            }
        }
        let had_later_member = self.later.take().is_some();
        for machine in &mut self.machines {
            machine.clock_error_ms = 0;
            if had_later_member || machine.report.settings != self.settings {
                machine.crash();
            }
        }
        for _ in 0..ROUND_COUNTS.1 {
            (0..count).try_for_each(|at| self.step(at, prng, false))?;
        }
        let data = self.data().ok_or("a restore does not end")?;
        let has_quorum = self.data_count() >= majority(count);
        let is_stuck =
            |it: &Machine| it.data.is_none() && (has_quorum || it.held.contains(&data.founding));
        match self.machines.iter().any(is_stuck) {
            true => Err("a member does not start".to_owned()),
            false => Ok(()),
        }
    }

    fn inject_fault(&mut self, at: usize, prng: &mut Prng) {
        let machine = &mut self.machines[at];
        let has_files = machine.data.is_some() || machine.report.copy.is_some();
        let loses_volume = prng.chance(1, if has_files { 25 } else { 200 });
        if loses_volume {
            machine.report.directory = prng.next_u64();
            machine.report.copy = None;
            machine.data = None;
            machine.held.clear();
        }
        if loses_volume || prng.chance(1, 50) {
            machine.crash();
        }
        if prng.chance(1, 300) {
            self.settings = prng.next_u64();
        }
    }

    fn data(&self) -> Option<RestoredCopy> {
        self.machines.iter().find_map(|machine| machine.data)
    }

    fn data_count(&self) -> usize {
        self.machines.iter().filter(|machine| machine.data.is_some()).count()
    }

    fn report(&self, machine: &Machine) -> RestoreReport {
        let wall_ms = self.now_ms.saturating_add_signed(machine.clock_error_ms);
        let mut writer = Writer::new();
        RestoreReport { wall_ms, ..machine.report }.encode(&mut writer);
        RestoreReport::decode(&mut Reader::new(writer.finish())).expect("the report is intact")
    }

    fn query(&self, own: usize, mut fails: impl FnMut() -> bool) -> Responses {
        let mut responses = Responses::default();
        for (_, machine) in self.machines.iter().enumerate().filter(|(at, _)| *at != own) {
            let address = address_of(machine.report.member);
            match machine.data {
                _ if machine.started_at_ms.is_none() || fails() => responses.silent.push(address),
                _ if fails() => responses.unidentified.push(address),
                None => responses.restoring.push((address, self.report(machine))),
                Some(RestoredCopy { cluster, founding, .. }) => {
                    let member = self.restore.member_in(cluster, machine.report.member);
                    let identity = PeerIdentity { member, founding, ..PeerIdentity::default() };
                    let salted =
                        self.restore.derived.as_ref().and_then(|it| it.members_in(cluster));
                    let members =
                        ListedMember::all(salted.as_ref().unwrap_or(&self.restore.members));
                    responses.running.push(RunningPeer { address, cluster, identity, members });
                }
            }
        }
        if self.later == Some(LaterMember::Silent) {
            responses.silent.push(LATER_ADDRESS.to_owned());
        }
        responses
    }

    /// Starts the process, or carries out its last decision and makes the next one.
    fn step(&mut self, at: usize, prng: &mut Prng, has_faults: bool) -> Result<(), String> {
        self.now_ms += STEP_MS;
        if self.data().is_some() {
            self.served.0 += STEP_REVISION_COUNT;
        }
        let Some(since_ms) = self.machines[at].started_at_ms else {
            self.machines[at].report.settings = self.settings;
            let is_late = has_faults && prng.chance(2, 3);
            self.machines[at].started_at_ms = (!is_late).then_some(self.now_ms);
            return Ok(());
        };
        if let Some(step) = self.machines[at].pending.take() {
            self.carry_out(at, step, prng)?;
        }
        let settings = settings_of(self.machines[at].report.member, self.machines.len());
        if Restore::reason_to_ignore(&settings, self.machines[at].data.is_none()).is_some() {
            return Ok(());
        }
        let inbound = &mut self.machines[at].inbound;
        let earlier = inbound.listen_time;
        let listen_time = Duration::from_millis(self.now_ms - since_ms);
        inbound.listen_time = listen_time;
        inbound.record(&self.restore.members, &[address_of(MemberId(1))]);
        if matches!(self.later, Some(LaterMember::CallsOnce(after)) if earlier < after && after <= listen_time)
        {
            inbound.record(&self.restore.members, &[LATER_ADDRESS.to_owned()]);
        }
        self.decide(at, prng, has_faults)
    }

    fn decide(&mut self, at: usize, prng: &mut Prng, has_faults: bool) -> Result<(), String> {
        let machine = &self.machines[at];
        let responses = self.query(at, || has_faults && prng.chance(1, 30));
        match self.restore.decide(&self.report(machine), &machine.inbound, &responses) {
            RestoreStep::Read(_) if self.data().is_some() || self.later.is_some() => {
                return Err("the backup is read although a server has data".to_owned());
            }
            RestoreStep::Skip if self.data_count() < majority(self.machines.len()) => {
                return Err("a restore is skipped without a cluster to join".to_owned());
            }
            RestoreStep::Skip => self.machines[at].data = self.data(),
            RestoreStep::Wait(wait) => {
                let is_named = |address: &String| wait.to_string().contains(address);
                if responses
                    .silent
                    .first()
                    .is_some_and(|it| it != LATER_ADDRESS && (!is_named(it) || wait.is_routine()))
                {
                    return Err(format!("the log omits a silent member: {wait}"));
                }
            }
            step => self.machines[at].pending = Some(step),
        }
        Ok(())
    }

    fn carry_out(&mut self, at: usize, step: RestoreStep, prng: &mut Prng) -> Result<(), String> {
        match step {
            RestoreStep::Acknowledge(attempt) => self.machines[at].report.attempt = attempt,
            RestoreStep::Read(revision) => {
                let attempt = self.machines[at].report.attempt;
                let founding = prng.next_u64();
                self.read_with.insert(founding, self.machines[at].report.settings);
                let cluster = self.restore.new_cluster_id(prng.next_u64());
                self.store(at, Some(RestoredCopy { attempt, cluster, founding, revision }));
            }
            RestoreStep::Fetch(address, copy) => {
                let offers = |it: &Machine| {
                    address_of(it.report.member) == address
                        && it.report.copy == Some(copy)
                        && it.started_at_ms.is_some()
                        && it.data.is_none()
                };
                self.store(at, self.machines.iter().any(offers).then_some(copy));
            }
            RestoreStep::Commit(copy) => self.commit(at, copy)?,
            RestoreStep::Skip | RestoreStep::Wait(_) => unreachable!("these are never pending"),
        }
        Ok(())
    }

    fn store(&mut self, at: usize, copy: Option<RestoredCopy>) {
        self.machines[at].report.copy = copy;
        if let Some(copy) = copy {
            self.machines[at].held.insert(copy.founding);
            self.holders.entry(copy.founding).or_default().insert(at);
        }
    }

    fn commit(&mut self, at: usize, copy: RestoredCopy) -> Result<(), &'static str> {
        if self.machines[at].report.copy != Some(copy) || self.data().is_some_and(|it| it != copy) {
            return Err("members start on different data");
        }
        if self.holders[&copy.founding].len() < self.machines.len() {
            return Err("a member starts before all have a copy");
        }
        let started = self.started.entry(copy.founding).or_default();
        if !started.insert(at) {
            return Err("a member starts twice on one copy");
        }
        if started.len() == 1 {
            if copy.revision <= self.served || copy.revision.0 >= 1 << 53 {
                return Err("a restore reuses revisions, or exceeds 2^53");
            }
            if !self.cluster_ids.insert(copy.cluster) {
                return Err("a restore reuses a cluster id");
            }
            if self.read_with[&copy.founding] != self.machines[at].report.settings {
                return Err("a cluster starts on a copy that was read with other settings");
            }
            self.served = copy.revision;
        }
        self.machines[at].data = Some(copy);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_restores_are_safe_and_some_are_repeated() {
        let run =
            |seed| try_restores(&mut Prng::new(seed)).unwrap_or_else(|it| panic!("{seed}: {it}"));
        let repeated_count = (0..3000).map(run).filter(|count| *count > 1).count();
        assert!(repeated_count > 100, "{repeated_count}");
    }
}
