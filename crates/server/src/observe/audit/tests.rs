use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use kvraft_wait::{apply, bounded_test, until};
use serde_json::Value;

use super::*;

/// Starts a log in the file `log`, with a small queue and no space while `is_low` is set.
fn start(folder: &Path, settings: &[(&str, &str)], is_low: Arc<AtomicBool>) -> AuditWriter {
    let address = "127.0.0.1:0".parse().unwrap();
    let mut config = ServerConfig::alone(folder.to_owned(), address, address);
    config.limits.disk_reserve = 0;
    config.options.set("audit-log", folder.join("log").to_str().unwrap()).unwrap();
    for (key, value) in settings {
        config.options.set(key, value).unwrap();
    }
    let is_low = move || is_low.load(Ordering::Relaxed);
    AuditWriter::start(&config, MemoryBudget::new(64 << 20), is_low).unwrap().unwrap()
}

fn append(log: &AuditLog, revision: i64, admission: Option<Admission>) {
    let mut record = Record { action: "x".repeat(1000).into(), revision, ..Record::default() };
    log.append(&mut record, Outcome::Success, admission);
}

/// The values of a numeric field in the lines of a file.
fn numbers(folder: &Path, name: &str, field: &str) -> Vec<i64> {
    let text = fs::read_to_string(folder.join(name)).unwrap_or_default();
    let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter_map(|line| line["kvraft"][field].as_i64()).collect()
}

#[apply(bounded_test)]
async fn full_queue_drops_only_unguaranteed_lines_and_reports_the_gap() {
    let folder = tempfile::tempdir().unwrap();
    let is_low = Arc::new(AtomicBool::new(false));
    let writer = start(folder.path(), &[], Arc::clone(&is_low));
    let admitted_before = writer.0.admit(false);
    assert_eq!(admitted_before, Admission::Guaranteed);
    is_low.store(true, Ordering::Relaxed);
    append(&writer.0, 1, None);
    until(async || writer.0.queue.lock().is_failing).await;
    assert!(!writer.0.queue.lock().has_recent_failure(Instant::now()));
    (2..3000).for_each(|revision| append(&writer.0, revision, Some(writer.0.admit(true))));
    append(&writer.0, 3000, Some(admitted_before));
    is_low.store(false, Ordering::Relaxed);
    until(async || !numbers(folder.path(), "log", "dropped_lines").is_empty()).await;
    let dropped = writer.0.queue.lock().dropped_count.cast_signed();
    assert_eq!(numbers(folder.path(), "log", "dropped_lines"), [dropped]);
    let expected: Vec<_> = (1..3000 - dropped).chain([3000]).collect();
    assert_eq!(numbers(folder.path(), "log", "revision"), expected);
    assert!(writer.0.queue.lock().has_recent_failure(Instant::now()));
    assert!(!writer.0.queue.lock().has_recent_failure(Instant::now() + RECENT_FAILURE_TIME));
}

#[apply(bounded_test)]
async fn blocked_log_rejects_requests_unless_strict_mode_is_off() {
    for (settings, expected) in [
        (&[][..], Admission::Rejected),
        (&[("audit-log-strict", "true")], Admission::Rejected),
        (&[("audit-log-strict", "false")], Admission::BestEffort),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let is_low = Arc::new(AtomicBool::new(true));
        let writer = start(folder.path(), settings, Arc::clone(&is_low));
        until(async || writer.0.queue.lock().is_failing).await;
        assert_eq!(writer.0.admit(false), expected, "{settings:?}");
        is_low.store(false, Ordering::Relaxed);
        until(async || !writer.0.queue.lock().is_failing).await;
    }
}

#[test]
fn request_that_outlasts_the_log_is_counted_in_a_gap() {
    let folder = tempfile::tempdir().unwrap();
    let writer = start(folder.path(), &[], Arc::default());
    let log = Arc::clone(&writer.0);
    let admission = log.admit(false);
    drop(writer);
    append(&log, 1, Some(admission));
    assert_eq!(numbers(folder.path(), "log", "dropped_lines"), [1]);
}

// rustix has no `mkfifoat` on macOS.
#[cfg(target_os = "linux")]
#[test]
fn lines_that_remain_in_a_named_pipe_cause_a_gap() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log");
    // A child process would briefly inherit the locks of other tests' data directories.
    rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
    drop(start(folder.path(), &[], Arc::default()));
    fs::remove_file(&path).unwrap();
    drop(start(folder.path(), &[], Arc::default()));
    assert!(fs::read_to_string(path).unwrap().contains("unclean stop"));
}

