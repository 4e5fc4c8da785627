//! Runs archives in a bucket in memory. `crates/cli/tests/bucket` uses a real store and cluster.

mod faulty;

use std::{collections::BTreeSet, sync::Arc};

use anyhow::Result;
use futures::TryStreamExt as _;
use kvraft_backup::archive::{Archive, ArchiveWriter, base_name};
use kvraft_base::{Disk as _, DiskFile, Index, Prng, Revision};
use kvraft_kv::{KeyValue, Metadata, MetadataContent, MetadataUpdate};
use object_store::{ObjectStore as _, PutMode, memory::InMemory};

use self::faulty::Faulty;
use super::{
    BucketDisk, BucketWriter, MANIFEST, Store, block_on, manifest::Manifest,
    transfer::PART_SIZE_BYTES_MIN,
};

const CLUSTER: u64 = 7;

fn connect(link: &Faulty) -> Store {
    Store::new(Arc::new(link.clone()), "bucket", "prod".into())
}

/// Returns an empty bucket, and a connection to it without faults.
fn bucket() -> (Arc<InMemory>, Store) {
    let objects = Arc::new(InMemory::new());
    (Arc::clone(&objects), Store::new(objects, "bucket", "prod".into()))
}

fn keys(objects: &InMemory) -> BTreeSet<String> {
    block_on(objects.list(None).map_ok(|it| it.location.to_string()).try_collect()).unwrap()
}

fn file_with(bytes: &[u8]) -> Box<dyn DiskFile> {
    let file = crate::file::temporary().unwrap();
    file.write_at(0, bytes).unwrap();
    file
}

fn polled(revision: Revision) -> MetadataUpdate {
    MetadataUpdate {
        index: Index(1),
        revision,
        content: MetadataContent::Full(Metadata::default()),
    }
}

/// A backup process. Each of its bases contains only the base's name.
struct Process {
    store: Store,
    bucket: BucketWriter,
    archive: ArchiveWriter,
}

impl Process {
    fn start(store: Store) -> Result<Self> {
        let bucket = BucketWriter::take_over(&store, CLUSTER, |_| Ok(()))?;
        let archive = bucket.update(|| match ArchiveWriter::resume(bucket.disk())? {
            Some(resumed) => Ok(resumed),
            None => Ok(ArchiveWriter::start(bucket.disk(), None, CLUSTER, polled(Revision(1)), 0)?),
        })?;
        assert!(archive.repaired().is_none());
        Ok(Self { store, bucket, archive: archive.with_file_size(100_000) })
    }

    fn revision(&self) -> Revision {
        self.archive.place().revision
    }

    fn append(&mut self, size_bytes: usize) -> Result<()> {
        let (mut sequencer, next) = (self.archive.sequencer(), Revision(self.revision().0 + 1));
        let value = vec![next.0.to_le_bytes()[0]; size_bytes].into();
        let pair = KeyValue { key: "k".into(), value, mod_revision: next, ..KeyValue::default() };
        assert!(sequencer.add_change(&pair, false));
        sequencer.add_update(polled(next), 0)?;
        self.bucket.update(|| Ok(self.archive.append(sequencer.take_batch().unwrap()).map(drop)?))
    }

    fn add_base(&self) -> Result<()> {
        let name = base_name(self.revision());
        self.bucket.add_base(&name, &*file_with(name.as_bytes()), &()).map(drop)
    }

    /// Takes one random step. Returns whether it was a commit.
    fn step(&mut self, prng: &mut Prng, kept: &mut Revision) -> Result<bool> {
        match prng.below(10) {
            0 | 1 => return self.add_base().map(|()| true),
            2 => {
                let mut archive = Archive::open(self.bucket.disk())?;
                let base = *prng.pick(archive.bases()).unwrap();
                *kept = base.max(*kept);
                archive.remove_before(base)?;
            }
            3 => self.bucket.delete_orphans(&self.store)?,
            4 => self.bucket.delete_garbage(&self.store)?,
            _ if prng.chance(1, 40) => return self.append(2_200_000).map(|()| true),
            _ => return self.append(prng.one_of(&[10, 20_000, 40_000])).map(|()| true),
        }
        Ok(false)
    }
}

