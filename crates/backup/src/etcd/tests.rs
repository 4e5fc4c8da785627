//! Tests with synthetic files. `tests/conformance/runbooks` has the tests with real releases of
//! etcd.

use kvraft_base::{Prng, checksum, checksum_append};
use kvraft_simdisk::SimDisk;
use serde_json::json;

use super::*;
use crate::{
    bolt::BoltWriter,
    protobuf::{put_bytes, put_number},
};

/// The type and the data of a WAL record.
type Record = (u64, Vec<u8>);

fn message(numbers: &[u64], field: u64, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    numbers.iter().zip(1..).for_each(|(value, field)| put_number(&mut out, field, *value));
    put_bytes(&mut out, field, bytes);
    out
}

fn request(index: u64, field: u64, body: &[u8]) -> Record {
    let request = [message(&[], field, body), message(&[], 100, &[8, 1])].concat();
    (2, message(&[0, 2, index], 4, &request))
}

fn put(index: u64) -> Record {
    request(index, 4, &[b'x'; 300])
}

fn member(id: u64, host: &str, is_learner: bool) -> String {
    json!({"id": id, "peerURLs": [format!("http://{host}")], "isLearner": is_learner}).to_string()
}

/// A membership change such as `add 2 host`.
fn change(index: u64, text: &str) -> Record {
    let words: Vec<_> = text.split(' ').collect();
    let id = words[1].parse().unwrap();
    let (kind, context) = match words[0] {
        "add" => (0, member(id, words[2], false)),
        "promote" => (0, json!({"id": id, "peerURLs": null, "isPromote": true}).to_string()),
        "remove" => (1, String::new()),
        "update" => (2, member(id, words[2], false)),
        _ => (3, member(id, words[2], true)),
    };
    (2, message(&[1, 2, index], 4, &message(&[0, kind, id], 4, context.as_bytes())))
}

fn commit(index: u64) -> Record {
    (3, message(&[7, 1, index], 4, &[]))
}

fn snapshot(index: u64) -> Record {
    (5, message(&[index, 2], 3, &[]))
}

fn encode(segments: &[&[Record]]) -> Vec<Vec<u8>> {
    let mut crc = 0;
    let header = [(4, Vec::new()), (1, message(&[1, 9], 4, &[]))];
    let mut frame = |(kind, data): &Record| {
        crc = checksum_append(crc, data);
        let record = message(&[*kind, crc.into()], 3, data);
        let padding = record.len().next_multiple_of(8) - record.len();
        let length = record.len() as u64 | (0x80 | padding as u64) << 56;
        [&length.to_le_bytes(), &record[..], &vec![0; padding]].concat()
    };
    segments
        .iter()
        .map(|records| header.iter().chain(*records).flat_map(&mut frame).collect())
        .collect()
}

fn files(contents: &[Vec<u8>]) -> Vec<Box<dyn DiskFile>> {
    contents.iter().map(|bytes| SimDisk::default().set_contents("file", bytes)).collect()
}

fn last_missing(segments: &[Vec<u8>]) -> Result<u64, BackupError> {
    Ok(missing_in_wal(&files(segments), 0)?.map_or(0, |missing| missing.last))
}

/// A `.snap` file with the voter 1 at `a`, and the voter 2 at `host`.
fn snap(index: u64, host: &str) -> Vec<u8> {
    let node =
        |id, host| json!({"Children": {"raftAttributes": {"Value": member(id, host, false)}}});
    let members = json!({"Children": {"1": node(1, "a"), "2": node(2, host)}});
    let store = json!({"Root": {"Children": {"0": {"Children": {"members": members}}}}});
    let mut data = message(&[], 1, store.to_string().as_bytes());
    put_bytes(&mut data, 2, &message(&[0, index, 2], 1, &[8, 1, 8, 2]));
    message(&[checksum(&data).into()], 2, &data)
}

/// Summarizes a member whose database lists the voter 1 at `a`, and the learner 2 at `b`.
fn summarize(
    (version, index): (&str, u64),
    snaps: &[Vec<u8>],
    records: &[Record],
) -> Result<MemberSummary, BackupError> {
    let file = SimDisk::default().set_contents("db", &[]);
    let mut writer = BoltWriter::new(&*file);
    writer.bucket("cluster").unwrap();
    writer.put(b"clusterVersion", version.as_bytes()).unwrap();
    writer.bucket("key").unwrap();
    writer.bucket("members").unwrap();
    writer.put(b"1", member(1, "a", false).as_bytes()).unwrap();
    writer.put(b"2", member(2, "b", true).as_bytes()).unwrap();
    writer.bucket("meta").unwrap();
    writer.put(b"consistent_index", &index.to_be_bytes()).unwrap();
    writer.finish().unwrap();
    let segments = files(&encode(&[records]));
    summarize_member(&EtcdFile::open(&*file)?, &files(snaps), &segments, &mut |_| true)
}

/// The members' hosts, with the learners in parentheses.
fn hosts(summary: &MemberSummary) -> String {
    let hosts = summary.members.infos.iter().map(|(id, info)| match &info.peer_addresses[0] {
        host if summary.members.voters.contains(id) => host.clone(),
        host => format!("({host})"),
    });
    hosts.collect::<Vec<_>>().join(" ")
}

