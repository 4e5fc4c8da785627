//! Spare machines whose settings lead to a running cluster.

use std::fs;

use super::{
    REJOIN, RESTORE, TOKEN, assert_color, configure, join, join_peers, member_ids, members,
};
use crate::{
    launch::{Launch, kvraft},
    restore::{lose_volume, site_with_backup},
    site::Site,
};

const OTHER_TOKEN: &str = "cluster-token = 'drill'";
const MISMATCH: &str = "cluster token mismatch";
const NOT_OWN: &str = "of which this server is not a member";

#[test]
fn restoring_spare_never_joins_production_and_restores_as_advised() {
    let site = &site_with_backup("spare-restoring", 3);
    let original = &*members(site, &[0]);
    let production = configure(site, 0, &[original]).serve("");
    let spares = &*members(site, &[1, 2]);
    let alone = &*members(site, &[1]);
    let join = &*join(site);
    let peers = &*join_peers(site);
    for settings in [
        &[spares, join, peers, REJOIN, OTHER_TOKEN][..],
        &[spares, join, peers],
        &[spares, peers, REJOIN],
        &[alone, join],
        &[&members(site, &[0, 1]), join],
        &[&format!("members = [{{ id = 1, peer = '{}' }}]", site.peer(0)), join],
        &[original, join, peers],
    ] {
        configure(site, 1, &[settings, &[RESTORE]].concat()).start().assert_fails(NOT_OWN);
    }
    let flags = format!(
        "--restore-from old.db --initial-cluster-state existing --initial-cluster m0=http://{}",
        site.peer(0)
    );
    site.spawn(1, &flags, &[]).assert_fails(NOT_OWN);
    assert!(!site.folder.join("m1.etcd").join(kvraft_server::RESTORE_DIRECTORY).exists());
    assert_eq!(member_ids(site, &production).len(), 1);

    configure(site, 1, &[alone, RESTORE]).serve("old");
    configure(site, 2, &[original, join]).serve("");
}

#[test]
fn copy_of_a_stopped_members_settings_does_not_evict_it() {
    let site = &Site::new("spare-copy", 4);
    let all = &*members(site, &[0, 1, 2]);
    let [first, second, third] = [0, 1, 2].map(|it| configure(site, it, &[all, REJOIN]).start());
    first.wait_for(|| site.run(0, "put color new"));
    assert_color(site, 1, &second, "new");
    assert_color(site, 2, &third, "new");
    let ids = member_ids(site, &first);
    drop(third);
    // Other ports stand in for the wildcard address of another machine.
    for more in ["", &join(site), RESTORE] {
        let spare = configure(site, 3, &[all, REJOIN, "name = 'm2'", more]).start();
        spare.wait_for_log("it cannot reach this server");
    }
    let third = configure(site, 2, &[all, REJOIN]).serve("new");
    assert_eq!(member_ids(site, &third), ids);
}

/// Tries to add server 1 to the cluster of server 0, first with another token, then as advised.
fn assert_admits_only_its_token(site: &Site, color: &str) {
    let join = &*join(site);
    configure(site, 1, &[join, OTHER_TOKEN]).start().assert_fails(MISMATCH);
    let flags = "--initial-cluster-state existing --initial-cluster-token";
    site.spawn(1, &format!("{flags} drill"), &[]).assert_fails(MISMATCH);
    for _ in 0..2 {
        assert_color(site, 1, &site.spawn(1, &format!("{flags} prod"), &[]), color);
    }
    lose_volume(site, 1);
}

#[test]
fn founded_restored_and_adopted_clusters_admit_only_their_token() {
    let site = &site_with_backup("spare-token", 2);
    configure(site, 0, &[&members(site, &[0])]).serve("");
    // The member no longer reports a token, like one of an earlier release.
    let founded = configure(site, 0, &[]).serve("");
    assert_admits_only_its_token(site, "");
    drop(founded);
    lose_volume(site, 0);

    let backup = site.folder.join("old.db");
    let data_dir = site.folder.join("m0.etcd");
    let list = format!("--initial-cluster=m0=http://{}", site.peer(0));
    let target = format!("--data-dir={}", data_dir.display());
    let restore = || kvraft(&["restore", backup.to_str().unwrap(), &target, "--name=m0", &list]);
    restore().unwrap();
    let flags = format!("{list} --initial-cluster-token prod");
    let restored = site.start(0, &flags, &[]);
    assert_admits_only_its_token(site, "old");
    drop(restored);
    lose_volume(site, 0);

    fs::create_dir_all(data_dir.join("member/snap")).unwrap();
    fs::copy(&backup, data_dir.join("member/snap/db")).unwrap();
    let adopted = site.start(0, &format!("{flags} --force-new-cluster"), &[]);
    assert_admits_only_its_token(site, "old");
    drop(adopted);
    lose_volume(site, 0);

    // Neither the id nor the settings of this cluster have a token.
    restore().unwrap();
    let _restored = configure(site, 0, &[]).serve("old");
    let joiner = configure(site, 1, &[&join(site), TOKEN]);
    let stated = Launch::new("kvraft server --config m1.toml --cluster-id 7", &[]);
    stated.start(&site.folder, "stated").assert_fails("the settings specify cluster 7");
    for _ in 0..2 {
        let launch = joiner.launch("--initial-cluster-token prod");
        assert_color(site, 1, &launch.start(&site.folder.join("cwd"), "m1"), "old");
    }
}
