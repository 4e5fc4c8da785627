//! Tests with intact and damaged files, written by this crate and by etcd.

use std::{collections::BTreeMap, io::Read as _, ops::ControlFlow};

use kvraft_base::{DiskFile, Prng};
use kvraft_simdisk::SimDisk;
use proptest::prelude::*;

use super::{Bolt, BoltError, BoltWriter};

fn file_of(bytes: &[u8]) -> Box<dyn DiskFile> {
    SimDisk::default().set_contents("file", bytes)
}

fn contents(file: &dyn DiskFile) -> Vec<u8> {
    file.read_vec(0, usize::try_from(file.size().unwrap()).unwrap()).unwrap()
}

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn write(buckets: &BTreeMap<String, Rows>) -> Box<dyn DiskFile> {
    let file = file_of(&[]);
    let mut writer = BoltWriter::new(&*file);
    for (name, rows) in buckets {
        writer.bucket(name).unwrap();
        for (key, value) in rows {
            writer.put(key, value).unwrap();
        }
    }
    let size = writer.finish().unwrap();
    assert_eq!(file.size().unwrap(), size);
    assert_measured(buckets, &*file);
    file
}

/// Asserts that the sizes of the values alone give the file's size and meta pages.
fn assert_measured(buckets: &BTreeMap<String, Rows>, file: &dyn DiskFile) {
    let mut meta_pages = Vec::new();
    let mut writer = BoltWriter::measuring(&mut meta_pages);
    for (name, rows) in buckets {
        writer.bucket(name).unwrap();
        for (key, value) in rows {
            writer.put_size(key, value.len()).unwrap();
        }
    }
    assert_eq!(writer.finish().unwrap(), file.size().unwrap());
    assert_eq!(meta_pages, file.read_vec(0, 2 * 4096).unwrap());
}

