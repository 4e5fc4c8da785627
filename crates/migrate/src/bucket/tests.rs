//! Runs archives in a bucket in memory. `crates/cli/tests/bucket` uses a real store and cluster.

mod faulty;
mod interleavings;
mod legacy;

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use anyhow::Result;
use futures::{FutureExt as _, TryStreamExt as _};
use kvraft_backup::archive::{Archive, ArchiveWriter, base_name};
use kvraft_base::{Disk as _, DiskFile, Prng, Revision};
use kvraft_kv::KeyValue;
use kvraft_simdisk::SimDisk;
use object_store::{ObjectStore as _, PutMode, memory::InMemory};

use self::faulty::{Faulty, Quirk};
use super::{
    BucketDisk, BucketWriter, MANIFEST, Store,
    audit::Scope,
    block_on,
    commits::{KEPT_COUNT, Newest, manifest_name, revoke_tokens},
    manifest::Manifest,
    transfer::PART_SIZE_BYTES_MIN,
    writer::{IDLE_COMMIT_INTERVAL, RECEIPT_INTERVAL},
};
use crate::restore::tests::{polled, save};

const CLUSTER: u64 = 7;

fn connect(link: &Faulty) -> Store {
    Store::new(Arc::new(link.clone()), "bucket", "prod".into())
}

/// Returns an empty bucket, and a connection to it without faults.
fn bucket() -> (Arc<InMemory>, Store) {
    let objects = Arc::new(InMemory::new());
    (Arc::clone(&objects), connect(&Faulty::reliable(&objects, None)))
}

fn create_legacy_prefix(store: &Store) {
    let mut manifest = Manifest { cluster: CLUSTER, ..Manifest::default() };
    block_on(legacy::commit(store, &mut manifest, PutMode::Create)).unwrap();
}

fn keys(objects: &InMemory) -> BTreeSet<String> {
    let keys = objects.list(None).map_ok(|it| it.location.to_string());
    keys.try_collect().now_or_never().unwrap().unwrap()
}

fn newest(store: &Store) -> Manifest {
    block_on(Newest::read(store)).unwrap().unwrap().manifest
}

fn inspect(store: &Store) -> BucketDisk {
    BucketDisk::inspect(store).unwrap().unwrap()
}

fn file_with(bytes: &[u8]) -> Box<dyn DiskFile> {
    let file = crate::file::temporary().unwrap();
    file.write_at(0, bytes).unwrap();
    file
}

/// A backup process. Each of its bases contains only the base's name.
struct Process {
    store: Store,
    bucket: BucketWriter,
    archive: ArchiveWriter,
}

impl Process {
    fn start(store: Store) -> Result<Self> {
        let bucket = BucketWriter::take_over(&store, CLUSTER, false, |_| Ok(()))?;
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
        let mut sequencer = self.archive.sequencer();
        let next = Revision(self.revision().0 + 1);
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
        match prng.below(12) {
            0 | 1 => return self.add_base().map(|()| true),
            2 => {
                let mut archive = Archive::open(self.bucket.disk())?;
                // A fenced writer may have found all its bases deleted.
                let Some(&base) = prng.pick(archive.bases()) else { return Ok(false) };
                *kept = base.max(*kept);
                archive.remove_before(base)?;
            }
            3 => self.bucket.delete_orphans(&self.store)?,
            4 => self.bucket.delete_retired(&self.store, u64::MAX)?,
            5 => self.bucket.prune_manifests(&self.store)?,
            6 => self.bucket.audit(&self.store, Scope::All)?,
            _ if prng.chance(1, 40) => return self.append(2_200_000).map(|()| true),
            _ => return self.append(prng.one_of(&[10, 20_000, 40_000])).map(|()| true),
        }
        Ok(false)
    }
}