/// Asserts that all files are intact, and hold every revision from `kept` to `durable`.
fn check(store: &Store, kept: Revision, durable: Revision) {
    let disk = BucketDisk::inspect(store).unwrap().unwrap();
    let archive = Archive::open(&disk).unwrap();
    let coverage = archive.check_changes(&mut |_| true).unwrap();
    assert!(coverage.problems.is_empty() && coverage.revisions.len() == 1, "{coverage:?}");
    assert!(*coverage.revisions[0].start() <= kept, "{kept}: {coverage:?}");
    assert!(archive.choose(None).unwrap().revision() >= durable, "{durable}: {coverage:?}");
    for name in archive.bases().iter().copied().map(base_name) {
        assert_eq!(disk.open(&name).unwrap().read_vec(0, name.len()).unwrap(), name.as_bytes());
    }
}

/// Processes are killed within any request, or keep running after another one has taken over.
#[test]
fn commits_survive_kills_takeovers_and_lost_or_delayed_requests() {
    for seed in 0..kvraft_fuzzing::seed_count::<u64>(160) {
        println!("seed {seed}");
        let ((objects, store), mut prng) = (bucket(), Prng::new(seed));
        Process::start(store.clone()).unwrap().add_base().unwrap();
        let (mut kept, mut durable) = (Revision(1), Revision(1));
        let (mut links, mut replaced, mut current) = (Vec::new(), None, None::<Process>);
        for _ in 0..60 {
            if let Some(process) = current.as_mut().filter(|_| !prng.chance(1, 10)) {
                match process.step(&mut prng, &mut kept) {
                    Ok(_) => durable = durable.max(process.revision()),
                    Err(error) => {
                        assert!(error.to_string().contains("injected failure"), "{error:#}");
                        current = None;
                    }
                }
            } else {
                let link = Faulty::new(&objects, prng.next_u64());
                link.faults.lock().request_count_max = prng.between(1, 60);
                let previous = std::mem::replace(&mut current, Process::start(connect(&link)).ok());
                replaced = previous.filter(|_| current.is_some());
                links.push(link);
            }
            if let Some(old) = &mut replaced {
                assert!(!old.step(&mut prng, &mut Revision(0)).unwrap_or(false), "not fenced");
            }
            let delayed = prng.pick(&links).unwrap().faults.lock().delayed.pop();
            delayed.into_iter().for_each(block_on);
            check(&store, kept, durable);
        }
        Process::start(store.clone()).unwrap().bucket.delete_orphans(&store).unwrap();
        let files = block_on(Manifest::read(&store)).unwrap().unwrap().0.files;
        let names = files.iter().flat_map(|(name, it)| it.objects(name)).chain([MANIFEST.into()]);
        assert_eq!(keys(&objects), names.map(|name| format!("prod/{name}")).collect());
    }
}

#[test]
fn missing_object_is_named_and_earlier_revisions_stay_restorable() {
    let (objects, store) = bucket();
    let mut process = Process::start(store.clone()).unwrap();
    process.add_base().unwrap();
    (0..2).for_each(|_| process.append(40_000).unwrap());
    let last = keys(&objects).into_iter().rfind(|key| key.contains("changes")).unwrap();
    block_on(store.delete(&[last.replace("prod/", "")])).unwrap();
    let disk = BucketDisk::inspect(&store).unwrap().unwrap();
    let archive = Archive::open(&disk).unwrap();
    assert!(archive.choose(None).unwrap_err().to_string().ends_with("use --revision 2"));
    assert_eq!(disk.describe(), format!("s3://bucket/{last} is missing"));
    archive.choose(Some(Revision(2))).unwrap();
    assert!(Process::start(store).err().unwrap().to_string().contains("is damaged"));
}

