//! Tests that a cluster with `ETCD_ROOT_PASSWORD` never serves an anonymous client.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
};

use crate::{
    launch::{Launch, Process},
    site::{Site, Variables},
};

const PASSWORD: Variables<'_> = &[("ETCD_ROOT_PASSWORD", "s3cret")];
const AS_ROOT: &str = "--user root:s3cret";
const PENDING: &str = "m0.etcd/root-password.pending";

fn assert_closed(site: &Site, server: u16, process: &Process) {
    process.wait_for(|| {
        let error = site.run(server, "put anonymous write").unwrap_err();
        if error.contains("user name is empty") { Ok(()) } else { Err(error) }
    });
    assert_eq!(process.wait_for(|| site.run(server, &format!("get anonymous {AS_ROOT}"))), "");
    assert!(!process.log().contains("s3cret"));
}

#[test]
fn entry_script_can_repeat_the_setup_and_restart_without_the_password() {
    let site = Site::new("root-script", 1);
    fs::write(site.folder.join("password"), "s3cret\n").unwrap();
    let server = site.start(0, "--log-level debug", &[("ETCD_ROOT_PASSWORD_FILE", "password")]);
    assert_closed(&site, 0, &server);
    for command in ["user add root:s3cret", "user grant-role root root", "auth enable"] {
        site.run(0, command).unwrap_err();
        site.run(0, &format!("{command} {AS_ROOT}")).unwrap();
    }
    site.run(0, &format!("user add root:other {AS_ROOT}")).unwrap_err();
    server.wait_for_log(r#""authentication is enabled""#);
    assert!(!site.folder.join(PENDING).exists());
    drop(server);
    assert_closed(&site, 0, &site.start(0, "", &[]));
}

#[test]
fn members_that_are_killed_before_a_quorum_forms_restart_without_the_password() {
    let site = Site::new("root-cluster", 3);
    (0..3).for_each(|server| drop(site.start(server, "", PASSWORD)));
    let first = site.start(0, "", &[]);
    site.run(0, "status -w simple").unwrap();
    std::thread::scope(|scope| {
        // This put arrives before the election.
        scope.spawn(|| assert_closed(&site, 0, &first));
        (1..3).map(|it| (it, site.start(it, "", &[]))).collect::<Vec<_>>()
    })
    .iter()
    .for_each(|(server, process)| assert_closed(&site, *server, process));
}

#[test]
fn failed_first_start_never_leads_to_an_open_server() {
    let long = "s3cret".repeat(13);
    for variable in [
        ("ETCD_ROOT_PASSWORD", long.as_str()),
        ("ETCD_ROOT_PASSWORD_FILE", "missing"),
        ("ETCD_ROOT_PASSWORD_FILE", "/dev/null"),
    ] {
        let site = Site::new("root-unusable", 1);
        for flags in ["--check-config", ""] {
            assert!(!site.folder.join(PENDING).exists());
            let log = site.refusal(flags, &[variable]);
            assert!(log.contains("is unusable") && !log.contains("s3cret"), "{log}");
        }
        assert!(site.refusal("", &[]).contains("an earlier start had a root password"));
        let port = TcpListener::bind(site.client(0)).unwrap();
        assert!(site.refusal("", PASSWORD).contains("cannot listen"));
        drop(port);
        assert_closed(&site, 0, &site.start(0, "", &[]));
    }
}

/// Each case restarts on the state that a crash after some of the requests would leave.
#[test]
fn interrupted_setup_is_completed_but_never_repeated() {
    let disable = format!("auth disable {AS_ROOT}");
    let steps = ["user add root:s3cret", "user grant-role root root", "auth enable", &disable];
    let other = Site::new("root-hash", 3);
    drop(other.start(0, "", PASSWORD));
    for done in [&["user add root:other"], &steps[..2], &steps[..3], &steps] {
        let site = Site::new("root-interrupted", 1);
        let server = site.start(0, "", &[]);
        done.iter().for_each(|step| drop(server.wait_for(|| site.run(0, step))));
        drop(server);
        fs::copy(other.folder.join(PENDING), site.folder.join(PENDING)).unwrap();
        let server = site.start(0, "", &[]);
        if done == steps {
            server.wait_for(|| site.run(0, "put k v"));
        } else {
            assert_closed(&site, 0, &server);
        }
    }
}

/// The request arrives while the server's state is still empty, and waits until it has caught up.
#[test]
fn late_member_without_the_password_sends_no_snapshot_to_an_anonymous_client() {
    let site = Site::new("root-snapshot", 3);
    let start_others = || [0, 1].map(|server| site.start(server, "", PASSWORD));
    start_others()[0].wait_for(|| site.run(0, &format!("put k v {AS_ROOT}")));
    let _late = site.start(2, "--election-timeout 30000", &[]);
    let mut stream = TcpStream::connect(site.client(2)).unwrap();
    let request = "POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\
                   Content-Length: 2\r\n\r\n{}";
    stream.write_all(request.as_bytes()).unwrap();
    let _others = start_others();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.contains("user name is empty"), "{response:.300}");
}

