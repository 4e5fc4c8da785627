//! One case: the damage, the first start, and the operator's next steps.
//!
//! Invariant: between two steps all servers are stopped. A transcript goes to standard error.

mod checks;
mod steps;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use kvraft_base::Prng;

use crate::{
    Options, api,
    case::{Case, Mutation, Space, Step},
    cluster::Cluster,
    files::Files,
    history::{EARLIER_COUNTS, Record, TEMPLATE_COUNT, WRITES},
    mutation::{Damage, Exemption, exemption, flip_last_write, inflict, outdate},
    observe::{Outcome, State, Tolerance, note_exit, observe},
    report::{Report, Violation},
    strangers::{add_bystanders, add_foreign_entry, add_users_entry},
    template::{self, copy_path, twin_folder},
    volumes,
};

/// A damaged member.
struct Victim {
    index: usize,
    damage: Damage,
    /// The directory before the damage.
    intact: Files,
    /// The directory after the damage.
    damaged: Files,
    /// Whether it has followed a leader since, so that its intact journal is an older copy.
    has_had_leader: bool,
    /// The records that a salvage has saved since this member or a peer last served.
    salvageable: BTreeSet<Record>,
}

pub(crate) struct Trial {
    case: Case,
    prng: Prng,
    cluster: Cluster,
    /// The folder of the data directories. With namespaces, it disappears with this process.
    work: PathBuf,
    victims: Vec<Victim>,
    exemption: Option<Exemption>,
    /// The victims' current space.
    space: Space,
    /// The number of acknowledged writes.
    write_count: usize,
    /// Whether further steps are meaningless, as after a lost write or a new cluster.
    is_finished: bool,
    report: Report,
}

impl Trial {
    /// Copies the template, and damages it.
    pub(crate) fn prepare(options: &Options, seed: u64, first_port: u16) -> Result<Self> {
        let case = options.case(seed);
        let folder = options.case_folder(seed);
        eprintln!("{case}; then {:?}", case.steps);
        let work = folder.join("work");
        if !options.no_namespaces {
            volumes::mount(&work, volumes::AMPLE_BYTES)?;
        }
        let template = template::folder(options, case.setup);
        let mut trial = Self {
            prng: Prng::new(seed).fork("trial"),
            cluster: Cluster::new(options, case.setup, &folder, first_port)?,
            work,
            victims: Vec::new(),
            exemption: None,
            space: case.space,
            write_count: TEMPLATE_COUNT,
            is_finished: false,
            report: Report::default(),
            case,
        };
        for index in 0..trial.case.setup.member_count {
            let member = &mut trial.cluster.servers[index];
            let name = member.name.clone();
            member.data = trial.work.join(&name).join("data");
            fs::create_dir_all(&member.data)?;
            let intact = Files::read(&copy_path(&template, &name, TEMPLATE_COUNT))?;
            if trial.case.victims.contains(&index) {
                trial.damage(index, intact, &template)?;
            } else {
                intact.write(&member.data)?;
            }
        }
        let damages: Vec<_> = trial.victims.iter().map(|victim| &victim.damage).collect();
        trial.exemption = exemption(&trial.case, &damages);
        Ok(trial)
    }

    /// Applies the case's mutation to the files of a member.
    fn mutate(&mut self, index: usize, files: &mut Files, template: &Path) -> Result<Damage> {
        let case = &self.case;
        let members = &self.cluster.servers;
        let name = &members[index].name;
        let prng = &mut self.prng.fork(if case.is_damage_alike { "all" } else { name });
        match case.mutation {
            Mutation::Added => add_users_entry(case.setup, files, prng),
            Mutation::ForeignCluster => {
                let source = copy_path(&twin_folder(template), name, TEMPLATE_COUNT);
                add_foreign_entry(case, files, &Files::read(&source)?, prng)
            }
            Mutation::ForeignMember => {
                let next = &members[(index + 1) % members.len()];
                let source = copy_path(template, &next.name, TEMPLATE_COUNT);
                add_foreign_entry(case, files, &Files::read(&source)?, prng)
            }
            Mutation::Outdated => {
                let mut earlier = Vec::new();
                for count in EARLIER_COUNTS {
                    earlier.push((count, Files::read(&copy_path(template, name, count))?));
                }
                outdate(case, files, &earlier, prng)
            }
            _ => inflict(case, files, prng),
        }
    }

    fn damage(&mut self, index: usize, mut intact: Files, template: &Path) -> Result<()> {
        if self.case.has_lost_tail {
            intact = self.lose_tail(index, intact)?;
        }
        add_bystanders(self.case.setup, &mut intact);
        let mut damaged = intact.clone();
        let damage = self.mutate(index, &mut damaged, template)?;
        let member = &self.cluster.servers[index];
        eprintln!("{}: {}: {}", member.name, damage.path, damage.description);
        match self.space {
            Space::Full { free_kib } => {
                volumes::write_to_full_volume(&damaged, &member.data, free_kib << 10)?;
            }
            Space::Ample | Space::BelowReserve => damaged.write(&member.data)?,
        }
        self.victims.push(Victim {
            index,
            damage,
            intact,
            damaged,
            has_had_leader: false,
            salvageable: BTreeSet::new(),
        });
        Ok(())
    }

    /// Starts a member alone on a damaged last write, and returns its files with the new markers.
    fn lose_tail(&mut self, index: usize, mut files: Files) -> Result<Files> {
        flip_last_write(self.case.setup, &mut files).context("the last write is not found")?;
        files.write(&self.cluster.servers[index].data)?;
        self.cluster.start_founder(index, &[])?;
        self.cluster.retry(|| {
            let client = &self.cluster.servers[index].client;
            ensure!(api::metric(client, "kvraft_log_incomplete")? > 0.0, "the log is complete");
            Ok(())
        })?;
        self.cluster.end_all()?;
        Files::read(&self.cluster.servers[index].data)
    }

