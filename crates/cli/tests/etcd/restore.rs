//! Tests that servers with `restore-from` restore a backup once, and only if all of them are empty.

use std::fs;

use crate::{
    launch::{Launch, Process, get},
    site::Site,
};

/// The flags of the Helm chart.
const CHART: &str = "--restore-from old.db --auto-rejoin --initial-cluster-state existing";

/// Creates a site with the backup `old.db`, in which `color` is `old`, and `root` has no password.
pub(crate) fn site_with_backup(name: &str, size: u16) -> Site {
    let site = Site::new(name, size);
    let original = Site::new(&format!("{name}-original"), 1);
    let server = original.start(0, "", &[]);
    server.wait_for(|| original.run(0, "put color old"));
    server.wait_for(|| original.run(0, "user add root --no-password"));
    let backup = format!("backup {}", site.folder.join("old.db").display());
    server.wait_for(|| original.run(0, &backup));
    site
}

pub(crate) fn lose_volume(site: &Site, server: u16) {
    fs::remove_dir_all(site.folder.join(format!("m{server}.etcd"))).unwrap();
}

fn assert_color(site: &Site, servers: &[Process], expected: &str) {
    for (process, server) in servers.iter().zip(0..) {
        crate::starts::assert_color(site, server, process, expected);
    }
}

/// The cluster id and the revision of server 0.
fn header(site: &Site, process: &Process) -> [u64; 2] {
    let json = process.wait_for(|| site.run(0, "get color -w json"));
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    ["cluster_id", "revision"].map(|key| json["header"][key].as_u64().unwrap())
}

#[test]
fn forgotten_setting_restores_again_only_after_the_loss_of_all_volumes() {
    let site = site_with_backup("restore-forgotten", 3);
    let spawn = |server| site.spawn(server, CHART, &[]);
    let servers = [0, 1, 2].map(spawn);
    assert_color(&site, &servers, "old");
    let readers = servers.iter().filter(|it| it.log().contains("restoring the backup"));
    assert_eq!(readers.count(), 1);
    servers[0].wait_for(|| site.run(0, "put color new"));
    drop(servers);

    lose_volume(&site, 2);
    let empty = spawn(2);
    empty.wait_for_log("does not respond, and may have data");
    let servers = [spawn(0), spawn(1), empty];
    assert_color(&site, &servers, "new");
    let [first_cluster, served] = header(&site, &servers[0]);
    drop(servers);

    (1..3).for_each(|server| lose_volume(&site, server));
    let [survivor, second, third] = [0, 1, 2].map(spawn);
    for (server, process) in [(1, &second), (2, &third)] {
        process.wait_for_log("has data, but no quorum responds");
        get(&site.client(server), "/livez").unwrap();
        assert!(get(&site.client(server), "/readyz").unwrap_err().contains("restoring a backup"));
    }
    second.wait_for(|| {
        let error = site.run(1, "get color --command-timeout 1s").unwrap_err();
        if error.contains("not ready: restoring a backup") { Ok(()) } else { Err(error) }
    });
    drop(survivor);

    lose_volume(&site, 0);
    let servers = [spawn(0), second, third];
    assert_color(&site, &servers, "old");
    let [cluster, revision] = header(&site, &servers[0]);
    assert!(cluster != first_cluster && served < revision && revision < 1 << 53, "{revision}");
    servers[0].wait_for(|| {
        let error = site.run(0, &format!("get color --rev {}", served + 1)).unwrap_err();
        if error.contains("compacted") { Ok(()) } else { Err(error) }
    });
}

#[test]
fn killed_restore_resumes_and_the_same_settings_restart_the_cluster() {
    let site = site_with_backup("restore-killed", 2);
    let spawn = |server: u16| {
        let client = site.client(server);
        let peer = site.peer(server);
        let first = site.peer(0);
        let second = site.peer(1);
        let settings = format!(
            "name = 'm{server}'\ndata-dir = 'm{server}.etcd'\nlisten-client = '{client}'\n\
             listen-peer = '{peer}'\ncluster-token = 't'\nrestore-from = 'old.db'\n\
             join = ['{}']\njoin-peers = ['{first}', '{second}']\n\
             members = [{{ name = 'm0', peer = '{first}' }}, {{ name = 'm1', peer = '{second}' }}]",
            site.client(1 - server)
        );
        fs::write(site.folder.join(format!("m{server}.toml")), settings).unwrap();
        let launch = Launch::new(&format!("kvraft server --config m{server}.toml"), &[]);
        launch.start(&site.folder, &format!("m{server}"))
    };
    let servers = [0, 1].map(spawn);
    let is_fetching = |it: &Process| it.log().contains("fetching the restored data");
    servers[0].wait_for(|| servers.iter().find(|it| is_fetching(it)).ok_or_else(String::new));
    drop(servers);
    fs::remove_file(site.folder.join("old.db")).unwrap();
    for _ in 0..2 {
        assert_color(&site, &[0, 1].map(spawn), "old");
    }
    assert!(!site.folder.join("m0.etcd").join(kvraft_server::RESTORE_DIRECTORY).exists());
}

#[test]
fn single_server_retries_with_the_root_password_of_a_failed_attempt_and_obeys_a_hold() {
    let site = site_with_backup("restore-single", 1);
    let log = site.refusal("--restore-from missing.db", &[("ETCD_ROOT_PASSWORD", "s3cret")]);
    assert!(log.contains("restore-from failed: missing.db"), "{log}");
    let flags = "--initial-cluster-state existing --hold-cluster-version 9 \
                 --restore-start-revision 4000000000000000";
    let server = site.start(0, flags, &[("ETCD_RESTORE_FROM", "old.db")]);
    site.run(0, "put anonymous write").unwrap_err();
    let as_root =
        |command| server.wait_for(|| site.run(0, &format!("{command} --user root:s3cret")));
    assert_eq!(as_root("get color --rev 4000000000000000 --print-value-only"), "old\n");
    assert!(as_root("status -w table").contains("cluster version is 9."));
    assert!(site.folder.join("m0.etcd/member").is_file());
}

#[test]
fn members_with_other_settings_neither_restore_nor_found_an_empty_cluster() {
    let site = Site::new("restore-mismatch", 2);
    let server = site.spawn(1, "--restore-from backups --restore-at 2026-12-20T14:05:00Z", &[]);
    let other = site.spawn(0, "--restore-from backups", &[]);
    server.wait_for_log("has other settings");
    drop(other);
    assert!(site.refusal("", &[]).contains("restore-from is set here or on a peer"));
}

#[test]
fn invalid_settings_fail_the_configuration_check() {
    let site = Site::new("restore-invalid", 1);
    for (flags, expected) in [
        ("--restore-revision 7", "restore-revision needs restore-from"),
        ("--restore-from b --restore-at noon", "is not a valid time"),
        ("--restore-from b --restore-at 2026-12-20T14:05:00Z --restore-revision 7", "not both"),
        ("--restore-from b --restore-start-revision 9007199254740992", "is not a revision"),
    ] {
        let log = site.refusal(&format!("--check-config {flags}"), &[]);
        assert!(log.contains(expected), "{log}");
    }
}
