//! Damages a single server, or all members alike, and acts as their operator.
//!
//! No quorum survives such damage, so it would end a run. A trial therefore uses copies of the
//! disks at the end of the run. It writes its own keys, cuts the power, damages one kind of file on
//! every disk, and starts the servers twice. If they do not serve, it puts the files back.
//!
//! Invariants:
//! - a read returns the acknowledged value, or fails;
//! - a sole member serves or exits, and a refused start changes no file;
//! - starts that do not end in serving never reduce what salvage saves;
//! - once the files are back, every server serves every key.
//!
//! Not covered: runs with authentication, and runs that end with unrepaired damage.

mod cluster;
mod harm;

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Disk as _, MemberId, Prng};
use kvraft_simdisk::SimDisk;

use self::{
    cluster::{Cluster, Machine, Read, SERVICE_TIMEOUT_COUNT},
    harm::{Files, Harm, files_of},
};
use super::{Tried, cut_power, offline, table_trials::can_try};
use crate::{
    checks::exemptions,
    types::Rule,
    wording::plain,
    world::{Findings, Notice, Observer, Stage, World, segments},
};

const ALONE: &str = "single server damaged";
const ALIKE: &str = "all members damaged";
const PUT_BACK: &str = "files put back";
pub(crate) const COUNTERS: &[&str] = &[ALONE, ALIKE, PUT_BACK];

/// One in this many runs has a trial, because it costs as much as a short run.
const ONE_IN: u64 = 3;

/// The keys are written in this many rounds, with checkpoints in between, so that some are in
/// record segments, some in the table, and some only in the journal.
const ROUND_COUNT: u64 = 3;

#[derive(Debug)]
pub(crate) struct DamageTrials;

impl Observer for DamageTrials {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let Notice::Stage(Stage::Verdict) = notice else { return };
        let mut prng = world.root.fork("damage trials");
        if !prng.chance(1, ONE_IN) || world.ledger.model.newest().accounts.is_enabled() {
            return;
        }
        let Some(cluster) = copy_cluster(world, &mut prng) else { return };
        let harm = Harm::draw(&mut prng);
        let mut trial = Trial { cluster, prng, harm, acknowledged: BTreeMap::new() };
        if let Err(error) = trial.run(world, out) {
            let count = trial.cluster.machines.len();
            let detail = format!("with {} on {count} of {count} servers: {error}", plain(&harm));
            out.fail(Rule::LAST_COPY_IS_KEPT, detail);
        }
    }
}

/// Copies all members, unless one is unfit for a trial.
fn copy_cluster(world: &World, prng: &mut Prng) -> Option<Cluster> {
    let mut machines = BTreeMap::new();
    for id in world.ledger.committed_members().1.ids() {
        let server = world.servers.get(&id)?;
        if !can_try(world, server) || server.lacks_data() || server.has_flipped_records {
            return None;
        }
        let disk = server.copy_disk();
        disk.mend();
        machines.insert(id, Machine::new(disk, world.open_options(id, prng.next_u64())));
    }
    let now = machines.keys().map(|id| world.servers[id].now(world.now)).next()?;
    Some(Cluster::new(machines, now))
}

struct Trial {
    cluster: Cluster,
    prng: Prng,
    harm: Harm,
    acknowledged: BTreeMap<Bytes, Bytes>,
}

impl Trial {
    fn run(&mut self, world: &World, out: &mut Findings) -> Tried {
        if self.cluster.machines.len() > 1 && self.prng.chance(1, 2) {
            let (id, mut machine) = self.cluster.machines.pop_first().expect("there are several");
            offline::force(&mut machine.disk, &mut self.prng, out)?;
            machine.options.cluster = offline::FORCED_CLUSTER;
            self.cluster.machines = [(id, machine)].into();
        }
        self.cluster.start_all()?;
        if !self.cluster.await_service() {
            return Err("no server serves before the damage".into());
        }
        let Some(outdated) = self.write_keys() else {
            let state = world.ledger.model.newest();
            let may_reject = !state.alarms.is_empty() || !state.quotas.is_empty();
            return may_reject
                .then_some(())
                .ok_or_else(|| "every put fails before the damage".into());
        };
        let intact = self.each_disk(files_of);
        let mut damaged = BTreeMap::new();
        for (id, machine) in &self.cluster.machines {
            let path = self.harm.inflict(&machine.disk, &outdated[id], &mut self.prng, out);
            damaged.insert(*id, path);
        }
        let is_alone = damaged.len() == 1;
        out.counts.add(if is_alone { ALONE } else { ALIKE }, 1);
        // Only a majority has the last writes, and damage to their batches hides that they existed.
        let may_lose = !is_alone && self.harm.may_hit_last_batch();
        let (before, saved) = (self.each_disk(files_of), self.salvaged_keys());
        for is_first in [true, false] {
            self.start()?;
            if is_first && may_lose {
                self.check_logs_are_uncut(&before)?;
            }
            if self.cluster.await_service() {
                return self.check_reads(may_lose, out);
            }
            if is_alone && !self.cluster.has_exited() {
                return Err("the sole member neither serves nor exits".into());
            }
            self.cluster.stop_all();
            self.check_salvage(&saved)?;
        }
        out.counts.add(PUT_BACK, 1);
        let mut are_all_back = true;
        for (id, machine) in &self.cluster.machines {
            are_all_back &=
                harm::put_back(&machine.disk, damaged[id].as_ref(), &intact[id], &before[id]);
        }
        // The members may have elected a leader without their last batches, and then lacked space.
        self.check_restored(may_lose && !are_all_back, out)
    }

