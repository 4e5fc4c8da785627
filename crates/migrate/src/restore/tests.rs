//! Tests the memory and the reads that a restore needs.

use kvraft_backup::{
    archive::{ArchiveWriter, base_name},
    bolt::BoltWriter,
};
use kvraft_base::{Disk, Index, Revision, checksum, checksum_append};
use kvraft_kv::{KeyValue, Metadata, MetadataContent, MetadataUpdate, record_key};
use kvraft_server::RealDisk;

use super::*;

const HEAP_SIZE_BYTES_MAX: u64 = 40 << 20;
const OPTIONS: Options = Options {
    point: None,
    approximate_auth: false,
    revisions: RestoreOptions { bump_revision: 1, mark_compacted: true },
    raises_revision: false,
    skip_wal: false,
    skip_v2: false,
    skip_hash_check: false,
    allow_corrupt: false,
};

pub(crate) fn polled(revision: Revision) -> MetadataUpdate {
    MetadataUpdate {
        index: Index(1),
        revision,
        content: MetadataContent::Full(Metadata::default()),
    }
}

/// Saves puts of new keys after an empty base, in the largest batches. Returns their `HashKV`.
pub(crate) fn save(
    disk: &dyn Disk,
    count: i64,
    key_size_bytes: usize,
    value_size_bytes: usize,
) -> u32 {
    let base = disk.create(&base_name(Revision(1))).unwrap();
    let mut bolt = BoltWriter::new(&*base);
    bolt.bucket("key").unwrap();
    let size = bolt.finish().unwrap();
    base.write_at(size, &crate::file::sha256(&*base, size, &mut |_| true).unwrap()).unwrap();

    let mut writer = ArchiveWriter::start(disk, None, 7, polled(Revision(1)), 0).unwrap();
    let mut sequencer = writer.sequencer();
    let mut hash = checksum(b"key");
    let mut pair =
        KeyValue { value: vec![7; value_size_bytes].into(), version: 1, ..KeyValue::default() };
    for revision in (2..count + 2).map(Revision) {
        let mut key = vec![0; key_size_bytes];
        key[..8].copy_from_slice(&revision.0.to_le_bytes());
        pair.key = key.into();
        pair.create_revision = revision;
        pair.mod_revision = revision;
        assert!(sequencer.add_change(&pair, false));
        hash = checksum_append(hash, &record_key(revision, 0, false));
        hash = checksum_append(hash, &pair.encode());
        if !sequencer.accepts_changes() || revision.0 > count {
            sequencer.add_update(polled(revision), revision.0.unsigned_abs()).unwrap();
            writer.append(sequencer.take_batch().unwrap()).unwrap();
        }
    }
    hash
}

#[test]
fn memory_is_bounded_with_many_keys_long_keys_and_large_values() {
    for (count, key_size_bytes, value_size_bytes) in
        [(200_000, 16, 0), (25_000, 2000, 0), (50, 8, 1 << 20)]
    {
        let root = tempfile::tempdir().unwrap();
        let [backup, data] = ["backup", "data"].map(|name| root.path().join(name));
        let disk = RealDisk::open(&backup).unwrap();
        let cluster = new_cluster(&data, None, None, &[], "test").unwrap();
        let used = allocation_counter::measure(|| {
            let hash = save(&disk, count, key_size_bytes, value_size_bytes);
            ArchiveWriter::resume(&disk).unwrap().unwrap();
            crate::verify::run(&backup, &()).unwrap();
            for (revisions, expected) in
                [(OPTIONS.revisions, None), (RestoreOptions::default(), Some(hash))]
            {
                let options = Options { revisions, ..OPTIONS };
                let report = run(&backup, &data, &cluster, &options, Overrides::default(), &());
                assert_eq!(report.unwrap().hash, expected);
                std::fs::remove_dir_all(&data).unwrap();
            }
        });
        assert!(used.bytes_max < HEAP_SIZE_BYTES_MAX, "{count} keys: {used:?}");
    }
}

