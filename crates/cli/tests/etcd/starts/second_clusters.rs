//! Accidents that must not found a second cluster, and the report of one that exists.

use std::fs;

use serde_json::Value;

use super::{assert_color, configure, join, member_ids, members};
use crate::{
    launch::{Launch, Process, kvraft},
    restore::{lose_volume, site_with_backup},
    site::Site,
};

const LOST_DISK: &str = "by another data directory";

/// Starts a server with etcd's flags, but without a member list unless `flags` has one.
fn spawn_unlisted(site: &Site, server: u16, flags: &str) -> Process {
    let peer = site.peer(server);
    let line = format!(
        "etcd --name m{server} --listen-client-urls http://{} --listen-peer-urls http://{peer} \
         --initial-advertise-peer-urls http://{peer} {flags}",
        site.client(server)
    );
    Launch::new(&line, &[]).start(&site.folder, &format!("m{server}"))
}

fn put_color(site: &Site, server: u16, process: &Process, color: &str) {
    process.wait_for(|| site.run(server, &format!("put color {color}")));
}

/// Adds servers 1 and 2 to the cluster of server 0, and waits until they vote.
fn grow(site: &Site, color: &str) -> [Process; 2] {
    [1, 2].map(|server| {
        let process = configure(site, server, &[&join(site)]).serve(color);
        process.wait_for(|| {
            let list = site.run(server, "member list -w simple")?;
            if list.lines().all(|line| line.ends_with("false")) { Ok(()) } else { Err(list) }
        });
        process
    })
}

fn assert_split(site: &Site, process: &Process, servers: &[u16]) {
    let endpoints: Vec<_> = servers.iter().map(|server| site.client(*server)).collect();
    let printed = process.wait_for(|| {
        let printed = kvraft(&["status", "--check", "--endpoints", &endpoints.join(",")]);
        let printed = printed.expect_err("the check fails");
        if printed.contains("CRITICAL separate-clusters") { Ok(printed) } else { Err(printed) }
    });
    assert!(printed.contains("belong to 2 separate clusters"), "{printed}");
}

#[test]
fn two_unmounted_volumes_wait_for_the_third_member() {
    let site = &Site::new("second-unmounted", 3);
    let all = &*members(site, &[0, 1, 2]);
    let start = |server| configure(site, server, &[all]).start();
    let servers = [0, 1, 2].map(start);
    put_color(site, 2, &servers[2], "old");
    (0..).zip(&servers).for_each(|(server, process)| assert_color(site, server, process, "old"));
    drop(servers);
    let volume = |server| site.folder.join(format!("volume{server}"));
    let mount_point = |server| site.folder.join(format!("m{server}.etcd"));
    for server in [0, 1] {
        fs::rename(mount_point(server), volume(server)).unwrap();
    }

    let empty = [0, 1].map(start);
    empty[0].wait_for_log("waiting for members");
    assert!(empty[0].log().contains(&format!("addresses={}", site.peer(2))), "{}", empty[0].log());
    site.run(0, "put color new --command-timeout 1s").unwrap_err();
    let third = start(2);
    empty.into_iter().for_each(|process| process.assert_fails(LOST_DISK));

    lose_volume(site, 0);
    fs::rename(volume(0), mount_point(0)).unwrap();
    let _first = configure(site, 0, &[all]).serve("old");
    assert_color(site, 2, &third, "old");
}

#[test]
fn majority_founds_a_cluster_on_request() {
    let site = &Site::new("second-majority", 3);
    let settings = [&*members(site, &[0, 1, 2]), "founds-with-majority = true"];
    let servers = [0, 1].map(|server| configure(site, server, &settings).start());
    assert_color(site, 0, &servers[0], "");
}

#[test]
fn longer_member_list_yields_another_cluster_id_and_a_finding() {
    let site = &Site::new("second-longer-list", 3);
    let first = spawn_unlisted(site, 0, &format!("--initial-cluster m0=http://{}", site.peer(0)));
    put_color(site, 0, &first, "old");
    let others = [1, 2].map(|server| site.spawn(server, "", &[]));
    assert_color(site, 2, &others[1], "");
    let cluster = |data| kvraft_server::read_identity(&site.folder.join(data)).unwrap().unwrap();
    assert_ne!(cluster("m0.etcd").cluster, cluster("m2.etcd").cluster);
    assert_split(site, &first, &[0, 1, 2]);
    assert_split(site, &first, &[2, 0, 1]);
}

