//! Tests the selection of ports and directories, with identities on a real disk.

use clap::Parser as _;
use kvraft_base::{ClusterId, MemberId, MemberInfo, MembersDraft};
use kvraft_server::RealDisk;
use kvraft_store::Identity;
use tempfile::TempDir;

use super::*;

/// A working directory, with free ports for five servers.
struct Folder {
    root: TempDir,
    base_port: u16,
}

impl Folder {
    fn new() -> Self {
        Self {
            root: tempfile::tempdir().unwrap(),
            base_port: kvraft_ports::free_ports(10).unwrap(),
        }
    }

    /// The client port of the pair with this index.
    fn port(&self, index: u16) -> u16 {
        self.base_port + 2 * index
    }

    /// Creates the directory that a server has left, which used the pair with this index.
    fn store(&self, suffix: u16, member: u64, index: u16) {
        let member = MemberId(member);
        let [client, peer] = pair_from(self.port(index)).unwrap().map(|at| vec![at.to_string()]);
        let info = MemberInfo {
            name: format!("name{member}"),
            peer_addresses: peer,
            client_addresses: client,
        };
        let draft = MembersDraft {
            voters: [member].into(),
            id_max: member,
            infos: [(member, info)].into(),
            ..MembersDraft::default()
        };
        let members = draft.finish().unwrap();
        let identity = Identity { cluster: ClusterId(9), member, members, directory: 1 };
        let disk = RealDisk::open(&directory_of(self.root.path(), suffix)).unwrap();
        kvraft_store::format(&disk, &identity).unwrap();
    }

    /// Returns the directory's suffix and the client port that `flags` select, and the listeners.
    fn select(&self, flags: &str) -> Result<((u16, u16), Vec<TcpListener>)> {
        let line = format!("server --coord 127.0.0.1:1 --base-port {} {flags}", self.base_port);
        let mut args = ServerArgs::parse_from(line.split_whitespace());
        let reserved = apply(&mut args, self.root.path())?;
        let directory = args.data_dir.unwrap().display().to_string();
        let suffix = directory.rsplit('-').next().unwrap().parse().unwrap();
        Ok(((suffix, args.listen_client.unwrap().port()), reserved))
    }

    fn place(&self, flags: &str) -> (u16, u16) {
        self.select(flags).unwrap().0
    }
}

#[test]
fn concurrent_new_servers_select_different_ports_and_directories() {
    let folder = Folder::new();
    let (first, _reserved) = folder.select("").unwrap();
    assert_eq!(first, (folder.port(0), folder.port(0)));
    assert_eq!(folder.place("--member 1"), (folder.port(1), folder.port(1)));
    assert_eq!(folder.place("4"), (4, folder.port(3)));
    let error = folder.select("1").unwrap_err().to_string();
    assert!(error.contains("server 1 or another cluster may be running"), "{error}");
}

/// The servers first started in the order 3, 1, 2, so the names do not reveal the members.
#[test]
fn restarted_server_finds_its_directory_by_the_stored_identity() {
    let folder = Folder::new();
    for (index, member) in (0..).zip([3, 1, 2]) {
        folder.store(folder.port(index), member, index);
    }
    let third = (folder.port(2), folder.port(2));
    let own = directory_of(folder.root.path(), folder.port(2));
    let own = format!("--data-dir {}", own.display());
    for flags in ["2", "--member 2", "--name name2", "--member 2 --advertise-peer a:1", &own] {
        assert_eq!(folder.place(flags), third, "{flags}");
    }
    let (first, _reserved) = folder.select("").unwrap();
    assert_eq!([first.0, folder.place("").0], [folder.port(0), folder.port(1)]);
    assert_eq!(folder.place("--member 4").0, folder.port(3), "a new server takes no old directory");
}

#[test]
fn directory_of_a_running_server_is_left_to_it() {
    let folder = Folder::new();
    folder.store(folder.port(0), 1, 0);
    let (own, _reserved) = folder.select("--member 1").unwrap();
    assert_eq!(folder.place("--member 1"), own, "the start reports the port in use");
    let _locked = RealDisk::open(&directory_of(folder.root.path(), own.0)).unwrap();
    assert_eq!(folder.place("--member 1").0, folder.port(1));
}

#[test]
fn two_directories_of_one_member_are_rejected() {
    let folder = Folder::new();
    folder.store(1, 1, 0);
    folder.store(folder.port(1), 1, 1);
    let error = folder.select("1").unwrap_err().to_string();
    assert!(error.contains("select one with --data-dir"), "{error}");
}

/// A voter that started on an older copy would have forgotten its votes and acknowledgements.
#[test]
fn renamed_directory_is_not_selected() {
    let folder = Folder::new();
    folder.store(7, 2, 4);
    let root = folder.root.path();
    fs::rename(directory_of(root, 7), root.join("kvraft-data-2.bak")).unwrap();
    assert_eq!(folder.place("2"), (2, folder.port(1)));
}