#[test]
fn unsafe_prefix_or_store_is_refused() {
    let refusal = |store: &Store, cluster| {
        BucketWriter::take_over(store, cluster, |_| Ok(())).err().unwrap().to_string()
    };
    let (objects, store) = bucket();
    let mut process = Process::start(store.clone()).unwrap();
    assert!(refusal(&store, CLUSTER + 1).contains("another cluster"));
    let second = BucketWriter::take_over(&store, CLUSTER, |_| process.append(1));
    assert!(second.err().unwrap().to_string().contains("another process"));
    process.append(1).unwrap();

    let link = Faulty::new(&objects, 0);
    link.faults.lock().ignores_conditions = true;
    assert!(refusal(&connect(&link), CLUSTER).contains("ignores conditional writes"));
    block_on(store.delete(&[MANIFEST.into()])).unwrap();
    assert!(refusal(&store, CLUSTER).contains("manifest is missing"));
    assert!(process.append(1).unwrap_err().to_string().contains("manifest was deleted"));
}

#[test]
fn closed_backup_is_restorable_but_never_continued_or_pruned() {
    let (objects, store) = bucket();
    let mut process = Process::start(store.clone()).unwrap();
    process.add_base().unwrap();
    process.append(10).unwrap();
    process.add_base().unwrap();
    process.bucket.close().unwrap();
    let state = || (keys(&objects), block_on(Manifest::read(&store)).unwrap());
    let closed = state();

    Archive::open(process.bucket.disk()).unwrap().remove_before(Revision(2)).unwrap();
    assert!(process.append(10).unwrap_err().to_string().contains("is closed"));
    process.bucket.delete_garbage(&store).unwrap();
    assert!(Process::start(store.clone()).err().unwrap().to_string().contains("use a new prefix"));
    assert_eq!(state(), closed);
    check(&store, Revision(1), Revision(2));
}

#[test]
fn only_orphans_are_deleted_from_a_long_listing() {
    let (objects, store) = bucket();
    Process::start(store.clone()).unwrap().add_base().unwrap();
    let put = |prefix: &str, name: &str| {
        let store = Store::new(Arc::clone(&store.backend), "bucket", prefix.into());
        block_on(store.put(name, "x".into(), PutMode::Create)).unwrap();
    };
    let orphan = |number| format!("{}.1.{number}", base_name(Revision(9)));
    put("prod/between", &orphan(0));
    put("prod2", &orphan(0));
    ["base-0.tar", "base-0.9.1.2", "build.1.2"].iter().for_each(|name| put("prod", name));
    let wanted = keys(&objects);
    (0..2100).for_each(|number| put("prod", &orphan(number)));
    Process::start(store.clone()).unwrap().bucket.delete_orphans(&store).unwrap();
    assert_eq!(keys(&objects), wanted);
}

#[test]
fn interrupted_upload_leaves_the_old_or_the_whole_new_object() {
    let mut bytes = vec![0; usize::try_from(PART_SIZE_BYTES_MIN).unwrap() + 100];
    Prng::new(1).fill(&mut bytes);
    let file = file_with(&bytes);
    for request_count_max in (0..8).chain([u64::MAX]) {
        let (objects, store) = bucket();
        block_on(store.upload("", &*file_with(b"old"), false, &())).unwrap();
        assert!(block_on(store.upload("", &*file, false, &())).is_err());
        let link = Faulty::new(&objects, request_count_max);
        link.faults.lock().request_count_max = request_count_max;
        let is_saved = block_on(connect(&link).upload("", &*file, true, &())).is_ok();
        assert_eq!(is_saved, request_count_max == u64::MAX);
        let size = block_on(store.size("")).unwrap().unwrap();
        let copy = block_on(store.download("", size, &())).unwrap();
        let copy = copy.read_vec(0, usize::try_from(size).unwrap()).unwrap();
        assert!(copy == bytes || (copy == b"old" && !is_saved));
    }
}

/// Callers may spawn this future.
const _: fn(&kvraft_client::Client) -> Box<dyn Send + '_> =
    |client| Box::new(crate::snapshot::save(client, "".as_ref(), false, &()));