fn rows(bolt: &Bolt<'_>, name: &str) -> Result<Rows, BoltError> {
    let mut rows = Rows::new();
    bolt.scan(bolt.bucket(name).expect("the bucket exists"), &mut |key, value| {
        rows.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

fn sample() -> Box<dyn DiskFile> {
    let packed = include_bytes!("../../../../testdata/etcd-3.7/snapshot.db.gz");
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut bytes).unwrap();
    file_of(&bytes)
}

proptest! {
    /// Buckets round-trip: empty, inline, single-page, multi-page, and with values larger than a
    /// page.
    #[test]
    fn buckets_round_trip(
        sizes in prop::collection::vec((0_usize..600, 0_usize..120, 0_usize..9000), 0..5),
        seed: u64,
    ) {
        let mut prng = Prng::new(seed);
        let mut buckets = BTreeMap::new();
        for (number, (count, value_size, large)) in sizes.into_iter().enumerate() {
            let mut all: Rows = (0..count)
                .map(|_| (prng.next_u64().to_be_bytes().to_vec(), vec![b'v'; value_size]))
                .collect();
            all.insert(b"large".to_vec(), vec![b'L'; large]);
            buckets.insert(format!("bucket {number}"), all);
        }
        buckets.insert("empty".into(), Rows::new());
        let file = write(&buckets);
        let bolt = Bolt::open(&*file).unwrap();
        prop_assert_eq!(bolt.size_bytes(), file.size().unwrap());
        for (name, expected) in &buckets {
            prop_assert_eq!(&rows(&bolt, name).unwrap(), expected);
            let last = expected.last_key_value().map(|(key, value)| (key.clone(), value.clone()));
            prop_assert_eq!(bolt.last(bolt.bucket(name).unwrap()).unwrap(), last);
        }
        prop_assert!(bolt.bucket("missing").is_none());
    }
}

/// Enough inline buckets need several pages, so their sizes affect the meta pages.
#[test]
fn buckets_around_the_inline_limit_round_trip() {
    let bucket = |size| (format!("{size:04}"), Rows::from([(vec![1], vec![2; size])]));
    let buckets = (970..1010).map(bucket).collect();
    let file = write(&buckets);
    let bolt = Bolt::open(&*file).unwrap();
    for (name, expected) in &buckets {
        assert_eq!(&rows(&bolt, name).unwrap(), expected);
    }
}

/// With long keys, few children fit in a branch page, but no branch may have just one.
#[test]
fn long_keys_make_a_deep_tree() {
    let key = |number: u32| [vec![b'k'; 1500], number.to_be_bytes().to_vec()].concat();
    let all: Rows = (0..500).map(|number| (key(number), vec![1; 1500])).collect();
    let file = write(&[("deep".to_owned(), all.clone())].into());
    assert_eq!(rows(&Bolt::open(&*file).unwrap(), "deep").unwrap(), all);
}

/// All buckets of a real etcd snapshot are readable, and the SHA-256 follows the database.
#[test]
fn etcd_snapshot_is_readable() {
    let file = sample();
    let bolt = Bolt::open(&*file).unwrap();
    assert_eq!(file.size().unwrap(), bolt.size_bytes() + 32);
    let counts = ["key", "lease", "members", "authUsers", "authRoles", "alarm"]
        .map(|name| rows(&bolt, name).unwrap().len());
    assert_eq!(counts, [825, 2, 1, 2, 1, 0]);
    let meta = rows(&bolt, "meta").unwrap();
    assert_eq!(meta[&b"storageVersion"[..]], b"3.7.0");
}

/// Reads the main buckets and counts their rows. Damage results in an error.
fn read_all(file: &dyn DiskFile) -> Result<usize, BoltError> {
    let bolt = Bolt::open(file)?;
    let mut count = 0;
    for name in ["key", "lease", "members", "authUsers", "meta", "cluster"] {
        if let Some(bucket) = bolt.bucket(name) {
            bolt.scan(bucket, &mut |_, _| {
                count += 1;
                ControlFlow::Continue(())
            })?;
        }
    }
    Ok(count)
}

/// With any corruption, reading terminates with an error or a bounded number of rows.
#[test]
fn reading_a_corrupt_file_terminates() {
    let whole = contents(&*sample());
    let count = read_all(&*sample()).unwrap();
    let mut prng = Prng::new(1);
    let mut below = |limit: usize| usize::try_from(prng.next_u64() % limit as u64).unwrap();
    let mut refused = 0;
    let mut read = 0;
    for _ in 0..3000 {
        let mut bytes = whole.clone();
        // Corrupt the start of a page, where the header and the elements are.
        for _ in 0..=below(3) {
            let page = below(bytes.len() / 4096);
            bytes[4096 * page + below(256)] = u8::try_from(below(256)).unwrap();
        }
        match read_all(&*file_of(&bytes)) {
            Ok(found) => {
                assert!(found <= 2 * count);
                read += 1;
            }
            Err(error) => {
                assert!(!error.to_string().is_empty());
                refused += 1;
            }
        }
    }
    assert!(refused > 1000 && read > 0, "{refused} were refused and {read} were read");
}

#[test]
fn truncated_and_foreign_files_are_rejected() {
    let whole = contents(&*sample());
    for size in [0, 10, 4095, 8192, whole.len() / 2] {
        let error = read_all(&*file_of(&whole[..size])).unwrap_err();
        let is_named = matches!(error, BoltError::Foreign { .. } | BoltError::Short { .. });
        assert!(is_named, "{size} bytes: {error}");
    }
    let text = file_of(&b"no database at all. ".repeat(1000));
    assert!(matches!(read_all(&*text), Err(BoltError::Foreign { .. })));
}

#[test]
fn one_damaged_meta_page_is_tolerated() {
    let all: Rows = [(b"key".to_vec(), b"value".to_vec())].into();
    for page in [0, 1] {
        let file = write(&[("one".to_owned(), all.clone())].into());
        let mut bytes = contents(&*file);
        bytes[4096 * page + 30] ^= 1;
        let file = file_of(&bytes);
        assert_eq!(rows(&Bolt::open(&*file).unwrap(), "one").unwrap(), all);
    }
}

#[test]
fn cycle_in_the_tree_is_reported_as_damage() {
    let all: Rows = (0..2000_u32).map(|key| (key.to_be_bytes().to_vec(), vec![0; 50])).collect();
    let file = write(&[("many".to_owned(), all)].into());
    let mut bytes = contents(&*file);
    let branch = (2..).find(|page| bytes[4096 * page + 8] == 1).unwrap();
    let own = u64::try_from(branch).unwrap().to_le_bytes();
    bytes[4096 * branch + 16 + 8..][..8].copy_from_slice(&own);
    let file = file_of(&bytes);
    let bolt = Bolt::open(&*file).unwrap();
    assert!(matches!(rows(&bolt, "many"), Err(BoltError::Damaged { .. })));
}