    /// Writes keys, and cuts the power. Returns the files as they were after the first round.
    fn write_keys(&mut self) -> Option<BTreeMap<MemberId, Files>> {
        let mut outdated = None;
        for round in 0..ROUND_COUNT {
            if round > 0 {
                self.cluster.await_checkpoints();
                outdated.get_or_insert_with(|| self.each_disk(files_of));
            }
            for number in 0..self.prng.between(1, 4) {
                let key = Bytes::from(format!("damage trial {round}.{number}"));
                let size = self.prng.one_of(&[1, 40, 4000]);
                let value = Bytes::from(format!("{}<{round}.{number}>", "value ".repeat(size)));
                if self.cluster.put(&key, &value) {
                    self.acknowledged.insert(key, value);
                }
            }
        }
        for machine in self.cluster.machines.values() {
            cut_power(&machine.disk, &mut self.prng);
        }
        self.cluster.stop_all();
        outdated.filter(|_| !self.acknowledged.is_empty())
    }

    /// Starts the damaged servers. A server that refuses must leave its files as they are.
    fn start(&mut self) -> Tried {
        for id in self.cluster.ids() {
            let disk = self.cluster.machines[&id].disk.clone();
            self.harm.limit_space(&disk);
            let before = files_of(&disk);
            if let Err(error) = self.cluster.start(id)
                && !disk.has_failed()
                && files_of(&disk) != before
            {
                return Err(format!("server {id} changed its files, and refused: {error}").into());
            }
        }
        Ok(())
    }

    /// A new segment makes the cut of a damaged log permanent, so it must wait for a peer.
    fn check_logs_are_uncut(&self, before: &BTreeMap<MemberId, Files>) -> Tried {
        for (id, machine) in &self.cluster.machines {
            let is_cut = segments(&machine.disk).iter().any(|path| !before[id].contains_key(path));
            if is_cut && machine.has_incomplete_log() {
                return Err(format!("server {id} cut its damaged log when it started").into());
            }
        }
        Ok(())
    }

    fn check_reads(&mut self, may_lose: bool, out: &mut Findings) -> Tried {
        for (id, key, read) in self.read_all(1) {
            match read {
                Read::Value(value) if value == self.acknowledged[&key] => {}
                Read::Failed => {}
                Read::Missing if out.counts.add_if(exemptions::QUORUM_NEEDS_DATA, may_lose) => {}
                Read::Missing => return Err(format!("server {id} has lost {}", plain(&key)).into()),
                Read::Value(_) => {
                    return Err(format!("server {id} has changed {}", plain(&key)).into());
                }
            }
        }
        Ok(())
    }

    fn check_salvage(&self, before: &BTreeMap<MemberId, Vec<Bytes>>) -> Tried {
        for (id, saved) in self.salvaged_keys() {
            if let Some(key) = before[&id].iter().find(|key| !saved.contains(key)) {
                return Err(
                    format!("after a start, server {id} cannot salvage {}", plain(&key)).into()
                );
            }
        }
        Ok(())
    }

    fn check_restored(&mut self, may_lose: bool, out: &mut Findings) -> Tried {
        let prefix = "after the files were put back";
        self.cluster.start_all().map_err(|error| format!("{prefix}, a start fails: {error}"))?;
        if !self.cluster.await_service() {
            return Err(format!("{prefix}, no server serves").into());
        }
        for (id, key, read) in self.read_all(SERVICE_TIMEOUT_COUNT) {
            let is_lost = read == Read::Missing;
            let is_exempt = out.counts.add_if(exemptions::QUORUM_NEEDS_DATA, may_lose && is_lost);
            if !is_exempt && read != Read::Value(self.acknowledged[&key].clone()) {
                return Err(format!("{prefix}, server {id} does not return {}", plain(&key)).into());
            }
        }
        Ok(())
    }

    fn read_all(&mut self, attempt_count: u32) -> Vec<(MemberId, Bytes, Read)> {
        let mut reads = Vec::new();
        for id in self.cluster.ids() {
            for key in self.acknowledged.keys() {
                reads.push((id, key.clone(), self.cluster.read(id, key, attempt_count)));
            }
        }
        reads
    }

    /// The keys whose values are in a salvaged backup of each disk.
    fn salvaged_keys(&self) -> BTreeMap<MemberId, Vec<Bytes>> {
        self.each_disk(|disk| {
            let target = SimDisk::default();
            let file = target.create("backup").expect("the disk is unlimited");
            // A failure saves nothing, which the result shows.
            drop(kvraft_backup::salvage(disk, ("http", "http"), &*file, &mut |_| true));
            let backup = String::from_utf8_lossy(&target.contents("backup")).into_owned();
            let is_saved = |value: &Bytes| backup.contains(&*String::from_utf8_lossy(value));
            let saved = self.acknowledged.iter().filter(|(_, value)| is_saved(value));
            saved.map(|(key, _)| key.clone()).collect()
        })
    }

    fn each_disk<T>(&self, read: impl Fn(&SimDisk) -> T) -> BTreeMap<MemberId, T> {
        self.cluster.machines.iter().map(|(id, machine)| (*id, read(&machine.disk))).collect()
    }
}
