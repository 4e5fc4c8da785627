//! Tests of how flags, a configuration file and a data directory determine a server's identity.

use std::fs;

use clap::Parser as _;
use kvraft_base::{ClusterId, MemberId, Members, MembersDraft};
use kvraft_bootstrap::Resolved;
use kvraft_server::{RealDisk, derived_id};
use kvraft_store::Identity;

use super::*;

fn bootstrap_line(line: &str) -> Result<Bootstrap> {
    resolve(&ServerArgs::parse_from(line.split_whitespace()))
}

fn resolve_line(line: &str) -> Result<Resolved> {
    Ok(bootstrap_line(line)?.resolve()?)
}

/// A temporary directory with a configuration file and the data directory of a member of cluster
/// 77.
struct Fixture(tempfile::TempDir);

impl Fixture {
    /// Member 5, as an initial member of the cluster.
    fn founder() -> Self {
        Self::new(MemberId(5), Members::new([MemberId(1), MemberId(5)]).unwrap())
    }

    /// Member 5, added after the cluster was created.
    fn joined() -> Self {
        let voters = [MemberId(1)].into();
        let learners = [(MemberId(5), false)].into();
        let draft = MembersDraft { voters, learners, id_max: MemberId(5), ..Default::default() };
        Self::new(MemberId(5), draft.finish().unwrap())
    }

    fn new(member: MemberId, members: Members) -> Self {
        let fixture = Self(tempfile::tempdir().unwrap());
        let identity = Identity { cluster: ClusterId(77), member, members, directory: 1 };
        fs::create_dir_all(fixture.data()).unwrap();
        kvraft_store::format(&RealDisk::open(&fixture.data()).unwrap(), &identity).unwrap();
        fixture
    }

    fn data(&self) -> PathBuf {
        self.0.path().join("data")
    }

    /// Reads `text` as a configuration file, with further flags.
    fn bootstrap(&self, text: &str, flags: &str) -> Result<Bootstrap> {
        let path = self.0.path().join("server.toml");
        let listen = "listen-client = '127.0.0.1:2379'\nlisten-peer = '127.0.0.1:2380'\n";
        fs::write(&path, format!("data-dir = 'data'\n{listen}{text}")).unwrap();
        bootstrap_line(&format!("server --config {} {flags}", path.display()))
    }

    fn resolve(&self, text: &str, flags: &str) -> Result<Resolved> {
        Ok(self.bootstrap(text, flags)?.resolve()?)
    }

    fn file(&self, text: &str) -> Resolved {
        self.resolve(text, "").unwrap()
    }

    fn error(&self, text: &str) -> String {
        format!("{:#}", self.bootstrap(text, "").and_then(|server| check(&server)).unwrap_err())
    }
}

fn assert_restarts(server: &Resolved) {
    assert!(server.check_data_dir().unwrap() && server.origin == Origin::Data);
}

/// The member settings in the configuration file that kvraft's packages install.
const PACKAGED: &str = "member = 1\nmembers = [{ id = 1, peer = '127.0.0.1:2380' }]";

#[test]
fn unset_ids_come_from_the_data_directory() {
    let fixture = Fixture::founder();
    for text in ["name = 'd'", "", "member = 5", "cluster = 77"] {
        let server = fixture.file(text);
        assert_eq!((server.config.member.0, server.config.cluster.0), (5, 77), "{text}");
        assert_restarts(&server);
    }
}

#[test]
fn coordinator_supplies_the_membership_unless_members_are_listed() {
    let fixture = Fixture::founder();
    let coord = "coord = '127.0.0.1:1'\n";
    let data = fixture.data();
    let line = format!("server --coord 127.0.0.1:1 --member 5 --data-dir {}", data.display());
    assert_restarts(&resolve_line(&line).unwrap());
    assert_restarts(&fixture.file(&format!("{coord}member = 5")));
    fs::remove_dir_all(data).unwrap();
    assert_eq!(resolve_line(&line).unwrap().origin, Origin::Coordinator(Some(MemberId(5))));
    for (text, origin) in [
        ("", Origin::Coordinator(None)),
        ("name = 'a'", Origin::Coordinator(None)),
        ("member = 2", Origin::Coordinator(Some(MemberId(2)))),
        (PACKAGED, Origin::Settings),
    ] {
        let server = fixture.file(&format!("{coord}{text}"));
        assert_eq!(server.origin, origin, "{text}");
        check(&fixture.bootstrap(&format!("{coord}{text}"), "").unwrap()).unwrap();
    }
    assert_eq!(fixture.resolve(coord, "--join 127.0.0.1:2").unwrap().origin, Origin::Cluster);
}

#[test]
fn check_rejects_settings_that_cannot_start() {
    let fixture = Fixture::founder();
    let token = "auth-token = 'jwt,pub-key=none.pem,priv-key=none.pem,sign-method=RS256'";
    assert!(fixture.error(token).contains("none.pem"));
    fs::remove_dir_all(fixture.data()).unwrap();
    let unlisted = PACKAGED.replace("member = 1", "member = 2");
    assert!(fixture.error(&unlisted).contains("this server's id, 2, is not among them"));
    let joining = fixture.bootstrap(&unlisted, "--join 127.0.0.1:1").unwrap();
    assert!(check(&joining).unwrap().contains("is new"));
}

