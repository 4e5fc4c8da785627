//! Tests users and roles on a real server, through the CLI and the library.

use std::{process::Command, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::TryStreamExt as _;
use kvraft_client::{
    Client, Error, prefix_end,
    proto::{
        authpb::{Permission, permission::Type},
        etcdserverpb::{AuthUserChangePasswordRequest, auth_client::AuthClient},
    },
};

use crate::nodes::{KVRAFT, Node, client_builder, cluster, nodes, stderr, success, text};

/// A transcript of commands, prefixed with `$`, and the output of etcdctl 3.7 for each.
const SESSION: &str = "\
$ user add root:r
User root created
$ user add alice --new-user-password a
User alice created
$ user add bob --no-password
User bob created
$ role add web
Role web created
$ role grant-permission web read k
Role web updated
$ role grant-permission web readwrite k z
Role web updated
$ role grant-permission web write p --prefix
Role web updated
$ role grant-permission web READ q --from-key
Role web updated
$ role get web
Role web
KV Read:
	k
	[k, z)
	[q, <open ended>
KV Write:
	[k, z)
	[p, q) (prefix p)
$ user grant-role alice web
Role web is granted to user alice
$ user get alice
User: alice
Roles: web
$ user get bob
User: bob
Roles:
$ auth enable
Authentication Enabled
$ --user root:r user list
alice
bob
root
$ --user root --password r role list
root
web
$ --user alice:a put kk 1
OK
$ --user alice:a user get alice --detail
User: alice

Role web
KV Read:
	k
	[k, z)
	[q, <open ended>
KV Write:
	[k, z)
	[p, q) (prefix p)
$ --user root:r role revoke-permission web k
Permission of key k is revoked from role web
$ --user root:r role revoke-permission web k z
Permission of range [k, z) is revoked from role web
$ --user root:r role revoke-permission web q --from-key
Permission of range [q, <open ended> is revoked from role web
$ --user root:r user revoke-role alice web
Role web is revoked from user alice
$ --user root:r role delete web
Role web deleted
$ --user root:r user delete alice
User alice deleted
$ --user root:r auth disable
Authentication Disabled
";

fn node(name: &str) -> Node {
    cluster(&format!("users-{name}"), 1).remove(0)
}

#[track_caller]
fn succeed(node: &Node, arguments: &[&str], input: &str) -> String {
    success(&node.execute_with_input(arguments, input))
}

#[track_caller]
fn refusal(node: &Node, arguments: &[&str], input: &str) -> String {
    let output = node.execute_with_input(arguments, input);
    assert!(!output.status.success(), "{arguments:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn client(node: &Node, user: &str, password: &str) -> Client {
    client_builder(&node.client).user(user, password).build().unwrap()
}

#[test]
fn password_that_cannot_log_in_is_rejected() {
    let node = node("unusable");
    succeed(&node, &["user", "add", "bob", "--no-password"], "");
    let before = succeed(&node, &["auth", "status"], "");
    let error = refusal(&node, &["user", "passwd", "bob"], "new\n");
    assert!(error.contains("a no-password user"), "{error}");
    for arguments in [&["user", "add", "eve:"][..], &["user", "add", "eve", "--new-user-password="]]
    {
        assert!(refusal(&node, arguments, "").contains("the password is empty"));
    }
    assert_eq!(succeed(&node, &["auth", "status"], ""), before);
}

#[tokio::test]
async fn password_can_be_changed_to_a_hash() {
    let node = node("hash");
    succeed(&node, &["user", "add", "root:old"], "");
    let mut auth = AuthClient::connect(format!("http://{}", node.client)).await.unwrap();
    let mut change = async |hash: &str| {
        let name = "root".to_owned();
        let hashed_password = STANDARD.encode(hash);
        let request = AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() };
        auth.user_change_password(request).await
    };
    assert_eq!(change("plain").await.unwrap_err().code(), tonic::Code::InvalidArgument);
    // The hash of `new`.
    change("$2a$04$abcdefghijklmnopqrstuusf96eeUQLgQWR72RBesvIE8CjOJNM9O").await.unwrap();
    succeed(&node, &["auth", "enable"], "");
    succeed(&node, &["--user", "root:new", "get", "first"], "");
}

#[test]
fn output_matches_etcdctl() {
    let node = node("commands");
    let mut printed = String::new();
    for line in SESSION.lines().filter_map(|line| line.strip_prefix("$ ")) {
        let words: Vec<&str> = line.split(' ').collect();
        printed.push_str(&format!("$ {line}\n{}", succeed(&node, &words, "")));
    }
    assert_eq!(printed, SESSION);
}

/// Without a terminal, passwords are read from stdin. Errors explain the fix.
#[test]
fn passwords_are_read_and_not_shown() {
    let node = node("passwords");
    let added = succeed(&node, &["user", "add", "root", "--interactive=false"], "first\n");
    assert_eq!(added, "User root created\n");
    succeed(&node, &["auth", "enable"], "");

    let error = refusal(&node, &["get", "first"], "");
    assert!(error.contains("user name is empty") && error.contains("--user NAME"), "{error}");
    // `status` succeeds, because health checks only need to know that the server responds.
    let warned = node.execute(&["status"]);
    success(&warned);
    assert!(stderr(&warned).contains("user name is empty"), "{warned:?}");
    let error = refusal(&node, &["status", "--check"], "");
    assert!(error.contains("cannot check") && error.contains("--user NAME"), "{error}");
    let error = refusal(&node, &["backup", text(&node.data.with_extension("db"))], "");
    assert!(error.contains("--user NAME"), "{error}");
    let error = refusal(&node, &["--user", "root", "get", "first"], "");
    assert!(error.contains("a password is required"), "{error}");
    let error = refusal(&node, &["--user", "root:wrong", "get", "first"], "");
    assert!(error.contains("authentication failed") && !error.contains("wrong"), "{error}");
    assert_eq!(succeed(&node, &["--user", "root", "get", "first"], "first\n"), "first\n1\n");

    // As in etcdctl, standard input holds the new password first, then the login password.
    let changed = succeed(&node, &["--user", "root", "user", "passwd", "root"], "second\nfirst\n");
    assert_eq!(changed, "Password updated\n");
    let status = succeed(&node, &["--user", "root:second", "auth", "status", "-w", "json"], "");
    assert!(status.contains(r#""enabled":true,"authRevision":"#), "{status}");

    let mut help = Command::new(KVRAFT);
    help.args(["get", "--help"]).env("KVRAFT_USER", "root:second").env("KVRAFT_PASSWORD", "second");
    let help = String::from_utf8(help.output().unwrap().stdout).unwrap();
    assert!(help.contains("KVRAFT_PASSWORD") && !help.contains("second"), "{help}");

    let file = node.data.with_extension("password");
    std::fs::write(&file, "second\n").unwrap();
    let config = node.data.with_extension("toml");
    let settings = format!("user = \"root\"\npassword-file = {:?}\n", text(&file));
    std::fs::write(&config, settings).unwrap();
    let script = ["client", "--config", text(&config)];
    assert_eq!(succeed(&node, &script, "get first\n"), "first\n1\n");
}

/// Permission changes apply to a connected client, which logs in again when necessary.
#[tokio::test]
async fn permissions_change_while_a_client_is_connected() {
    let node = node("library");
    let root = client(&node, "root", "r");
    let auth = root.auth();
    auth.user_add("root", "r").await.unwrap();
    auth.role_add("root").await.unwrap();
    auth.user_grant_role("root", "root").await.unwrap();
    auth.user_add("alice", "a").await.unwrap();
    auth.role_add("web").await.unwrap();
    auth.user_grant_role("alice", "web").await.unwrap();
    auth.enable().await.unwrap();

    let wrong = client(&node, "alice", "r").put("web/a", "1").await.unwrap_err();
    assert!(wrong.to_string().contains("authentication failed"), "{wrong}");
    let alice = client(&node, "alice", "a");
    let denied = |error: Error| error.to_string() == "etcdserver: permission denied";
    assert!(denied(alice.put("web/a", "1").await.unwrap_err()));
    assert!(denied(alice.watch("web/").prefix().open().await.unwrap_err()));

    let permission = Permission {
        perm_type: Type::Readwrite.into(),
        key: "web/".into(),
        range_end: prefix_end(b"web/"),
    };
    auth.role_grant_permission("web", permission).await.unwrap();
    alice.put("web/a", "1").await.unwrap();
    assert!(denied(alice.put("other", "1").await.unwrap_err()));

    // A password change invalidates the token, even if the password is the same.
    for step in ["watch", "lease", "status"] {
        auth.user_change_password("alice", "a").await.unwrap();
        match step {
            "watch" => {
                let mut watch = alice.watch("web/").prefix().open().await.unwrap();
                alice.put("web/a", "2").await.unwrap();
                let response = watch.try_next().await.unwrap().unwrap();
                assert_eq!(response.events[0].kv.as_ref().unwrap().value, "2");
            }
            "lease" => {
                let lease = alice.lease(Duration::from_secs(60)).await.unwrap();
                let lock = lease.lock("web/lock").await.unwrap();
                auth.user_change_password("alice", "a").await.unwrap();
                alice.lease_keep_alive(lease.id()).await.unwrap();
                lock.unlock().await.unwrap();
                lease.close().await.unwrap();
            }
            _ => {
                let (endpoint, _) = alice.endpoints().next().unwrap();
                alice.status(endpoint).await.unwrap();
            }
        }
    }
    auth.user_change_password("alice", "b").await.unwrap();
    let error = alice.get("web/a").await.unwrap_err();
    assert!(error.to_string().contains("authentication failed"), "{error}");
}

/// Joining changes the membership, which only `root` may do.
#[test]
fn a_server_joins_as_root() {
    let mut nodes = nodes("join-as-root", 2);
    nodes[0].start(&[]);
    nodes[0].wait(&["user", "add", "root:r"], |printed| printed.contains("created"));
    nodes[0].wait(&["auth", "enable"], |printed| printed.contains("Enabled"));
    let first = nodes[0].client.clone();
    nodes[1].start(&["--join", &first, "--user", "root:r"]);
    let list = ["--user", "root:r", "member", "list", "-w", "simple"];
    nodes[0].wait(&list, |list| list.lines().filter(|it| it.ends_with("false")).count() == 2);
}