/// Asserts that all files are intact, and hold every revision from `kept` to `durable`.
fn check(disk: &BucketDisk, kept: Revision, durable: Revision) {
    let archive = Archive::open(disk).unwrap();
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
        let (objects, store) = bucket();
        let mut prng = Prng::new(seed);
        if seed % 4 == 3 {
            create_legacy_prefix(&store);
        }
        Process::start(store.clone()).unwrap().add_base().unwrap();
        let mut kept = Revision(1);
        let mut durable = Revision(1);
        let mut links = Vec::new();
        let mut replaced = None;
        let mut current = None::<Process>;
        for _ in 0..60 {
            if let Some(process) = current.as_mut()
                && !prng.chance(1, 10)
            {
                match process.step(&mut prng, &mut kept) {
                    Ok(_) => {
                        assert!(!process.bucket.disk().has_losses());
                        durable = durable.max(process.revision());
                    }
                    Err(error) => {
                        assert!(error.to_string().contains("injected failure"), "{error:#}");
                        current = None;
                    }
                }
            } else {
                let link = Faulty::new(&objects, prng.next_u64());
                link.faults.lock().request_count_max = prng.between(1, 120);
                let previous = std::mem::replace(&mut current, Process::start(connect(&link)).ok());
                replaced = if current.is_some() { previous } else { None };
                links.push(link);
            }
            if let Some(old) = &mut replaced {
                assert!(!old.step(&mut prng, &mut Revision(0)).unwrap_or(false), "not fenced");
            }
            let delayed = prng.pick(&links).unwrap().faults.lock().delayed.pop();
            delayed.into_iter().for_each(block_on);
            check(&inspect(&store), kept, durable);
        }
        let last = Process::start(store.clone()).unwrap().bucket;
        last.delete_orphans(&store).unwrap();
        last.delete_retired(&store, u64::MAX).unwrap();
        last.prune_manifests(&store).unwrap();
        let Manifest { files, number, .. } = newest(&store);
        let names = files.iter().flat_map(|(name, it)| it.objects(name)).chain([MANIFEST.into()]);
        let names = names.chain((0..KEPT_COUNT).map(|age| manifest_name(number - age)));
        let mut found = keys(&objects);
        found.retain(|key| !key.contains("tokens/"));
        assert_eq!(found, names.map(|name| format!("prod/{name}")).collect());
    }
}

#[test]
fn reader_keeps_its_files_for_the_grace_period_even_across_a_restart() {
    let (_, store) = bucket();
    let opened_ms = crate::wall_ms();
    let mut process = Process::start(store.clone()).unwrap();
    process.add_base().unwrap();
    process.append(120_000).unwrap();
    let reader = inspect(&store);
    process.append(120_000).unwrap();
    process.add_base().unwrap();
    Archive::open(process.bucket.disk()).unwrap().remove_before(Revision(3)).unwrap();
    process.append(1).unwrap();
    for _ in 0..2 {
        process.bucket.delete_orphans(&store).unwrap();
        process.bucket.prune_manifests(&store).unwrap();
        process.bucket.delete_retired(&store, opened_ms).unwrap();
        check(&reader, Revision(1), Revision(2));
        process = Process::start(store.clone()).unwrap();
    }
    process.bucket.delete_retired(&store, u64::MAX).unwrap();
    assert!(Archive::open(&reader).unwrap().choose(None).is_err());
    process.append(1).unwrap();
    assert_eq!(newest(&store).retired, []);
}