#[test]
fn memory_is_bounded_with_a_large_snapshot() {
    let root = tempfile::tempdir().unwrap();
    let [backup, data] = ["backup.db", "data"].map(|name| root.path().join(name));
    let file = kvraft_server::create_file(&backup).unwrap();
    let mut bolt = BoltWriter::new(&*file);
    bolt.bucket("key").unwrap();
    let mut pair = KeyValue { value: vec![7; 10_000].into(), version: 1, ..KeyValue::default() };
    for revision in (2..5000).map(Revision) {
        pair.key = revision.to_string().into();
        pair.create_revision = revision;
        pair.mod_revision = revision;
        bolt.put(&record_key(revision, 0, false), &pair.encode()).unwrap();
    }
    assert!(bolt.finish().unwrap() > HEAP_SIZE_BYTES_MAX);
    let cluster = new_cluster(&data, None, None, &[], "test").unwrap();
    // Unoptimized, SHA-256 would take most of the time.
    let options = Options { skip_hash_check: true, ..OPTIONS };
    let used = allocation_counter::measure(|| {
        run(&backup, &data, &cluster, &options, Overrides::default(), &()).unwrap();
    });
    assert!(used.bytes_max < HEAP_SIZE_BYTES_MAX, "{used:?}");
}

#[test]
fn notes_give_the_end_of_the_data_and_the_omitted_changes() {
    let root = tempfile::tempdir().unwrap();
    let backup = root.path().join("backup");
    save(&RealDisk::open(&backup).unwrap(), 4, 8, 1);
    let last = "revision 5, as of 1970-01-01T00:00:00.005Z";
    for (point, end) in [
        (None, last),
        (Some(RestorePoint::Time(5)), last),
        (Some(RestorePoint::Time(0)), "revision 1, as of 1970-01-01T00:00:00Z"),
        (Some(RestorePoint::Revision(Revision(3))), "revision 3, written after 1970-01-01"),
    ] {
        let data = root.path().join(format!("{point:?}"));
        let cluster = new_cluster(&data, None, None, &[], "test").unwrap();
        let notes =
            run(&backup, &data, &cluster, &Options { point, ..OPTIONS }, Overrides::default(), &())
                .unwrap()
                .notes;
        assert!(notes.starts_with(&format!("The data ends at {end}")), "{notes}");
        assert_eq!(notes.contains(&format!("continues to {last}")), end != last, "{notes}");
    }
}

#[test]
fn check_rejects_a_missing_revision_and_advises_the_setting() {
    let root = tempfile::tempdir().unwrap();
    save(&RealDisk::open(root.path()).unwrap(), 4, 8, 1);
    let check_at = |revision| {
        let point = Some(RestorePoint::Revision(Revision(revision)));
        check(root.path(), &Options { point, ..OPTIONS }, Overrides::default(), &())
    };
    assert!(format!("{:#}", check_at(6).unwrap_err()).ends_with("set restore-revision=5"));
    check_at(5).unwrap();
}

/// Cancels the step with this name.
struct Cancel(&'static str);

impl Reporter for Cancel {
    fn info(&self, _: &str) -> Result<()> {
        Ok(())
    }

    fn warn(&self, _: &str) {}

    fn step(&self, name: &'static str, _: u64) -> crate::Progress {
        let is_cancelled = name == self.0;
        // Allow the first call, so that the step has begun to work.
        let mut is_first = true;
        Box::new(move |_| std::mem::take(&mut is_first) || !is_cancelled)
    }
}

/// Fails if the store creates a file that `leftovers` does not know.
#[test]
fn cancelled_restore_removes_all_of_its_files() {
    let root = tempfile::tempdir().unwrap();
    let [backup, data] = ["backup", "new/data"].map(|name| root.path().join(name));
    save(&RealDisk::open(&backup).unwrap(), 4, 8, 100_000);
    let cluster = new_cluster(&data, None, None, &[], "test").unwrap();
    for step in ["copying", "verifying the copy"] {
        run(&backup, &data, &cluster, &OPTIONS, Overrides::default(), &Cancel(step)).unwrap_err();
        assert!(!root.path().join("new").exists(), "{:?}", leftovers::Contents::read(&data));
    }
}