#[test]
fn status_tells_clusters_with_equal_ids_apart() {
    let site = &Site::new("second-equal-ids", 2);
    let servers = [0, 1].map(|server| {
        configure(site, server, &[&members(site, &[server]), "cluster = 7"]).serve("")
    });
    assert_split(site, &servers[0], &[0, 1]);
}

#[test]
fn interrupted_join_continues_without_its_flags() {
    let site = &Site::new("second-interrupted", 2);
    let original = configure(site, 0, &[&members(site, &[0])]);
    put_color(site, 0, &original.start(), "old");
    let record = site.folder.join("m1.etcd/join.pending");
    for later_flags in ["", &format!("--initial-cluster m1=http://{}", site.peer(1))] {
        site.spawn(1, "--initial-cluster-state existing", &[]).wait_for_log("cannot join");
        let second = spawn_unlisted(site, 1, later_flags);
        second.wait_for_log("continuing the join");
        let first = original.start();
        assert_color(site, 1, &second, "old");
        second.wait_for(|| if record.exists() { Err("pending".to_owned()) } else { Ok(()) });
        assert_eq!(member_ids(site, &first).len(), 2, "{later_flags}");
        first.wait_for(|| site.run(0, "member remove m1"));
        drop((first, second));
        lose_volume(site, 1);
    }
}

#[test]
fn server_founds_a_cluster_after_its_join_is_given_up_as_advised() {
    let site = &Site::new("second-given-up", 2);
    configure(site, 1, &[&join(site)]).start().wait_for_log("cannot join");
    let alone = configure(site, 1, &[&members(site, &[1])]);
    assert!(alone.check().unwrap().contains("joins the cluster"));
    alone.start().wait_for_log("m1.etcd/join.pending");
    fs::remove_file(site.folder.join("m1.etcd/join.pending")).unwrap();
    alone.serve("");
}

#[test]
fn empty_members_with_auto_rejoin_found_a_cluster_after_a_failed_join() {
    let site = &Site::new("second-failed-join", 2);
    configure(site, 1, &[&join(site)]).start().wait_for_log("cannot join");
    let settings = [&*members(site, &[0, 1]), "auto-rejoin = true"];
    let servers = [0, 1].map(|server| configure(site, server, &settings).start());
    put_color(site, 1, &servers[1], "new");
}

#[test]
fn sole_initial_member_of_a_grown_cluster_stops_after_losing_its_disk() {
    let site = &Site::new("second-sole", 3);
    let original = configure(site, 0, &[&members(site, &[0])]);
    let first = original.serve("");
    put_color(site, 0, &first, "old");
    let others = grow(site, "old");
    drop(first);
    lose_volume(site, 0);
    original.start().assert_fails(LOST_DISK);

    // Its peers boot only after it has founded a second cluster.
    drop(others);
    lose_volume(site, 0);
    let twin = original.serve("");
    // Until its cluster version has risen, it lacks a founding id, and exits as a lost member.
    twin.wait_for(|| {
        let status: Value = serde_json::from_str(&site.run(0, "status -w json")?).unwrap();
        let version = status[0]["Status"]["kvraftClusterVersion"].as_u64();
        if version > Some(1) { Ok(()) } else { Err(format!("version {version:?}")) }
    });
    let others = [1, 2].map(|server| configure(site, server, &[&join(site)]).start());
    twin.assert_fails("runs a second cluster");
    original.start().assert_fails("holds a second cluster");

    others[0].wait_for(|| site.run(1, "member remove m0"));
    lose_volume(site, 0);
    configure(site, 0, &[&format!("join = ['{}']", site.client(1))]).serve("old");
}

#[test]
fn sole_initial_member_finds_a_cluster_whose_ids_its_settings_do_not_yield() {
    let site = &site_with_backup("second-adopted", 3);
    let snap = site.folder.join("m0.etcd/member/snap");
    fs::create_dir_all(&snap).unwrap();
    fs::copy(site.folder.join("old.db"), snap.join("db")).unwrap();
    let list = format!("--initial-cluster m0=http://{}", site.peer(0));
    let first = spawn_unlisted(site, 0, &format!("{list} --force-new-cluster"));
    assert_color(site, 0, &first, "old");
    let _others = grow(site, "old");
    drop(first);
    lose_volume(site, 0);
    let flags = format!("{list} --initial-cluster-token other");
    spawn_unlisted(site, 0, &flags).assert_fails("it would found a second cluster");
}
