//! Tests of the streamed backup, the restore and its verification, which each make one pass.

use kvraft_backup::{
    BackupError, BackupMembers, Restored, stream_backup, verify_without_hash, write_backup,
};
use kvraft_base::{DiskFile, MemberId, Members, Prng, Revision};
use kvraft_kv::{KeyValue, Kv, Versions, record_key};
use kvraft_simdisk::SimDisk;
use kvraft_store::Options;

use crate::etcd::{bytes_of, file_of, restore_at, write_buckets};

/// With the second size, the index is built on disk, in two runs.
const KEY_SIZES: [usize; 2] = [10, 30_000];

/// A database with one put for each value.
pub(crate) fn database_of(key_size: usize, values: &[Vec<u8>]) -> Box<dyn DiskFile> {
    let row = |(value, number): (&Vec<u8>, u8)| {
        let revision = Revision(number.into());
        let pair = KeyValue {
            key: vec![number; key_size].into(),
            value: value.clone().into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            ..KeyValue::default()
        };
        (record_key(revision, 0, false).to_vec(), pair.encode().to_vec())
    };
    write_buckets(&[("key", values.iter().zip(2..).map(row).collect())].into())
}

fn restore_values(key_size: usize, values: &[Vec<u8>], hold: Option<u32>) -> (SimDisk, Restored) {
    let file = database_of(key_size, values);
    let disk = SimDisk::default();
    let restored = restore_at(&disk, &*file, None, hold).expect("the file is valid");
    (disk, restored)
}

#[test]
fn streamed_backup_equals_the_written_one() {
    let members = Members::new([MemberId(1)]).unwrap();
    let members =
        BackupMembers { source: None, members, peer_scheme: "http", client_scheme: "http" };
    for seed in 0..60 {
        let mut prng = Prng::new(seed);
        let count = *prng.pick(&[0, 1, 5, 40, 250]).unwrap();
        let size_max = *prng.pick(&[1, 300, 5000, 20_000]).unwrap();
        // Version 7 has no record segments.
        let hold = prng.chance(1, 4).then_some(7);
        let value = |byte| vec![byte; usize::try_from(prng.next_u64() % size_max).unwrap()];
        let values: Vec<_> = (0..count).map(value).collect();
        let (disk, _) = restore_values(10, &values, hold);
        let table = kvraft_store::open(&disk, &Options::default(), None).unwrap().table;
        let view = table.reader().view().unwrap();
        let file = file_of(&[]);
        let size = write_backup(&view, &members, &*file, &mut |_| true).unwrap();
        let mut streamed = Vec::new();
        let mut receive = |piece: &[u8], after: u64| {
            streamed.extend_from_slice(piece);
            streamed.len() as u64 + after == size
        };
        stream_backup(&view, &members, &mut receive, &mut |_| true).unwrap();
        assert!(streamed == bytes_of(&*file), "seed {seed}");
    }
}

/// The records after the first 4 MiB go directly to a segment.
#[test]
fn streamed_restore_is_atomic_under_power_loss() {
    let file = database_of(10, &vec![vec![1; 1 << 20]; 5]);
    let expected = restore_at(&SimDisk::default(), &*file, None, None).unwrap();
    let mut prng = Prng::new(1);
    for change in 1.. {
        let disk = SimDisk::default();
        disk.set_crash_point(change);
        let is_done = restore_at(&disk, &*file, None, None).is_ok();
        let disk = crate::crash(&disk, &mut prng);
        if is_done || kvraft_store::is_formatted(&disk).unwrap() {
            verify_without_hash(&disk, &expected, &mut |_| true).unwrap();
        }
        if is_done {
            assert_eq!(disk.paths().iter().filter(|path| path.ends_with(".rec")).count(), 2);
            break;
        }
    }
}

#[test]
fn verification_detects_a_changed_missing_or_extra_record() {
    let values = vec![vec![1]; 200];
    let mut others = vec![vec![vec![1]; 199], vec![vec![1]; 201]];
    // The second run of the index begins at 175.
    for at in [0, 174, 175, 199] {
        let mut changed = values.clone();
        changed[at] = vec![2];
        others.push(changed);
    }
    for key_size in KEY_SIZES {
        let (intact, expected) = restore_values(key_size, &values, None);
        // The second attempt finds the index of the first.
        for _ in 0..2 {
            verify_without_hash(&intact, &expected, &mut |_| true).unwrap();
        }
        for other in &others {
            let (disk, _) = restore_values(key_size, other, None);
            let outcome = verify_without_hash(&disk, &expected, &mut |_| true);
            assert!(matches!(outcome, Err(BackupError::Differs { .. })), "{outcome:?}");
        }
    }
}

#[test]
fn cancelled_verification_leaves_no_incomplete_run() {
    for key_size in KEY_SIZES {
        for cancelled_at in [3, 100, 195] {
            let (disk, restored) = restore_values(key_size, &vec![vec![1]; 200], None);
            let mut calls = 0..;
            let progress = &mut |_| calls.next() != Some(cancelled_at);
            let outcome = verify_without_hash(&disk, &restored, progress);
            assert!(matches!(outcome, Err(BackupError::Cancelled)), "{outcome:?}");
            let table = kvraft_store::open(&disk, &Options::default(), None).unwrap().table;
            let kv = Kv::load(&table.reader(), Versions::OF_BUILD).unwrap();
            assert_eq!(kv.stats().key_count, 200);
        }
    }
}