#[test]
fn audit_finds_the_loss_of_any_object_once_and_the_object_can_be_put_back() {
    for index in 0.. {
        let (_, store) = bucket();
        let mut process = Process::start(store.clone()).unwrap();
        for size_bytes in [120_000, 40_000] {
            process.add_base().unwrap();
            process.append(size_bytes).unwrap();
        }
        let files = newest(&store).files;
        let mut all =
            files.iter().flat_map(|(name, it)| it.objects(name).map(move |it| (name, it)));
        let Some((file, object)) = all.nth(index) else { return assert_eq!(index, 6) };
        let (bytes, _) = block_on(store.get(&object, 0, usize::MAX)).unwrap();
        block_on(store.delete([object.clone(), MANIFEST.into()])).unwrap();
        let disk = process.bucket.disk();
        let is_needed = file.contains("2.");
        for (scope, is_found) in [(Scope::Newest, is_needed), (Scope::All, !is_needed)] {
            process.bucket.audit(&store, scope).unwrap();
            assert_eq!(disk.take_losses(), Vec::from_iter(is_found.then(|| file.clone())));
        }
        let is_base = file.starts_with("base");
        assert_eq!(disk.open(file).is_err(), is_base);
        let intact_after =
            if is_base { Some(1 + i64::from(is_needed)) } else { (!is_needed).then_some(2) };
        assert_eq!(disk.intact_after(), intact_after.map(Revision));
        assert!(block_on(store.size(MANIFEST)).unwrap().is_some());

        process.append(1).unwrap();
        block_on(store.put(&object, bytes, PutMode::Create)).unwrap();
        process.bucket.delete_retired(&store, u64::MAX).unwrap();
        check(&inspect(&store), Revision(1), Revision(4));
        process.bucket.disk().remove_lost_bases_before(Revision(2));
        process.append(1).unwrap();
        assert_eq!(newest(&store).files.contains_key(file), is_needed || !is_base);
    }
}

#[test]
fn idle_writer_commits_only_when_needed() {
    let (_, store) = bucket();
    let now = Instant::now();
    let writer = Process::start(store.clone()).unwrap().bucket;
    let has_file = || newest(&store).files.contains_key("f");
    writer.update_or_defer(|| Ok(writer.disk().create("f")?), |_| true).unwrap();
    writer.heartbeat(now).unwrap();
    assert!(!has_file());
    writer.heartbeat(Instant::now() + IDLE_COMMIT_INTERVAL).unwrap();
    assert!(has_file());
    writer.update_or_defer(|| Ok(writer.disk().remove("f")?), |()| true).unwrap();
    assert!(!has_file());
    let number = newest(&store).number;
    block_on(revoke_tokens(&store, u64::MAX)).unwrap();
    (0..2).for_each(|_| writer.heartbeat(now).unwrap());
    assert_eq!(newest(&store).number, number + 1);
    let take_over =
        || BucketWriter::take_over(&store, CLUSTER, false, |_| anyhow::bail!("must wait"));
    assert!(take_over().is_err());
    writer.stop().unwrap();
    assert!(writer.heartbeat(now).is_err());
    assert!(take_over().is_ok());
    assert!(take_over().is_err());
}

/// Uploads the bucket of a release to a store with `quirk`, and appends 20 revisions as its next
/// writer.
fn continue_released_bucket(commit: &str, quirk: Option<Quirk>) -> Store {
    let folder = tempfile::tempdir().unwrap();
    let archives = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/released");
    let archive = format!("{archives}/{commit}.tar.gz");
    let prefix = format!("{commit}/bucket/");
    let mut tar = std::process::Command::new("tar");
    let output = tar.args(["-xvzf", &archive, &prefix]).current_dir(&folder).output().unwrap();
    assert!(output.status.success());
    // GNU tar lists the files on standard output, and BSD tar on standard error.
    let listing = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let store = connect(&Faulty::reliable(&bucket().0, quirk));
    for path in listing.split_whitespace().filter(|path| folder.path().join(path).is_file()) {
        let bytes = std::fs::read(folder.path().join(path)).unwrap();
        block_on(store.put(&path[prefix.len()..], bytes.into(), PutMode::Create)).unwrap();
    }
    let released = Archive::open(&inspect(&store)).unwrap().choose(None).unwrap().revision();
    assert_eq!(released, Revision(370));
    let bucket =
        BucketWriter::take_over(&store, newest(&store).cluster, false, |_| Ok(())).unwrap();
    let archive = bucket.update(|| Ok(ArchiveWriter::resume(bucket.disk())?)).unwrap().unwrap();
    let mut process = Process { store: store.clone(), bucket, archive };
    (0..20).for_each(|_| process.append(4000).unwrap());
    process.bucket.delete_orphans(&store).unwrap();
    let archive = Archive::open(&inspect(&store)).unwrap();
    assert_eq!(archive.choose(None).unwrap().revision(), Revision(390));
    let coverage = archive.check_changes(&mut |_| true).unwrap();
    assert!(coverage.problems.is_empty() && coverage.revisions.len() == 1, "{coverage:?}");
    process.bucket.stop().unwrap();
    store
}

