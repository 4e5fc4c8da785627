//! Damages a single server, or all members alike, and acts as their operator.
//!
//! No quorum survives such damage, so it would end a run. A trial therefore uses copies of the
//! disks at the end of the run. It writes its own keys, sometimes stops the servers cleanly, cuts
//! the power, damages one kind of file on every disk, and starts the servers twice. If they do not
//! serve, it puts the files back.
//!
//! Invariants:
//! - a read returns the acknowledged value, or fails;
//! - a sole voter serves or exits, because a learner can supply only records;
//! - a refused start changes no file;
//! - salvage saves every value in the readable log after the table;
//! - salvage saves no less after a start that never serves, or after a forced new cluster;
//! - a value that no server returns stays salvageable, if it was;
//! - once the files are back, every server serves every key.
//!
//! Not covered: runs that end with unrepaired damage.

mod cluster;
mod conditional;
mod harm;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_backup::{force_new_cluster, raise_revision};
use kvraft_base::{ClusterId, Disk as _, MemberId, Members, Prng, Revision};
use kvraft_simdisk::SimDisk;

use self::{
    cluster::{Cluster, Machine, Read, SERVICE_TIMEOUT_COUNT},
    harm::{Files, Harm, files_of},
};
use super::{Tried, cut_power, offline, table_trials::can_try};
use crate::{
    checks::exemptions,
    plan::directive,
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Notice, Observer, Stage, World, segments},
};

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
        let drawn_count = u64::from(prng.chance(1, ONE_IN));
        let line = world.plan.last::<directive::DamageTrials>();
        for _ in 0..line.map_or(drawn_count, |line| line.count) {
            let Some(cluster) = copy_cluster(world, &mut prng) else { return };
            let harm = Harm::draw(&mut prng);
            let acknowledged = BTreeMap::new();
            let mut trial = Trial { cluster, prng, harm, acknowledged, losable: BTreeSet::new() };
            if let Err(error) = trial.run(world, out) {
                let count = trial.cluster.machines.len();
                let detail =
                    format!("with {} on {count} of {count} servers: {error}", plain(&harm));
                return out.fail(Rule::LastCopyIsKept, detail);
            }
            prng = trial.prng;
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

/// Some of the acknowledged keys, for each server.
type Keys = BTreeMap<MemberId, Vec<Bytes>>;

struct Trial {
    cluster: Cluster,
    prng: Prng,
    harm: Harm,
    acknowledged: BTreeMap<Bytes, Bytes>,
    /// The keys of a last batch that is damaged on every voter that had it.
    losable: BTreeSet<Bytes>,
}

impl Trial {
    fn run(&mut self, world: &World, out: &mut Findings) -> Tried {
        if self.cluster.machines.len() > 1 && self.prng.chance(1, 2) {
            let (id, mut machine) = self.cluster.machines.pop_first().expect("there are several");
            offline::force(&mut machine.disk, &[], &mut self.prng, out)?;
            machine.options.cluster = offline::FORCED_CLUSTER;
            self.cluster.machines = [(id, machine)].into();
        }
        self.cluster.start_all()?;
        if !self.cluster.await_service() {
            return Err("no server serves before the damage".into());
        }
        let members = self.cluster.members().expect("a server serves");
        let Some(outdated) = self.write_keys() else {
            let state = world.ledger.model.newest();
            let may_reject = !state.alarms.is_empty() || !state.quotas.is_empty();
            return may_reject
                .then_some(())
                .ok_or_else(|| "every put fails before the damage".into());
        };
        self.damage_and_start(&members, &outdated, out)
    }

    fn damage_and_start(
        &mut self,
        members: &Members,
        outdated: &BTreeMap<MemberId, Files>,
        out: &mut Findings,
    ) -> Tried {
        let sole_voter =
            self.cluster.ids().into_iter().find(|id| members.is_quorum(|it| it == *id));
        let may_lose = sole_voter.is_none() && self.harm.may_hit_last_batch();
        let attested =
            may_lose.then(|| self.each_disk(|disk| self.keys_in(&harm::attested_files(disk))));
        let intact = self.each_disk(files_of);
        let mut damaged = BTreeMap::new();
        for (id, machine) in &self.cluster.machines {
            let path = self.harm.inflict(&machine.disk, &outdated[id], &mut self.prng, out);
            damaged.insert(*id, path);
        }
        out.counts.add(
            if sole_voter.is_some() {
                Counter::SingleServerDamaged
            } else {
                Counter::AllMembersDamaged
            },
            1,
        );
        let before = self.each_disk(files_of);
        let saved = self.salvaged_keys();
        self.check_log_is_salvaged(&saved)?;
        self.check_forced_cluster(&saved)?;
        if let Some(attested) = attested
            && !self.harm.follows_clean_stop
        {
            self.losable = self.losable_keys(members, &attested, &saved);
        }
        // In some trials, the journals can release their entries before a read finds the damage.
        let releases_first = self.prng.chance(1, 2);
        if releases_first {
            self.cluster.machines.values_mut().for_each(|it| it.options.node.retain_count = 0);
        }
        for is_first in [true, false] {
            self.start()?;
            if is_first && may_lose {
                self.check_logs_are_uncut(&before)?;
            }
            if self.cluster.await_service() {
                if releases_first {
                    self.cluster.await_checkpoints();
                }
                let unread = self.check_reads(out)?;
                return self.check_unread(unread, &saved);
            }
            if sole_voter.is_some_and(|id| self.waits_in_vain(id)) {
                return Err("the sole voter neither serves nor exits".into());
            }
            self.cluster.stop_all();
            self.check_salvage(&saved)?;
        }
        out.counts.add(Counter::FilesPutBack, 1);
        let mut are_all_back = true;
        for (id, machine) in &self.cluster.machines {
            are_all_back &=
                harm::put_back(&machine.disk, damaged[id].as_ref(), &intact[id], &before[id]);
        }
        // Otherwise the members may have elected a leader without their last batches, and then
        // lacked space.
        if are_all_back {
            self.losable.clear();
        }
        self.check_restored(out)
    }

    /// The keys that no voter has any more, and that a quorum had only in its last batch, or never.
    fn losable_keys(&self, members: &Members, attested: &Keys, saved: &Keys) -> BTreeSet<Bytes> {
        let mut keys: BTreeSet<Bytes> = self.acknowledged.keys().cloned().collect();
        keys.retain(|key| {
            let has_key = |all: &Keys, id| all.get(&id).is_some_and(|own| own.contains(key));
            members.is_quorum(|id| !has_key(attested, id))
                && members.voters().iter().all(|id| !has_key(saved, *id))
        });
        keys
    }

    /// Whether the limit on damaged last batches covers the loss of this key.
    fn may_lose(&self, key: &Bytes, out: &mut Findings) -> bool {
        let is_logged = self.cluster.machines.values().any(|it| it.has_logged_lost_tail);
        out.counts.add_if(exemptions::QUORUM_NEEDS_DATA, is_logged && self.losable.contains(key))
    }

    /// Whether a sole voter that does not serve keeps running, although no peer can help it.
    fn waits_in_vain(&self, voter: MemberId) -> bool {
        match self.cluster.machines.len() {
            1 => !self.cluster.has_exited(),
            _ => self.cluster.machines[&voter].runs_with_all_records(),
        }
    }

    /// Writes keys, and cuts the power. Returns the files as they were after the first round.
    fn write_keys(&mut self) -> Option<BTreeMap<MemberId, Files>> {
        let mut outdated = None;
        for round in 0..ROUND_COUNT {
            if round > 0 {
                self.cluster.await_checkpoints();
                outdated.get_or_insert_with(|| self.each_disk(files_of));
            }
            if round == ROUND_COUNT - 1 {
                self.cluster
                    .propose(self.cluster.ids()[0], &conditional::request(&self.acknowledged));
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
        for machine in self.cluster.machines.values_mut() {
            if self.harm.follows_clean_stop {
                machine.stop_journal();
            }
            cut_power(&machine.disk, &mut self.prng);
        }
        self.cluster.stop_all();
        if self.acknowledged.is_empty() { None } else { outdated }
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

    /// Returns the keys whose reads failed on every server.
    fn check_reads(&mut self, out: &mut Findings) -> Tried<BTreeSet<Bytes>> {
        let mut unread: BTreeSet<Bytes> = self.acknowledged.keys().cloned().collect();
        for (id, key, read) in self.read_all(1) {
            if read != Read::Failed {
                unread.remove(&key);
            }
            match read {
                Read::Value(value) if value == self.acknowledged[&key] => {}
                Read::Failed => {}
                Read::Missing if self.may_lose(&key, out) => {}
                Read::Missing => return Err(format!("server {id} has lost {}", plain(&key)).into()),
                Read::Value(_) => {
                    return Err(format!("server {id} has changed {}", plain(&key)).into());
                }
            }
        }
        Ok(unread)
    }

    /// Checks that serving without some values has not destroyed their last intact copy.
    fn check_unread(&mut self, mut unread: BTreeSet<Bytes>, before: &Keys) -> Tried {
        let is_in = |all: &Keys, key: &Bytes| all.values().any(|own| own.contains(key));
        unread.retain(|key| is_in(before, key) && !self.losable.contains(key));
        if unread.is_empty() {
            return Ok(());
        }
        self.cluster.stop_all();
        let after = self.salvaged_keys();
        match unread.iter().find(|key| !is_in(&after, key)) {
            Some(key) => Err(format!("after a start, no server can salvage {}", plain(key)).into()),
            None => Ok(()),
        }
    }

    fn check_log_is_salvaged(&self, saved: &Keys) -> Tried {
        for (id, machine) in &self.cluster.machines {
            conditional::check_salvage(&machine.disk)?;
            let Ok(found) = kvraft_store::salvage(&machine.disk) else { continue };
            let log = found.entries.iter().flat_map(|entry| entry.payload.to_vec()).collect();
            let logged = self.keys_in(&[("log".to_owned(), log)].into());
            if let Some(key) = logged.iter().find(|key| !saved[id].contains(key)) {
                let key = plain(key);
                return Err(format!("server {id} cannot salvage {key}, which its log has").into());
            }
        }
        Ok(())
    }

    /// Forces a new cluster on a copy of one damaged disk, and raises its revision.
    fn check_forced_cluster(&self, saved: &Keys) -> Tried {
        let (id, machine) = self.cluster.machines.first_key_value().expect("there is a member");
        let disk = machine.disk.copy();
        let options = &machine.options.store;
        // Either command may refuse damaged data.
        if force_new_cluster(&disk, options, ClusterId(machine.options.cluster.0 + 1)).is_ok() {
            drop(raise_revision(&disk, options, Revision(1 << 40)));
        }
        let after = self.salvaged_keys_of(&disk);
        match saved[id].iter().find(|key| !after.contains(key)) {
            Some(key) => Err(format!(
                "after a forced new cluster, server {id} cannot salvage {}",
                plain(key)
            )
            .into()),
            None => Ok(()),
        }
    }

    fn check_salvage(&self, before: &Keys) -> Tried {
        for (id, saved) in self.salvaged_keys() {
            if let Some(key) = before[&id].iter().find(|key| !saved.contains(key)) {
                return Err(
                    format!("after a start, server {id} cannot salvage {}", plain(&key)).into()
                );
            }
        }
        Ok(())
    }

    fn check_restored(&mut self, out: &mut Findings) -> Tried {
        let prefix = "after the files were put back";
        self.cluster.start_all().map_err(|error| format!("{prefix}, a start fails: {error}"))?;
        if !self.cluster.await_service() {
            return Err(format!("{prefix}, no server serves").into());
        }
        for (id, key, read) in self.read_all(SERVICE_TIMEOUT_COUNT) {
            let is_exempt = read == Read::Missing && self.may_lose(&key, out);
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
    fn salvaged_keys(&self) -> Keys {
        self.each_disk(|disk| self.salvaged_keys_of(disk))
    }

    fn salvaged_keys_of(&self, disk: &SimDisk) -> Vec<Bytes> {
        let target = SimDisk::default();
        let file = target.create("backup").expect("the disk is unlimited");
        // A failure saves nothing, which the result shows.
        drop(kvraft_backup::salvage(disk, ("http", "http"), &*file, &mut |_| true));
        self.keys_in(&files_of(&target))
    }

    /// The keys whose values occur in these files.
    fn keys_in(&self, files: &Files) -> Vec<Bytes> {
        let texts: Vec<_> = files.values().map(|bytes| String::from_utf8_lossy(bytes)).collect();
        let occurs = |value: &Bytes| {
            let value = String::from_utf8_lossy(value);
            texts.iter().any(|text| text.contains(&*value))
        };
        let found = self.acknowledged.iter().filter(|(_, value)| occurs(value));
        found.map(|(key, _)| key.clone()).collect()
    }

    fn each_disk<T>(&self, read: impl Fn(&SimDisk) -> T) -> BTreeMap<MemberId, T> {
        self.cluster.machines.iter().map(|(id, machine)| (*id, read(&machine.disk))).collect()
    }
}