#[test]
fn members_of_etcd_3_5_follow_the_valid_changes_in_the_log() {
    for (changes, expected) in [
        ("promote 2", "a b"),
        ("promote 2,update 2 x", "a x"),
        ("update 2 x", "a (x)"),
        ("promote 2,remove 1,add 3 a", "b a"),
        ("promote 2,learner 3 c", "a b (c)"),
        ("learner 3 c,add 4 a,add 2 x,update 2 a,promote 5,remove 5", "a (b)"),
        ("remove 2,add 2 b", "a"),
    ] {
        let all = ["add 1 a", "learner 2 b"].into_iter().chain(changes.split(','));
        let log: Vec<_> = all.zip(1..).map(|(text, index)| change(index, text)).collect();
        let summary = summarize(("3.5.0", log.len() as u64), &[], &log).unwrap();
        assert_eq!((&*hosts(&summary), summary.last_request), (expected, 0), "{changes}");
    }
}

#[test]
fn membership_change_counts_as_missing_until_it_is_in_the_list() {
    let log = |last| [change(1, "add 1 a"), change(2, "learner 2 b"), change(3, "remove 2"), last];
    for (version, last, expected) in [
        ("3.5.0", commit(2), ("a (b)", 3, 0)),
        ("3.5.0", commit(3), ("a", 0, 0)),
        ("3.6.0", commit(3), ("a (b)", 3, 3)),
        ("3.5.0", request(3, 10, &[]), ("a (b)", 0, 0)),
    ] {
        let it = summarize((version, 2), &[], &log(last)).unwrap();
        assert_eq!((&*hosts(&it), it.last_request, it.last_committed_request), expected);
    }
}

#[test]
fn members_come_from_the_newest_intact_snap_file_that_the_wal_records() {
    let log = [put(5), snapshot(5), put(6), snapshot(6), put(7)];
    let mut snaps = [snap(5, "old"), snap(6, "new"), snap(7, "orphan")];
    assert_eq!(hosts(&summarize(("3.5.0", 7), &snaps, &log).unwrap()), "a new");
    snaps[1][1] ^= 1;
    assert_eq!(hosts(&summarize(("3.5.0", 7), &snaps, &log).unwrap()), "a old");
    let lost = summarize(("3.5.0", 7), &snaps[1..], &log);
    assert!(matches!(lost, Err(BackupError::NoSnap { index: 4 })), "{lost:?}");
}

#[test]
fn members_of_etcd_3_6_come_from_the_database_with_rafts_promotions() {
    let read = |snaps, log| hosts(&summarize(("3.6.0", 5), snaps, log).unwrap());
    let snaps = [snap(5, "x")];
    let log = [put(5), snapshot(5)];
    let promotion = [change(5, "promote 2")];
    assert_eq!(
        [read(&[], &log), read(&snaps, &log), read(&[], &promotion)],
        ["a (b)", "a b", "a b"]
    );
}

#[test]
fn database_that_is_older_than_a_received_snapshot_lacks_committed_writes() {
    let summary = summarize(("3.6.0", 1), &[], &[put(1), snapshot(9), commit(9)]).unwrap();
    assert_eq!(summary.last_committed_request, 9);
    assert_eq!(summary.reached, Position::new(Term(7), Index(9)));
}

#[test]
fn only_requests_that_may_change_data_are_missing() {
    let is_missing = |record| last_missing(&encode(&[&[record]])).unwrap() == 1;
    for field in [3, 10, 11, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301, 1302] {
        assert!(!is_missing(request(1, field, &[])), "{field}");
    }
    for field in (4..=10).chain([1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1203, 7777]) {
        assert!(is_missing(request(1, field, &[8, 1])), "{field}");
    }
    assert!(!is_missing(request(1, 2, b"QGET")));
    let checkpoint = |left_s| request(1, 11, &message(&[], 1, &[8, 7, 16, left_s]));
    assert!(is_missing(checkpoint(0)) && !is_missing(checkpoint(10)));
}

fn three_segments() -> Vec<Vec<u8>> {
    let last: Vec<_> = (4..=9).flat_map(|index| [commit(index - 1), put(index)]).collect();
    let mut segments = encode(&[&[put(1), put(2)], &[put(3)], &last]);
    segments[2].resize(4096, 0);
    segments
}

#[test]
fn damage_never_hides_a_later_write() {
    let intact = three_segments();
    assert_eq!(last_missing(&intact).unwrap(), 9);
    let last_write = intact[2].iter().rposition(|byte| *byte != 0).unwrap() - 300;
    let mut prng = Prng::new(1);
    for (number, offset) in (0..3).flat_map(|it| (0..intact[it].len()).map(move |at| (it, at))) {
        let mut flipped = intact.clone();
        let mut zeroed = intact.clone();
        flipped[number][offset] ^= 1 << (prng.next_u64() % 8);
        zeroed[number].iter_mut().take(last_write).skip(offset).take(512).for_each(|it| *it = 0);
        for result in [last_missing(&flipped), last_missing(&zeroed)] {
            assert!(matches!(result, Ok(9) | Err(BackupError::Wal(_))), "{number} {offset}");
        }
    }
    let without_second = last_missing(&[intact[0].clone(), intact[2].clone()]);
    assert!(matches!(without_second, Err(BackupError::Wal(_))));
}

#[test]
fn incomplete_write_is_ignored_only_in_the_last_segment() {
    let cut = |number: usize, size, is_preallocated| {
        let mut segments = three_segments();
        segments[number].truncate(size);
        segments[number].resize(if is_preallocated { 4096 } else { size }, 0);
        last_missing(&segments).ok()
    };
    for is_preallocated in [false, true] {
        let found = [512, 1024, 1536].map(|size| cut(2, size, is_preallocated));
        assert_eq!(found, [Some(4), Some(5), Some(7)]);
        assert_eq!(cut(0, 512, is_preallocated), None);
    }
}