#[test]
fn released_buckets_are_continued_in_format_2_on_stores_with_quirks() {
    for quirk in [None, Some(Quirk::MatchesUnquotedETags), Some(Quirk::ListsInReverse)] {
        for commit in ["526a2295", "237fd985"] {
            assert!(!newest(&continue_released_bucket(commit, quirk)).is_legacy());
        }
    }
}

#[test]
fn conversion_of_format_1_needs_if_match_and_fences_the_old_writer() {
    let (objects, store) = bucket();
    create_legacy_prefix(&store);
    let (mut old, version) = block_on(legacy::read(&store)).unwrap().unwrap();
    let careless = connect(&Faulty::reliable(&objects, Some(Quirk::IgnoresConditions)));
    assert!(Process::start(careless).err().unwrap().to_string().contains("(If-Match)"));
    assert_eq!(newest(&store), old);

    let mut process = Process::start(store.clone()).unwrap();
    block_on(legacy::commit(&store, &mut old, PutMode::Update(version))).unwrap_err();
    process.append(1).unwrap();
}

#[test]
fn commit_of_the_old_writer_during_a_takeover_prevents_the_conversion() {
    let (_, store) = bucket();
    create_legacy_prefix(&store);
    let wait = |newest: &Newest| {
        block_on(legacy::commit(&store, &mut newest.manifest.clone(), PutMode::Overwrite)).map(drop)
    };
    let error = BucketWriter::take_over(&store, CLUSTER, false, wait).err().unwrap();
    assert!(error.to_string().contains("another process"), "{error}");
    assert!(newest(&store).is_legacy());
}

#[test]
fn only_changes_get_receipts_and_only_one_per_interval() {
    let (objects, store) = bucket();
    let mut process = Process::start(store.clone()).unwrap();
    let count = || keys(&objects).iter().filter(|key| key.contains("receipts/")).count();
    let now = Instant::now();
    for (has_change, intervals, wanted) in
        [(true, 0, 1), (true, 0, 1), (false, 1, 2), (false, 60, 2)]
    {
        if has_change {
            process.append(1).unwrap();
        }
        process.bucket.heartbeat(now + RECEIPT_INTERVAL * intervals).unwrap();
        assert_eq!(count(), wanted);
    }
    process.bucket.prune_manifests(&store).unwrap();
    assert_eq!(count(), 1);
}

#[test]
fn loss_of_the_newest_manifests_blocks_a_takeover_until_one_is_put_back() {
    for (is_stopped, lost_count) in [(true, 1), (true, 8), (false, 1), (false, 8)] {
        let (objects, store) = bucket();
        let find_lost = || inspect(&store).find_lost_manifest().unwrap();
        let mut process = Process::start(store.clone()).unwrap();
        let early_reader = inspect(&store);
        (0..10).for_each(|_| process.append(1).unwrap());
        match is_stopped {
            true => process.bucket.stop().unwrap(),
            false => process.bucket.heartbeat(Instant::now()).unwrap(),
        }
        assert_eq!(early_reader.find_lost_manifest().unwrap(), None);
        let last = newest(&store).number;
        let bytes = newest(&store).encode();
        block_on(store.delete((0..lost_count).map(|age| manifest_name(last - age)))).unwrap();
        assert_eq!(find_lost(), Some(store.url(&manifest_name(last))));
        let before = keys(&objects);
        assert!(Process::start(store.clone()).err().unwrap().to_string().contains("is missing"));
        assert_eq!(keys(&objects), before);
        block_on(store.put(&manifest_name(last), bytes, PutMode::Create)).unwrap();
        assert_eq!(Process::start(store.clone()).unwrap().revision(), Revision(11));
        assert_eq!(find_lost(), None);
    }
}

