//! Tests that data moves into the folder `member`, and that commands find it there.

use std::fs;

use kvraft_launcher::{Program, members};

use crate::{
    evidence::wait_for,
    launch::{folder, free_ports, kvraft},
};

#[test]
fn flat_directory_moves_into_member_and_stays_readable() {
    let folder = folder("layout");
    let native = Program::Kvraft(env!("CARGO_BIN_EXE_kvraft").into());
    let mut member = members(&native, &folder, ["a"], free_ports(2).unwrap()).unwrap().remove(0);
    let data = member.data.clone();
    let client = member.client.to_string();
    let run = |line: &str| kvraft(&line.split_whitespace().collect::<Vec<_>>());
    member.start(&[]).unwrap();
    // Leases need the cluster version to have risen, and it rises in one step.
    wait_for(&member.log, || run(&format!("lease grant 600 --endpoints {client}")));
    run(&format!("put k v --endpoints {client}")).unwrap();
    assert!(data.join("member").is_file());

    for program in [Program::Etcd(folder.join("etcd")), native] {
        member.kill();
        member.program = program;
        member.start(&[]).unwrap();
        let get = format!("get k --print-value-only --endpoints {client}");
        assert_eq!(wait_for(&member.log, || run(&get)), "v\n");
        assert_eq!(fs::read_dir(&data).unwrap().count(), 1);
        assert!(data.join("member/identity").exists() && data.join("member/flight").is_dir());
    }

    // Scripts for etcd often save snapshots into the data directory.
    let data = data.display();
    let restored = folder.join("restored");
    assert!(run(&format!("export {data}/db --data-dir {data}")).unwrap_err().contains("process"));
    member.kill();
    run(&format!("export {data}/db --data-dir {data}")).unwrap();
    run(&format!("restore {data}/db --data-dir {}", restored.display())).unwrap();
    assert!(run(&format!("log {data}")).unwrap().contains('k'));
}
