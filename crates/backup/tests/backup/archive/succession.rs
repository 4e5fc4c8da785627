//! Generated years of recoveries, restores, foreign clusters and crashes of the backup.
//!
//! The model knows each cluster's true origin, and each state that the backed-up clusters had.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_backup::{
    BackupError, EtcdFile,
    archive::{Archive, ArchiveWriter, Candidate, Evidence, InheritedKeys, Kinship, Rejection},
};
use kvraft_base::{Disk as _, Prng, Revision};
use kvraft_kv::{DeleteRangeRequest, PutRequest, Request};
use kvraft_simdisk::SimDisk;

use super::cluster::{Backup, Cluster, State, restore_state};

const KINSHIPS: [Kinship; 3] = [Kinship::SameToken, Kinship::DefaultToken, Kinship::Unrelated];

struct Year {
    prng: Prng,
    folder: SimDisk,
    current: Cluster,
    /// Clusters that the backup has left, whose members may still run.
    replaced: Vec<Cluster>,
    /// The state at each time at which the backup was up to date.
    saved: Vec<(u64, State)>,
    /// The revision of the oldest base that must not have expired.
    kept_from: Revision,
    next_id: u64,
    coverage: BTreeMap<String, u32>,
}

#[test]
fn backup_follows_only_successors_and_restores_every_saved_state() {
    let mut coverage = BTreeMap::new();
    for seed in 0..30 {
        println!("seed {seed}");
        let mut year = Year {
            prng: Prng::new(seed),
            folder: SimDisk::default(),
            current: Cluster::new(),
            replaced: Vec::new(),
            saved: Vec::new(),
            kept_from: Revision(0),
            next_id: 100,
            coverage,
        };
        write(&mut year.current, &mut year.prng, 5);
        year.start_backup();
        for _ in 0..4 {
            let successor = year.run_until_disaster();
            year.offer_strangers();
            year.follow(successor);
        }
        year.check_saved_states();
        coverage = year.coverage;
    }
    println!("{coverage:?}");
    for situation in ["Ok(())", "Replaced", "NotRaised", "DifferentKeys", "crash", "expired", "old"]
    {
        let seen = coverage.iter().filter(|(name, _)| name.contains(situation));
        assert!(seen.map(|(_, count)| count).sum::<u32>() >= 10, "{situation}");
    }
}

fn write(cluster: &mut Cluster, prng: &mut Prng, count: u64) {
    for _ in 0..count {
        let key = Bytes::from(format!("k{}", prng.below(6)));
        let value = prng.next_u64().to_string().into();
        cluster.apply(match prng.chance(1, 5) {
            true => Request::DeleteRange(DeleteRangeRequest { key, ..Default::default() }),
            false => Request::Put(PutRequest { key, value, ..Default::default() }),
        });
    }
}

fn state(cluster: &Cluster) -> &State {
    &cluster.history.last().unwrap().1
}

impl Year {
    fn count(&mut self, situation: &str) {
        *self.coverage.entry(situation.to_owned()).or_default() += 1;
    }

    /// A new id, and a revision above all earlier ones, as the clock gives it.
    fn next_start(&mut self) -> (u64, Revision) {
        self.next_id += 1;
        (self.next_id, Revision(1_000_000_000_000 + 1000 * self.next_id.cast_signed()))
    }

    /// Starts the changes of the current cluster, and saves its base, despite a power loss.
    fn start_backup(&mut self) {
        self.folder.set_crash_point(self.prng.between(1, 25));
        while self.try_start_backup().is_err() {
            assert!(self.folder.has_lost_power());
            self.folder = crate::crash(&self.folder, &mut self.prng);
            self.check_saved_states();
            self.count("crash");
        }
        // This clears the crash point.
        self.folder = crate::crash(&self.folder, &mut self.prng);
    }

    fn try_start_backup(&mut self) -> Result<(), BackupError> {
        if Archive::open(&self.folder)?.cluster()? != Some(self.current.id) {
            let previous = ArchiveWriter::resume(&self.folder)?;
            let previous = previous.map(|writer| Backup { sequencer: writer.sequencer(), writer });
            Backup::start(&mut self.current, &self.folder, previous)?;
        }
        self.current.save_base(&self.folder)
    }