#[test]
fn writer_of_a_deleted_backup_cannot_replace_its_successor() {
    let (_, store) = bucket();
    let mut paused = Process::start(store.clone()).unwrap();
    (0..5).for_each(|_| paused.append(1).unwrap());
    block_on(store.delete_if("", |_| true)).unwrap();
    // The first number derives from the clock's milliseconds.
    std::thread::sleep(std::time::Duration::from_millis(2));
    BucketWriter::take_over(&store, CLUSTER + 1, false, |_| Ok(())).unwrap();
    assert!(paused.append(1).unwrap_err().to_string().contains("another process"));
    assert_eq!(newest(&store).cluster, CLUSTER + 1);
}

#[test]
fn any_range_is_read_correctly_and_ascending_reads_fetch_each_object_once() {
    let link = Faulty::reliable(&bucket().0, None);
    let mut prng = Prng::new(1);
    let writer = BucketWriter::take_over(&connect(&link), CLUSTER, false, |_| Ok(())).unwrap();
    let file = writer.disk().create("f").unwrap();
    let mut bytes = vec![0; 512 + 30 * 40_000 + 99];
    prng.fill(&mut bytes);
    for chunk in [&bytes[..512]].into_iter().chain(bytes[512..].chunks(40_000)) {
        writer.update(|| Ok(file.write_at(file.size()?, chunk)?)).unwrap();
    }
    link.faults.lock().request_count_max = 30;
    for (index, chunk) in (0..).zip(bytes.chunks(7001)) {
        assert!(file.read_vec(index * 7001, chunk.len()).unwrap() == chunk);
    }
    link.faults.lock().request_count_max = u64::MAX;
    for _ in 0..50 {
        let mut ends = [(); 2].map(|()| usize::try_from(prng.below(bytes.len() as u64)).unwrap());
        ends.sort_unstable();
        let [start, end] = ends;
        assert!(file.read_vec(start as u64, end - start).unwrap() == bytes[start..end]);
    }
}

#[test]
fn restore_downloads_its_changes_once() {
    let folder = SimDisk::default();
    save(&folder, 10, 8, 1 << 20);
    let link = Faulty::reliable(&bucket().0, None);
    let store = connect(&link);
    for name in folder.list("").unwrap() {
        block_on(store.put(&name, folder.contents(&name).into(), PutMode::Create)).unwrap();
    }
    let disk = BucketDisk::inspect_copy(&store).unwrap().with_spool().unwrap();
    let archive = Archive::open(&disk).unwrap();
    let chosen = archive.choose(None).unwrap();
    assert_eq!(chosen.revision(), Revision(11));
    let base = folder.open(&chosen.base()).unwrap();
    let file = kvraft_backup::EtcdFile::open(&*base).unwrap().with_changes(&chosen).unwrap();
    file.records(&mut |_, _| Ok(())).unwrap();
    let size_bytes = archive.size_bytes_after(Revision(1)).unwrap();
    assert!((10 << 20..=size_bytes).contains(&link.faults.lock().read_bytes));
}

#[test]
fn key_without_reads_uploads_only_with_overwrite() {
    let store = connect(&Faulty::reliable(&bucket().0, Some(Quirk::DeniesReads)));
    assert!(!block_on(store.is_prefix()).unwrap());
    let upload = |overwrite| block_on(store.upload("", &*file_with(b"new"), overwrite, &()));
    assert!(upload(false).unwrap_err().to_string().ends_with("add --overwrite"));
    upload(true).unwrap();
}

#[test]
fn missing_object_is_named_and_earlier_revisions_stay_restorable() {
    let (objects, store) = bucket();
    let mut process = Process::start(store.clone()).unwrap();
    process.add_base().unwrap();
    (0..2).for_each(|_| process.append(40_000).unwrap());
    let last = keys(&objects).into_iter().rfind(|key| key.contains("changes")).unwrap();
    block_on(store.delete([last.replace("prod/", "")])).unwrap();
    let disk = BucketDisk::inspect(&store).unwrap().unwrap();
    let archive = Archive::open(&disk).unwrap();
    assert!(archive.choose(None).unwrap_err().to_string().ends_with("revision 2 are lost"));
    assert_eq!(disk.describe(), format!("s3://bucket/{last} is missing"));
    archive.choose(Some(Revision(2))).unwrap();
    assert_eq!(archive.last_readable_change().unwrap().unwrap().revision, Revision(2));
    assert!(Process::start(store).err().unwrap().to_string().contains("is damaged"));
}