#[test]
fn password_of_an_earlier_start_is_not_applied_to_etcds_data() {
    let site = Site::new("root-stale", 3);
    drop(site.start(0, "", PASSWORD));
    let member = site.folder.join("m0.etcd/member");
    fs::remove_dir_all(&member).unwrap();
    fs::create_dir_all(member.join("snap")).unwrap();
    fs::write(member.join("snap/db"), "").unwrap();
    for variables in [PASSWORD, &[]] {
        let log = site.refusal("", variables);
        assert!(log.contains(PENDING), "{log}");
    }
}

#[test]
fn existing_cluster_only_warns() {
    let site = Site::new("root-existing", 1);
    drop(site.start(0, "", &[]));
    site.start(0, "", PASSWORD).wait_for_log("authentication is disabled");
}

#[test]
fn status_reports_a_password_while_authentication_is_disabled() {
    let site = Site::new("root-status", 1);
    drop(site.start(0, "", &[]));
    let server = site.start(0, "", PASSWORD);
    server.wait_for_log("authentication is disabled");
    let status = site.run(0, "status --cluster -w json").unwrap();
    assert!(status.contains(r#""kind":"authentication""#), "{status}");
    site.run(0, "status --check").unwrap_err();
    for command in ["user add root:s3cret", "auth enable"] {
        site.run(0, command).unwrap();
    }
    let status = site.run(0, &format!("status --cluster -w json {AS_ROOT}")).unwrap();
    assert!(!status.contains(r#""kind":"authentication""#), "{status}");
}

/// Starts `kvraft server`, not `kvraft etcd`.
fn start_server(site: &Site, flags: &str, variables: Variables<'_>) -> Process {
    fs::write(site.folder.join("password"), "s3cret\n").unwrap();
    let client = site.client(0);
    let peer = site.peer(0);
    let line = format!(
        "kvraft server --listen-client {client} --listen-peer {peer} --set bcrypt-cost=4 \
         --log-level error {flags}"
    );
    Launch::new(&line, variables).start(&site.folder, "server")
}

#[test]
fn server_command_applies_both_variables() {
    for variables in [PASSWORD, &[("ETCD_ROOT_PASSWORD_FILE", "password")]] {
        let site = Site::new("root-server", 1);
        let server = start_server(&site, "", variables);
        assert_closed(&site, 0, &server);
        assert!(!server.log().contains("is ignored"), "{}", server.log());
    }
}

#[test]
fn unused_password_variable_is_named_at_any_log_level() {
    for (flags, variable) in [
        ("--set root-password-file=password", PASSWORD[0]),
        ("--set root-password-file=password", ("ETCD_ROOT_PASSWORD_FILE", "other")),
        ("", ("ETCD_ROOT_PASSWORD", "")),
        ("", ("KVRAFT_ROOT_PASSWORD", "s3cret")),
    ] {
        let site = Site::new("root-unused", 1);
        let server = start_server(&site, flags, &[variable]);
        server.wait_for_log(&format!("{} is ignored", variable.0));
        assert!(!server.log().contains("s3cret"));
    }
}
