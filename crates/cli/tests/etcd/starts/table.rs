//! Runs each row of the reference's table "What a start does" on real servers.

use std::{collections::BTreeMap, fs};

use super::{
    Configured, REJOIN, RESTORE, assert_color, configure, join, join_peers, member_ids, members,
};
use crate::{
    launch::{Launch, Process, read},
    restore::{lose_volume, site_with_backup},
    site::Site,
};

const FORCE: &str = "force-new-cluster = true";

/// The outcomes of the rows that have not been tested, by `DIRECTORY: SETTINGS / ABSENT SETTINGS`.
struct Rows(BTreeMap<String, String>);

impl Rows {
    fn read() -> Self {
        let reference = read("docs/reference/configuration.md").replace('`', "");
        let table = reference.lines().skip_while(|it| !it.starts_with("| data directory | with |"));
        let parse = |line: &str| {
            let cells: Vec<_> = line.split('|').map(str::trim).collect();
            let key = format!("{}: {} / {}", cells[1], cells[2], cells[3]).replace("  ", " ");
            (key.trim_end_matches([' ', '/', ':']).to_owned(), cells[4].to_owned())
        };
        Self(table.skip(2).take_while(|line| !line.is_empty()).map(parse).collect())
    }

    fn take(&mut self, row: &str) -> String {
        self.0.remove(row).unwrap_or_else(|| panic!("{row:?} is not in {:?}", self.0))
    }

    /// Asserts that the check prints the row, and that the started server has this `color`.
    fn serves(&mut self, row: &str, server: &Configured<'_>, color: &str) -> Process {
        let printed = server.check().unwrap();
        assert!(printed.ends_with(&format!("this server {}\n", self.take(row))), "{printed}");
        server.serve(color)
    }

    fn exits(&mut self, row: &str, server: &Configured<'_>, reason: &str) {
        assert!(self.take(row).starts_with("**exits:**"), "{row}");
        server.assert_refused(reason);
    }
}

#[test]
fn every_row_holds_for_the_check_and_for_the_start() {
    let site = site_with_backup("start-table", 4);
    let mut rows = Rows::read();
    refused_settings(&site, &mut rows);
    single_server(&site, &mut rows);
    restored_cluster(&site, &mut rows);
    assert!(rows.0.is_empty(), "untested rows: {:?}", rows.0);
}

fn refused_settings(site: &Site, rows: &mut Rows) {
    let alone = &*members(site, &[0]);
    let others = &*members(site, &[1, 2]);
    let coord = &*format!("coord = '{}'", site.peer(3));
    for (row, settings, reason) in [
        ("empty: force-new-cluster / auto-rejoin", [alone, FORCE], "no data to continue"),
        ("empty: coord, auto-rejoin", [coord, REJOIN], "auto-rejoin does not work"),
        ("empty: coord, restore-from", [coord, RESTORE], "restore-from does not work"),
        ("empty: / listed", [others, RESTORE], "is not in the member list"),
        ("empty: auto-rejoin / peers", [alone, REJOIN], "needs the address of another"),
    ] {
        rows.exits(row, &configure(site, 0, &settings), reason);
        assert!(!site.folder.join("m0.etcd").exists(), "{row}");
    }
}

fn single_server(site: &Site, rows: &mut Rows) {
    let alone = &*members(site, &[0]);
    let server = |settings: &[&str]| configure(site, 0, settings);
    rows.serves("empty", &server(&[alone]), "");
    lose_volume(site, 0);

    let restoring = server(&[alone, RESTORE]);
    let process = rows.serves("empty: restore-from / force-new-cluster", &restoring, "old");
    process.wait_for(|| site.run(0, "put color new"));
    drop(process);
    rows.serves("has data: restore-from", &restoring, "new").wait_for_log("remove the setting");
    rows.serves("has data", &server(&[alone]), "new");
    fs::remove_file(site.folder.join("m0.etcd/identity")).unwrap();
    rows.exits("damaged", &server(&[alone, RESTORE]), "identity: no such file");
    lose_volume(site, 0);

    let snap = site.folder.join("m0.etcd/member/snap");
    fs::create_dir_all(&snap).unwrap();
    fs::copy(site.folder.join("old.db"), snap.join("db")).unwrap();
    rows.serves("etcd's", &server(&[alone, FORCE, "member-directory = true"]), "old");
    lose_volume(site, 0);

    let address = site.peer(3);
    let line = format!(
        "kvraft coord --servers 1 --listen-servers {address} --listen-clients {}",
        site.client(3)
    );
    let _coordinator = Launch::new(&line, &[]).start(&site.folder, "coord");
    rows.serves("empty: coord", &server(&[&format!("coord = '{address}'")]), "");
    lose_volume(site, 0);
}

fn restored_cluster(site: &Site, rows: &mut Rows) {
    let all = &*members(site, &[0, 1, 2]);
    let join = &*join(site);
    let others = [0, 1].map(|server| configure(site, server, &[all, join, RESTORE]).start());
    let row = "empty: join, restore-from, listed with others / force-new-cluster";
    let mut third = rows.serves(row, &configure(site, 2, &[all, join, RESTORE]), "old");
    assert_color(site, 1, &others[1], "old");
    others[0].wait_for(|| site.run(0, "put color new"));

    let alone = &*members(site, &[2]);
    let peers = &*join_peers(site);
    for (row, settings) in [
        ("empty: join, restore-from", &[join, RESTORE, REJOIN][..]),
        ("empty: join, auto-rejoin", &[join, REJOIN]),
        ("empty: auto-rejoin", &[alone, peers, REJOIN]),
        ("empty: auto-rejoin, listed with others / force-new-cluster", &[all, REJOIN]),
        ("damaged: auto-rejoin, peers", &[all, REJOIN, RESTORE]),
    ] {
        drop(third);
        match row.starts_with("empty") {
            true => lose_volume(site, 2),
            false => fs::remove_file(site.folder.join("m2.etcd/identity")).unwrap(),
        }
        third = rows.serves(row, &configure(site, 2, settings), "new");
        third.wait_for_log("rejoining the cluster as a new member");
    }
    let fourth = rows.serves("empty: join", &configure(site, 3, &[all, join]), "new");
    assert_eq!(member_ids(site, &others[0]).len(), 4);
    drop((others, third, fourth));

    let forced = configure(site, 0, &[all, FORCE]);
    let process = rows.serves("has data: force-new-cluster", &forced, "new");
    assert_eq!(member_ids(site, &process).len(), 1);
}
