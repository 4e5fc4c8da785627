//! A continuous backup that is idle, is stopped, or loses objects.

use std::{fs, process::Command};

use crate::{
    PREFIX, Site,
    nodes::{self, KVRAFT, TEST_TIME_MAX, assert_fails, assert_succeeds, success},
};

#[test]
fn idle_backup_writes_nothing_and_a_stop_saves_everything() {
    let mut site = Site::start();
    let mut backup = site.back_up(PREFIX);
    backup.wait_for("restorable", 1);
    backup.wait_for("revision", site.change(1));
    site.proxy.state.lock().heads.clear();
    let count = |method: &str, part: &str| {
        let state = site.proxy.state.lock();
        state.heads.iter().filter(|it| it.starts_with(method) && it.contains(part)).count()
    };
    site.server.wait_for_text("true", || (count("HEAD", "/tokens/") >= 4).to_string());
    let heads = site.proxy.state.lock().heads.clone();
    // The last change still gets its receipt.
    assert!(
        heads.iter().all(|it| !it.starts_with("PUT") || it.contains("/receipts/")),
        "{heads:?}"
    );

    // A lease changes no revision.
    success(&site.run("lease grant 5000"));
    site.server.wait_for_text("true", || (count("PUT", "/manifests/") > 0).to_string());
    let heads = site.proxy.state.lock().heads.clone();
    assert!(heads.iter().all(|it| !it.starts_with("PUT") || it.contains("x-amz-checksum-sha256")));

    for _ in 0..2 {
        let revision = site.change(3);
        backup.stop();
        assert_eq!(site.restore(PREFIX), revision);
        backup = site.back_up(PREFIX);
        backup.wait_for("restorable", 1);
        assert!(!backup.log().contains("another writer"), "{}", backup.log());
    }

    // A cluster that is founded again has the same id, but not the saved history.
    backup.stop();
    site.server.kill();
    fs::remove_dir_all(&site.server.data).unwrap();
    nodes::found(std::slice::from_mut(&mut site.server), &[]);
    site.server.put("first", "1");
    for reason in ["another cluster", "is closed"] {
        assert_fails(&site.run(&format!("backup --continuous {PREFIX}")), &[reason]);
    }

    // The restored cluster continues the closed backup, and so does the next one while it runs.
    let mut running = None;
    let mut revisions = Vec::new();
    for _ in 0..2 {
        site.server.kill();
        fs::remove_dir_all(&site.server.data).unwrap();
        let data = site.server.data.display();
        success(&site.run(&format!("restore {PREFIX} --data-dir {data}")));
        site.server.start(&[]);
        site.server.put("restored", "1");
        let backup = running.get_or_insert_with(|| site.back_up(PREFIX));
        revisions.push(backup.wait_for("revision", site.change(1)));
        backup.wait_for("restorable", 1);
    }
    running.unwrap().stop();
    site.back_up(PREFIX).wait_for("revision", site.change(1));
    assert!(site.restore(PREFIX) > revisions[1]);
    let verified = site.run(&format!("backup --verify {PREFIX}"));
    assert_succeeds(&verified, &["revisions 2 to ", &format!(" to {} and ", revisions[0])]);
}

#[test]
fn lost_objects_are_reported_and_replaced() {
    let mut site = Site::start();
    let cases = [
        ("changes-", false, true),
        ("changes-", false, false),
        ("base-", true, false),
        ("base-", true, true),
        ("changes-", true, false),
        ("changes-", true, true),
        ("", true, true),
    ];
    for (number, (lost, has_changes, is_running)) in cases.into_iter().enumerate() {
        let url = format!("s3://backups/{number}");
        let mut backup = site.back_up(&url);
        backup.wait_for("restorable", 1);
        if has_changes {
            backup.wait_for("revision", site.put("before".into(), 50_000));
        }
        if !is_running {
            backup.stop();
        }
        // Without its token, a running backup checks its objects at once.
        for start in [lost, "tokens/"] {
            for key in site.store.list(&format!("{number}/{start}")) {
                site.store.request("DELETE", &key, b"").unwrap();
            }
        }
        if !is_running {
            backup = site.back_up(&url);
        }
        backup.wait_for("loss_age_seconds", 0);
        backup.wait_for("restorable", 1);
        let revision = site.change(2);
        backup.stop();
        assert!(backup.log().contains("is lost or damaged"), "{}", backup.log());
        assert_eq!(site.restore(&url), revision);
        let late = site.run(&format!("restore {url} --at 2100-01-01T00:00:00Z --data-dir late"));
        assert_fails(&late, &[&format!("the backup ends with revision {revision} ")]);
    }
}

#[test]
fn restore_without_the_newest_manifests_needs_a_revision() {
    let mut site = Site::start();
    let mut backup = site.back_up(PREFIX);
    backup.wait_for("restorable", 1);
    let early = backup.wait_for("revision", site.change(1));
    let kept = site.store.list("prod/manifests/");
    let late = site.change(3);
    backup.stop();
    let mut lost = site.store.list("prod/manifests/");
    lost.retain(|key| !kept.contains(key));
    let newest = site.store.request("GET", &lost[0], b"").unwrap();
    for key in &lost {
        site.store.request("DELETE", key, b"").unwrap();
    }
    let missing = format!("{} is missing", lost[0]);
    let advice = format!("--revision {early}");
    for command in ["restore --data-dir new", "backup --verify", "usage --from"] {
        assert_fails(&site.run(&format!("{command} {PREFIX}")), &[&missing, &advice]);
    }
    assert_eq!(site.restore(&format!("{PREFIX} {advice}")), early);
    for point in ["--at 2100-01-01T00:00:00Z".to_owned(), format!("--revision {late}")] {
        let output = site.run(&format!("restore {PREFIX} {point} --data-dir new"));
        assert_fails(&output, &[&missing, &advice]);
    }
    let output = site.run(&format!("restore {PREFIX} {advice} --data-dir early"));
    assert_succeeds(&output, &[&missing, &format!("The data ends at revision {early}, as of")]);

    assert_fails(&site.run(&format!("backup --continuous {PREFIX}")), &[&missing, "new prefix"]);
    site.store.request("PUT", &lost[0], &newest).unwrap();
    assert_eq!(site.restore(PREFIX), late);
}

#[test]
fn commands_with_and_without_a_handler_stop_as_process_1() {
    let server = nodes::cluster("init", 1).remove(0);
    let folder = nodes::folder("init-logs");
    for (line, started, code) in [
        ("backup --continuous saved", "saved from", 0),
        ("watch first --rev 1", "PUT", 143),
        ("lock name -- tail -vf /proc/version", "Linux", 143),
    ] {
        let mut command = Command::new("unshare");
        command.args(["-rpf", "--kill-child", KVRAFT]).args(line.split(' '));
        command.env("KVRAFT_ENDPOINTS", &server.client).current_dir(&folder);
        let log = folder.join(format!("{started}.log"));
        let mut running = nodes::spawn(&mut command, &log);
        server.wait_for_text(started, || fs::read_to_string(&log).unwrap());
        let child = fs::read_to_string(format!("/proc/{0}/task/{0}/children", running.pid()));
        kvraft_launcher::signal(child.unwrap().trim().parse().unwrap(), "TERM").unwrap();
        assert_eq!(running.wait_for_end(TEST_TIME_MAX).unwrap().code(), Some(code), "{line}");
    }
}
