use std::{collections::BTreeMap, io::Write as _};

use kvraft_base::mix;

use super::{Options, Row, Tally};

/// The name, key count, live bytes and history bytes of each row.
fn summary(rows: &[Row<'_>]) -> Vec<String> {
    let line = |Row { name, size, .. }: &Row<'_>| {
        let name = name.escape_ascii();
        format!("{name} {} {} {}", size.key_count, size.live_bytes, size.history_bytes)
    };
    rows.iter().map(line).collect()
}

/// Builds a tally from versions, each with its value's size and whether it is live.
fn tally(options: &Options, versions: &[(&[u8], usize, bool)]) -> Tally {
    let mut tally = Tally::new(options);
    versions.iter().for_each(|(key, size, _)| tally.add_version(key, *size));
    versions.iter().filter(|it| it.2).for_each(|(key, size, _)| tally.add_live(key, *size));
    tally
}

#[test]
fn folders_sum_live_and_earlier_versions() {
    let versions: [(&[u8], _, _); 5] = [
        (b"a/b/c/1", 993, false),
        (b"a/b/c/1", 93, true),
        (b"a/gone/1", 492, false),
        (b"a/x:y", 5, true),
        (b"\xff/", 0, true),
    ];
    let mut options = Options::new("".into());
    let all = tally(&options, &versions);
    let folders = ["a/ 2 110 1500", "a/b/c/ 1 100 1000", "a/gone/ 0 0 500", "\\xff/ 1 2 0"];
    assert_eq!(summary(&all.largest_folders(9)), folders);
    assert_eq!(summary(&all.largest_keys(2)), ["a/b/c/1 1 100 1000", "a/gone/1 0 0 500"]);
    let children = ["a/b/ 1 100 1000", "a/gone/ 0 0 500", "a/x:y 1 10 0"];
    assert_eq!(summary(&all.largest_children(b"a/", 9)), children);
    assert_eq!(summary(&all.largest_children(b"\xff/", 9)), ["\\xff/ 1 2 0"]);
    assert_eq!(all.folder(b"a/b/"), all.folder(b"a/b/c/"));
    assert_eq!(all.folder(b"").map(|size| size.total_bytes()), Some(1612));

    options.prefix = "a/".into();
    options.separators = b":".into();
    assert_eq!(summary(&tally(&options, &versions[..4]).largest_folders(9)), ["a/x: 1 10 0"]);
}

#[test]
fn long_keys_are_truncated() {
    let key = vec![b'/'; 5 << 20];
    let tally = tally(&Options::new("".into()), &[(&key, 0, true)]);
    let [row] = tally.largest_keys(9)[..] else { panic!("expected one key") };
    assert_eq!((row.name.len(), row.is_truncated, row.size.live_bytes), (1025, true, 5 << 20));
}

#[test]
fn full_tables_report_bounds_that_hold() {
    let mut tally = Tally::new(&Options::new("".into()));
    let mut exact = BTreeMap::new();
    for number in 0..150_000 {
        // Small numbers are frequent, so names are evicted and return.
        let folder = format!("{}/", mix(number) % (1 + mix(!number) % 100_000));
        let value_size_bytes = usize::try_from(mix(number) % 500).unwrap();
        tally.add_version(folder.as_bytes(), value_size_bytes);
        *exact.entry(folder.clone()).or_insert(0) += (folder.len() + value_size_bytes) as u64;
    }
    let error_max = tally.total().total_bytes() / 10_000;
    let mut inexact_count = 0;
    for (folder, bytes) in exact {
        let Some(size) = tally.folder(folder.as_bytes()) else {
            assert!(bytes <= error_max, "{folder} is missing");
            continue;
        };
        let known = size.total_bytes();
        assert!(known <= bytes && bytes <= known + size.uncounted_bytes_max, "{folder} {size:?}");
        assert!(size.uncounted_bytes_max <= error_max);
        inexact_count += u32::from(known < bytes);
    }
    assert!(inexact_count > 0);
}

/// Feeds flat keys, and keys that each have their own folders. A few large ones come last, when all
/// tables are full. The nightly run feeds 10,000,000 keys.
#[test]
fn memory_is_bounded_and_large_keys_are_found() {
    let is_nightly = std::env::var_os("KVRAFT_ALL_SEEDS").is_some();
    let count: u64 = if is_nightly { 10_000_000 } else { 300_000 };
    let mut tally = Tally::new(&Options::new("".into()));
    let mut key = Vec::new();
    let used = allocation_counter::measure(|| {
        for add in [Tally::add_version, Tally::add_live] {
            for number in 0..count {
                key.clear();
                match number % 2 {
                    0 => write!(key, "flat-{number:09}").unwrap(),
                    _ => write!(key, "users/{number:09}/name").unwrap(),
                }
                add(&mut tally, &key, 100);
            }
            add(&mut tally, b"users/last/photo", 1_000_000);
            add(&mut tally, b"z", 200);
        }
    });
    println!("{count} keys: {} bytes at the peak", used.bytes_max);
    assert!(used.bytes_max < 16 << 20);
    let users = format!("users/ {} {} 0", count / 2 + 1, count / 2 * 120 + 1_000_016);
    assert_eq!(summary(&tally.largest_folders(2)), [&users, "users/last/ 1 1000016 0"]);
    let keys = tally.largest_keys(2);
    assert_eq!(summary(&keys), ["users/last/photo 1 1000016 0", "z 1 201 0"]);
    assert!(keys.iter().all(|row| row.size.uncounted_bytes_max == 0));
    assert_eq!(tally.total().key_count, count + 2);
}