    /// Runs the case, and leaves the victims' directories from before and after it in its folder.
    pub(crate) fn run(mut self, keeps_files: bool) -> Result<Report> {
        if let Err(error) = self.take_steps() {
            self.report.fail(Violation::Aborted, format!("{error:#}"));
        }
        if keeps_files || !self.report.violations.is_empty() {
            for victim in &self.victims {
                self.cluster.kill(victim.index);
                let member = &self.cluster.servers[victim.index];
                let kept = |when| self.cluster.folder.join(format!("{}-{when}", member.name));
                victim.damaged.write(&kept("before"))?;
                Files::read(&member.data)?.write(&kept("after"))?;
            }
        }
        Ok(self.report)
    }

    fn take_steps(&mut self) -> Result<()> {
        let mut outcome = self.start()?;
        self.check_foreign_files_are_refused(&outcome);
        self.report.count(format!("first start: {}", summarize(&outcome)));
        for step in self.case.steps.clone() {
            if self.is_finished || outcome.is_serving() {
                break;
            }
            // The case has failed, and the same start would only wait for the timeout again.
            if outcome.is_timed_out && step == Step::StartAgain {
                continue;
            }
            eprintln!("step: {step:?}");
            let next = match step {
                Step::StartAgain => Some(self.start()?),
                Step::RenameBack { with_records } => self.rename_back(with_records)?,
                Step::PutBack { renames } => self.put_back(&outcome, renames)?,
                Step::FollowAdvice => self.follow_advice(&outcome)?,
            };
            outcome = next.unwrap_or(outcome);
        }
        if self.case.has_final_restart && outcome.is_serving() && !self.is_finished {
            self.report.count("step: restart after serving");
            self.start()?;
        }
        Ok(())
    }

    /// Starts all members on directories that may still be damaged.
    fn start(&mut self) -> Result<Outcome> {
        let tolerance = Tolerance {
            members: self.case.victims.clone(),
            lacks_copy: self.case.damages_all(),
            lacks_space: self.space != Space::Ample,
        };
        let outcome = self.start_with(&tolerance)?;
        let is_intact_down = |(index, state): (usize, &State)| {
            !self.case.victims.contains(&index) && !state.is_serving()
        };
        if outcome.is_timed_out || outcome.states.iter().enumerate().any(is_intact_down) {
            self.report.fail(Violation::NoAnswer, outcome.to_string());
        }
        Ok(outcome)
    }

    /// Starts all members, checks the outcome, and stops them.
    fn start_with(&mut self, tolerance: &Tolerance) -> Result<Outcome> {
        let before = self.read_victims()?;
        for index in 0..self.cluster.servers.len() {
            let mut flag = None;
            if self.space == Space::BelowReserve && self.case.victims.contains(&index) {
                flag = Some(volumes::excessive_reserve_flag(&self.work)?);
            }
            self.cluster.start_founder(index, flag.as_deref().as_slice())?;
        }
        let outcome = self.await_outcome(tolerance)?;
        self.check_directories(&outcome, &before)?;
        Ok(outcome)
    }

    /// Checks the responses and exits of the started members, and stops them.
    fn await_outcome(&mut self, tolerance: &Tolerance) -> Result<Outcome> {
        let mut outcome = observe(&mut self.cluster, tolerance)?;
        eprintln!("{outcome}\n{}", outcome.status);
        self.check_readings(&outcome);
        if outcome.is_serving() && self.space == Space::Ample && !self.is_finished {
            self.write_again(&mut outcome);
        }
        for victim in &mut self.victims {
            let client = &self.cluster.servers[victim.index].client;
            victim.has_had_leader |= outcome.states[victim.index].is_serving()
                || api::metric(client, "etcd_server_leader_changes_seen_total")
                    .is_ok_and(|count| count > 0.0);
        }
        self.cluster.end_all()?;
        self.check_exits(&outcome);
        Ok(outcome)
    }

    /// Checks that serving members accept a write. It may reveal damage, on which they may exit.
    fn write_again(&mut self, outcome: &mut Outcome) {
        let Some(record) = WRITES.get(self.write_count) else { return };
        let index = self.case.victims[0];
        let written = kvraft_wait::retry(self.cluster.timeout, || {
            for (member, state) in self.cluster.servers.iter_mut().zip(&mut outcome.states) {
                note_exit(member, state);
            }
            if !outcome.is_serving() {
                return Ok(false);
            }
            api::write(&self.cluster.servers[index].client, record).map(|()| true)
        });
        match &written {
            Ok(true) => self.write_count += 1,
            Ok(false) => eprintln!("during a write: {outcome}"),
            Err(error) => self.report.fail(Violation::NoAnswer, format!("a write fails: {error}")),
        }
        // Without an acknowledgement, the expected contents are unknown.
        self.is_finished |= !matches!(written, Ok(true));
    }

    fn read_victims(&self) -> Result<Vec<Files>> {
        self.victims.iter().map(|it| Files::read(&self.cluster.servers[it.index].data)).collect()
    }
}

fn summarize(outcome: &Outcome) -> &'static str {
    let has = |predicate: fn(&State) -> bool| outcome.states.iter().any(predicate);
    if outcome.is_serving() {
        "all serve"
    } else if has(|state| matches!(state, State::Unavailable(_))) {
        "a server runs without serving"
    } else if has(State::has_exited) {
        "a server exits"
    } else {
        "reads of damaged values fail"
    }
}
