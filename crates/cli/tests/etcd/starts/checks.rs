//! One wrong setting at a time.

use std::{fs, os::unix::fs::symlink};

use super::{RESTORE, configure, join, member_ids, members};
use crate::{
    restore::{lose_volume, site_with_backup},
    site::Site,
};

#[test]
fn check_and_start_name_the_same_cause_and_add_no_member() {
    let site = &Site::new("check-causes", 2);
    let cluster = configure(site, 0, &[&members(site, &[0])]).serve("");
    symlink("unmounted/data", site.folder.join("dangling")).unwrap();
    let join = &*join(site);
    let same_port = |key| format!("{key} = '{}'", site.client(1));
    for (setting, reason) in [
        ("cert-file = 'none'\nkey-file = 'none'", "TLS for clients"),
        (
            "peer-cert-file = 'no'\npeer-key-file = 'no'\npeer-trusted-ca-file = 'no'",
            "TLS for peers",
        ),
        ("auth-token = 'jwt,priv-key=none,sign-method=RS256'", "auth-token: "),
        (&same_port("listen-peer"), "also a listen address for clients"),
        (&same_port("listen-metrics"), "also a listen address for clients"),
        ("listen-metrics-unix = ['unix://none/socket']", "none/socket"),
        ("data-dir = 'dangling'", "dangling"),
        ("data-dir = 'm0.toml'", "m0.toml"),
    ] {
        for role in [&*members(site, &[1]), join] {
            configure(site, 1, &[role, setting]).assert_refused(reason);
        }
    }
    let wildcard = format!("listen-peer = '{}'", site.peer(1).replace("127.0.0.1", "0.0.0.0"));
    for (setting, reason) in [
        ("join = ['127.0.0.1']", "join: "),
        ("join-peers = ['127.0.0.1']", "join-peers: "),
        (&wildcard, "--advertise-peer"),
    ] {
        configure(site, 1, &[join, setting]).assert_refused(reason);
    }
    assert_eq!(member_ids(site, &cluster).len(), 1);
    configure(site, 0, &[]).check().unwrap();
}

#[test]
fn check_finds_a_restore_that_cannot_succeed() {
    let site = &site_with_backup("check-restore", 1);
    let alone = &*members(site, &[0]);
    let mut damaged = fs::read(site.folder.join("old.db")).unwrap();
    *damaged.last_mut().unwrap() ^= 1;
    fs::write(site.folder.join("damaged.db"), damaged).unwrap();
    for (setting, reason) in [
        ("restore-from = 'missing.db'", "missing.db"),
        ("restore-from = 'damaged.db'", "checksum"),
        ("restore-revision = 2", "restore-revision"),
    ] {
        configure(site, 0, &[alone, RESTORE, setting]).assert_refused(reason);
        assert_eq!(site.folder.join("m0.etcd").read_dir().unwrap().count(), 0);
    }
    let fixed = configure(site, 0, &[alone, RESTORE, "cluster = 7"]);
    assert!(fixed.check().unwrap_err().contains("needs new ids"));
    fixed.start().wait_for_log("needs new ids");
    configure(site, 0, &[alone, RESTORE]).serve("old");
}

#[test]
fn paths_are_relative_to_the_file_even_if_the_working_directory_has_them() {
    let site = &site_with_backup("check-paths", 1);
    let alone = &*members(site, &[0]);
    let password = configure(site, 0, &[alone, "root-password-file = 'secret'"]);
    fs::write(site.folder.join("cwd/secret"), "other").unwrap();
    password.assert_refused("the root password in");
    configure(site, 0, &[alone]).assert_refused("an earlier start had a root password");
    fs::remove_file(site.folder.join("m0.etcd/root-password.pending")).unwrap();

    fs::write(site.folder.join("cwd/old.db"), "other").unwrap();
    configure(site, 0, &[alone, RESTORE]).serve("old");
    lose_volume(site, 0);

    fs::write(site.folder.join("secret"), "s3cret").unwrap();
    configure(site, 0, &[alone, "root-password-file = 'secret'"]).check().unwrap();
}