#[test]
fn file_without_a_stop_line_causes_a_gap_even_without_a_marker() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log");
    drop(start(folder.path(), &[], Arc::default()));
    let clean = fs::read_to_string(&path).unwrap();
    let first_line_size = clean.find('\n').unwrap() + 1;
    let of_other_server = clean[..first_line_size].replace(r#""name":""#, r#""name":"other"#);
    for (text, has_gap) in [
        (clean.as_str(), false),
        (&clean[..first_line_size], true),
        (&clean[..first_line_size + 9], true),
        (&of_other_server, false),
    ] {
        fs::write(&path, text).unwrap();
        drop(start(folder.path(), &[], Arc::default()));
        assert_eq!(fs::read_to_string(&path).unwrap().contains("Audit/Gap"), has_gap, "{text}");
    }
}

#[apply(bounded_test)]
async fn marker_is_created_once_that_becomes_possible() {
    let folder = tempfile::tempdir().unwrap();
    let marker = folder.path().join(crate::disk::own_files::AUDIT_MARKER);
    // A folder of that name makes the creation fail, as a full disk would.
    fs::create_dir(&marker).unwrap();
    let _writer = start(folder.path(), &[], Arc::default());
    fs::remove_dir(&marker).unwrap();
    until(async || marker.is_file()).await;
}

#[apply(bounded_test)]
async fn rotation_keeps_the_newest_lines_in_private_files() {
    let folder = tempfile::tempdir().unwrap();
    let settings = [("audit-log-size", "16KiB"), ("audit-log-files", "2")];
    let writer = start(folder.path(), &settings, Arc::default());
    (1..=81).for_each(|revision| append(&writer.0, revision, None));
    let revisions = |name| numbers(folder.path(), name, "revision");
    until(async || revisions("log").contains(&81)).await;
    let kept = ["log.2", "log.1", "log"].map(revisions).concat();
    assert_eq!(kept, Vec::from_iter(kept[0]..=81));
    assert_eq!(revisions("log.1").len(), 13);
    drop(writer);
    let modes = fs::read_dir(&folder).unwrap().map(|it| it.unwrap().metadata().unwrap().mode());
    assert_eq!(Vec::from_iter(modes), [0o100_600; 3]);
}

#[apply(bounded_test)]
async fn log_that_cannot_be_rotated_continues() {
    let folder = tempfile::tempdir().unwrap();
    // A file cannot replace a folder, even for root.
    fs::create_dir(folder.path().join("log.1")).unwrap();
    let settings = [("audit-log-size", "16KiB"), ("audit-log-files", "1")];
    let writer = start(folder.path(), &settings, Arc::default());
    (1..=50).for_each(|revision| append(&writer.0, revision, None));
    until(async || numbers(folder.path(), "log", "revision") == Vec::from_iter(1..=50)).await;
    fs::remove_dir(folder.path().join("log.1")).unwrap();
    (51..=60).for_each(|revision| append(&writer.0, revision, None));
    until(async || numbers(folder.path(), "log.1", "revision").contains(&50)).await;
}

#[apply(bounded_test)]
async fn log_continues_after_a_torn_line_a_rename_and_a_truncation() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log");
    let writer = start(folder.path(), &[], Arc::default());
    let expect = async |revision| {
        append(&writer.0, revision, None);
        until(async || numbers(folder.path(), "log", "revision") == [revision]).await;
    };
    expect(1).await;
    fs::rename(&path, folder.path().join("old")).unwrap();
    fs::write(&path, r#"{"@time"#).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    expect(2).await;
    assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o640);
    fs::write(&path, "").unwrap();
    expect(3).await;
}

#[apply(bounded_test)]
async fn long_line_keeps_changes_and_audited_reads_and_reports_its_cuts() {
    let folder = tempfile::tempdir().unwrap();
    let writer = start(folder.path(), &[("audit-log-reads", "a, s/")], Arc::default());
    let long = bytes::Bytes::from(vec![0xff; 5000]);
    let mut record = Record { user: Some((long.clone(), "token")), ..Record::default() };
    (0..98).for_each(|_| record.add_key(Operation::Read(Revealed::Values), &long, &long));
    record.add_key(Operation::Read(Revealed::Values), &"r".into(), &"t".into());
    record.add_key(Operation::Put, &"p".into(), &"".into());
    record.add_key(Operation::Delete, &"d".into(), &"".into());
    record.keys[99].is_changed = true;
    writer.0.append(&mut record, Outcome::Success, None);
    until(async || !numbers(folder.path(), "log", "cut_keys").is_empty()).await;
    let text = fs::read_to_string(folder.path().join("log")).unwrap();
    assert!(text.len() < 48 << 10);
    let line: Value = serde_json::from_str(text.lines().next_back().unwrap()).unwrap();
    assert_eq!(line["kvraft"]["cut_keys"], 101 - line["kvraft"]["keys"].as_array().unwrap().len());
    assert_eq!(line["kvraft"]["keys"][0]["key"], "p");
    assert_eq!(line["kvraft"]["keys"][1]["key"], "r");
    assert_eq!(line["kvraft"]["keys"][2]["key"], "d");
    assert_eq!(line["kvraft"]["keys"][5]["key_cut_bytes"], 5000 - 1024);
    assert_eq!(line["user"]["name_cut_bytes"], 5000 - 1024);
}