#[test]
fn unsafe_prefix_or_store_is_refused() {
    let refusal = |store: &Store, cluster| {
        BucketWriter::take_over(store, cluster, false, |_| Ok(())).err().unwrap().to_string()
    };
    let (objects, store) = bucket();
    let mut process = Process::start(store.clone()).unwrap();
    assert!(refusal(&store, CLUSTER + 1).contains("another cluster"));
    let second = BucketWriter::take_over(&store, CLUSTER, false, |_| process.append(1));
    assert!(second.err().unwrap().to_string().contains("another process"));
    process.append(1).unwrap();

    let link = Faulty::reliable(&objects, Some(Quirk::IgnoresConditions));
    assert!(refusal(&connect(&link), CLUSTER).contains("ignores conditional writes"));
    block_on(store.delete([MANIFEST.into()])).unwrap();
    assert_eq!(Process::start(store.clone()).unwrap().revision(), Revision(3));
    for lost in ["manifests/", MANIFEST] {
        block_on(store.delete_if(lost, |_| true)).unwrap();
        assert!(refusal(&store, CLUSTER).contains("manifest is missing"));
    }
}

#[test]
fn refused_takeover_changes_no_object() {
    for seed in 0..kvraft_fuzzing::seed_count::<u64>(40) {
        let (objects, store) = bucket();
        let mut prng = Prng::new(seed);
        let mut cluster = CLUSTER;
        let mut quirk = Some(Quirk::IgnoresConditions);
        if prng.chance(1, 4) {
            create_legacy_prefix(&store);
        }
        if prng.chance(3, 4) {
            let mut process = Process::start(store.clone()).unwrap();
            (0..prng.below(4)).for_each(|_| process.append(20_000).unwrap());
            process.bucket.heartbeat(Instant::now()).unwrap();
            quirk = None;
            match prng.below(4) {
                0 => cluster += 1,
                1 => process.bucket.close().unwrap(),
                2 => {
                    let lost = manifest_name(newest(&store).number);
                    block_on(store.delete([lost])).unwrap();
                }
                _ => quirk = Some(Quirk::IgnoresConditions),
            }
        }
        let read = |key: String| {
            let (bytes, _) = block_on(store.get(&key["prod/".len()..], 0, usize::MAX)).unwrap();
            (key, bytes)
        };
        let contents = || Vec::from_iter(keys(&objects).into_iter().map(read));
        let before = contents();
        let link = connect(&Faulty::reliable(&objects, quirk));
        let error = BucketWriter::take_over(&link, cluster, false, |_| Ok(())).err().unwrap();
        assert!(contents() == before, "seed {seed}: {error}");
    }
}

#[test]
fn closed_backup_is_restorable_but_never_continued_or_pruned() {
    let (objects, store) = bucket();
    let mut process = Process::start(store.clone()).unwrap();
    process.add_base().unwrap();
    process.append(10).unwrap();
    process.add_base().unwrap();
    process.bucket.close().unwrap();
    let state = || (keys(&objects), newest(&store));
    let closed = state();

    Archive::open(process.bucket.disk()).unwrap().remove_before(Revision(2)).unwrap();
    assert!(process.append(10).unwrap_err().to_string().contains("is closed"));
    process.bucket.delete_retired(&store, u64::MAX).unwrap();
    assert!(Process::start(store.clone()).err().unwrap().to_string().contains("use a new prefix"));
    assert_eq!(state(), closed);
    check(&inspect(&store), Revision(1), Revision(2));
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
    let next = Process::start(store.clone()).unwrap();
    let wanted = keys(&objects);
    (0..2100).for_each(|number| put("prod", &orphan(number)));
    next.bucket.delete_orphans(&store).unwrap();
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
const _: fn(&kvraft_client::Client) -> Box<dyn Send + '_> = |client| {
    Box::new(crate::snapshot::save(
        client,
        "".as_ref(),
        false,
        crate::snapshot::Accept::default(),
        &(),
    ))
};