    /// Backs up some writes. Returns a successor from any moment, even an unsaved one.
    fn run_until_disaster(&mut self) -> Cluster {
        let mut backup = Backup::open(&mut self.current, &self.folder).unwrap();
        let (id, start) = self.next_start();
        let mut successors = Vec::new();
        for _ in 0..self.prng.between(1, 6) {
            write(&mut self.current, &mut self.prng, 3);
            backup.catch_up(&mut self.current);
            self.saved.push((backup.writer.mark().wall_ms, state(&self.current).clone()));
            successors.push(self.current.successor(id, start));
            if self.prng.chance(1, 4) {
                self.current.save_base(&self.folder).unwrap();
            }
        }
        write(&mut self.current, &mut self.prng, 2);
        successors.push(self.current.successor(id, start));
        let chosen = usize::try_from(self.prng.below(successors.len() as u64)).unwrap();
        successors.swap_remove(chosen)
    }

    /// The checks of a backup process.
    fn judge(&mut self, cluster: &Cluster, kinship: Kinship) -> Result<(), Rejection> {
        let archive = Archive::open(&self.folder).unwrap();
        let revision = cluster.kv.revision();
        let candidate = Candidate {
            cluster: cluster.id,
            revision,
            existed_at_ms: Some(cluster.history[0].0),
            kinship,
            has_old_member: false,
        };
        let verdict = candidate.check(&archive).unwrap().and_then(|last| {
            let mut keys = InheritedKeys::new(last);
            state(cluster).keys.iter().for_each(|pair| keys.add(pair));
            let evidence =
                keys.choose(&archive).unwrap().map_or(Evidence::Inconclusive, |chosen| {
                    let base = self.folder.open(&chosen.base()).unwrap();
                    keys.compare(EtcdFile::open(&*base).unwrap(), &chosen).unwrap()
                });
            candidate.check_keys(evidence)
        });
        self.count(&format!("{verdict:?}"));
        verdict
    }

    fn offer_strangers(&mut self) {
        let kinship = self.prng.one_of(&KINSHIPS);
        if let Some(mut survivor) = self.replaced.pop() {
            write(&mut survivor, &mut self.prng, 3);
            assert!(self.judge(&survivor, kinship).is_err());
        }
        let mut foreign = Cluster::new();
        foreign.id = 99;
        let count = self.prng.between(0, 30);
        write(&mut foreign, &mut self.prng, count);
        assert!(self.judge(&foreign, kinship).is_err());

        // It has been recovered too. With the same token, only its keys can expose it.
        let (id, start) = self.next_start();
        let recovered = foreign.successor(id, start);
        let newest = state(&recovered).keys.iter().map(|pair| pair.mod_revision).max();
        let is_comparable = self
            .saved
            .iter()
            .any(|(_, saved)| Some(saved.revision) == newest && saved.revision >= self.kept_from);
        let verdict = self.judge(&recovered, kinship);
        assert!(verdict.is_err() || (kinship == Kinship::SameToken && !is_comparable));
    }

    fn follow(&mut self, mut successor: Cluster) {
        successor.now_ms = self.current.now_ms + self.prng.one_of(&[10, 60_000]);
        let count = self.prng.one_of(&[0, 0, 2, 10]);
        write(&mut successor, &mut self.prng, count);
        assert_eq!(self.judge(&successor, Kinship::SameToken), Ok(()));
        let last = self.saved.last().unwrap().1.revision;
        let has_saved_key = state(&successor).keys.iter().any(|pair| pair.create_revision <= last);
        assert_eq!(self.judge(&successor, Kinship::Unrelated).is_ok(), has_saved_key);
        self.replaced.push(std::mem::replace(&mut self.current, successor));
        self.start_backup();
        if self.prng.chance(1, 4) {
            let mut archive = Archive::open(&self.folder).unwrap();
            self.kept_from = *self.prng.pick(archive.bases()).unwrap();
            archive.remove_before(self.kept_from).unwrap();
            self.count("expired");
        }
    }

    /// Each unexpired state is restored exactly, by its time and by its revision.
    fn check_saved_states(&mut self) {
        let archive = Archive::open(&self.folder).unwrap();
        let mut old_count = 0;
        for (wall_ms, state) in self.saved.iter().filter(|(_, it)| it.revision > self.kept_from) {
            for chosen in [archive.choose_at(*wall_ms), archive.choose(Some(state.revision))] {
                assert_eq!(&restore_state(&self.folder, &chosen.unwrap()).unwrap(), state);
            }
            old_count += u32::from(state.revision < self.current.history[0].1.revision);
        }
        *self.coverage.entry("old".to_owned()).or_default() += old_count;
    }
}