#[test]
fn mismatched_ids_are_rejected_with_the_settings_to_omit() {
    let fixture = Fixture::founder();
    let named = "name = 'a'\nmembers = [{ id = 1, name = 'a', peer = '127.0.0.1:2380' }]";
    for text in [PACKAGED, named, "cluster = 1", "cluster-token = 'other'"] {
        let error = fixture.error(text);
        assert!(error.contains("leave out member, cluster, cluster-token and members"), "{error}");
    }
    assert_restarts(&fixture.file("name = 'a'"));
}

/// A server that replaces an initial member can join and restart, although its id is not in the
/// configured member list.
#[test]
fn replacement_reuses_the_name_and_settings_of_a_founder() {
    let fixture = Fixture::joined();
    let list = "members = [{ id = 1, name = 'a', peer = 'a:1' }, \
                { id = 3, name = 'c', peer = 'c:1' }]";
    let text = format!("name = 'c'\n{list}");
    let join = "--join 127.0.0.1:1";
    for flags in ["", join] {
        let server = fixture.resolve(&text, flags).unwrap();
        assert_restarts(&server);
        assert_eq!(server.config.own_info().peer_addresses, ["c:1"]);
    }
    // Another member's directory is rejected.
    fixture.file(&text.replace("id = 1", "id = 5")).check_data_dir().unwrap_err();
    fs::remove_dir_all(fixture.data()).unwrap();
    for (name, peer) in [("c", "c:1"), ("d", "127.0.0.1:2380")] {
        let server = fixture.resolve(&format!("name = '{name}'\n{list}"), join).unwrap();
        let own = server.config.own_info();
        assert_eq!((own.name, own.peer_addresses), (name.to_owned(), vec![peer.to_owned()]));
    }
}

#[test]
fn join_setting_applies_only_to_a_new_server() {
    let fixture = Fixture::joined();
    let join = "join = ['127.0.0.1:1']\nlearner = true\n";
    for text in ["", "name = 'd'", PACKAGED] {
        assert_restarts(&fixture.file(&format!("{join}{text}")));
    }
    let advertised = PACKAGED.replace(" }", ", client = 'pub:9' }");
    let server = fixture.file(&format!("{join}{advertised}"));
    assert_eq!(server.config.own_info().client_addresses, ["pub:9"]);
    fs::remove_dir_all(fixture.data()).unwrap();
    let printed = ConfigFile::parse(&fixture.file(join).to_toml().unwrap()).unwrap();
    assert!(printed.join == ["127.0.0.1:1"] && printed.learner);
    let founder = fixture.resolve(join, "--member 1 --initial-cluster 1=a:1").unwrap();
    assert_eq!(founder.origin, Origin::Settings);
}

#[test]
fn unknown_identity_is_attributed_to_a_corrupt_or_empty_directory() {
    let fixture = Fixture::joined();
    fs::write(fixture.data().join("identity"), "damaged").unwrap();
    assert!(fixture.error("name = 'd'").starts_with("data directory "));
    fs::remove_dir_all(fixture.data()).unwrap();
    for text in ["", "name = 'd'"] {
        assert!(fixture.error(text).contains("is empty: is a volume not mounted?"), "{text}");
    }
}

/// `kvraft recover` advises restarting with the previous flags plus the new `--cluster-id`. That
/// command line must be accepted.
#[test]
fn recovered_server_starts_with_its_flags_and_the_new_cluster_id() {
    let own = MemberId(derived_id("prod", "b"));
    let fixture = Fixture::new(own, Members::new([own]).unwrap());
    let line = "server --name b --initial-cluster-token prod --initial-cluster a=a:1,b=b:1 \
                --cluster-id 0x4d --data-dir";
    assert_restarts(&resolve_line(&format!("{line} {}", fixture.data().display())).unwrap());
}

#[test]
fn file_without_members_is_rejected_with_lines_that_fix_it() {
    let fixture = Fixture(tempfile::tempdir().unwrap());
    for text in ["", "name = 'a'", "member = 2", "name = 'a'\ncluster-token = 't'"] {
        let error = fixture.error(text);
        assert!(error.contains("`members` is missing"), "{error}");
        let fix: Vec<_> = error.lines().filter(|line| line.starts_with(' ')).collect();
        fixture.file(&format!("{text}\n{}", fix.join("\n"))).config.first_members().unwrap();
    }
}

#[test]
fn advertised_scheme_is_kept_if_it_differs_from_the_servers() {
    for (given, kept) in [("a:1", "a:1"), ("http://a:1", "a:1"), ("https://a:1/", "https://a:1")] {
        let line = format!("server --data-dir /none/data --advertise-client {given}");
        let server = resolve_line(&line).unwrap();
        assert_eq!(server.config.members[0].client, kept);
        assert_eq!(server.config.own_addresses().1, "a:1");
    }
}
