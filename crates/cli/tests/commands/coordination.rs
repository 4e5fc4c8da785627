//! Tests watches, leases, locks and elections on real servers, through the CLI and the library.

use std::{
    io::{BufRead as _, BufReader, Lines, Read as _, Write as _},
    net::TcpListener,
    os::unix::process::ExitStatusExt as _,
    process::{ChildStdout, Command, Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::TryStreamExt as _;
use kvraft_client::{Client, Error};
use kvraft_launcher::Guard;

use crate::nodes::{
    KVRAFT, Node, TEST_TIME_MAX, assert_fails, client_builder, cluster, server_with_client, signal,
    success,
};

/// A server, with helpers that run commands against it.
struct Store(Node);

impl Store {
    /// Builds a command that runs without a terminal and with default signal handling, however this
    /// test was started.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("setsid");
        command.args(["env", "--default-signal", KVRAFT]).args(arguments);
        command.env("KVRAFT_ENDPOINTS", &self.0.client);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn execute(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    /// Runs a command, asserts success, and returns its stdout.
    #[track_caller]
    fn succeed(&self, arguments: &[&str]) -> String {
        success(&self.execute(arguments))
    }

    /// Starts a long-running command.
    fn follow(&self, arguments: &[&str]) -> Streaming {
        let mut command = self.command(arguments);
        let mut running = Guard::spawn(command.stdin(Stdio::piped())).unwrap();
        let lines = BufReader::new(running.child.stdout.take().unwrap()).lines();
        Streaming { running, lines }
    }
}

/// A running command whose output is read line by line.
struct Streaming {
    running: Guard,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Streaming {
    #[track_caller]
    fn next(&mut self, count: usize) -> Vec<String> {
        let lines: Vec<_> = self.lines.by_ref().take(count).map(Result::unwrap).collect();
        if lines.len() < count {
            let mut errors = String::new();
            self.running.child.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
            panic!("the command exited after {lines:?}: {errors}");
        }
        lines
    }

    fn signal(&self, name: &str) {
        signal(&self.running.child, name);
    }
}

fn store(name: &str) -> Store {
    Store(cluster(&format!("coordination-{name}"), 1).remove(0))
}

/// Covers etcdctl's event format, several watches in one process, and running a command per event.
#[test]
fn watch_prints_events_and_runs_commands() {
    let store = store("watch");
    let mut watch = store.follow(&["watch", "a", "--rev", "1", "--prev-kv"]);
    store.succeed(&["put", "a", "1"]);
    store.succeed(&["put", "a", "two words"]);
    store.succeed(&["del", "a"]);
    let expected = "PUT a 1 PUT a 1 a two,words DELETE a two,words a ";
    let expected: Vec<_> = expected.split(' ').map(|word| word.replace(',', " ")).collect();
    assert_eq!(watch.next(expected.len()), expected);

    let show = "echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE; \
                test $ETCD_WATCH_EVENT_TYPE = '\"PUT\"'";
    let output = store.execute(&["watch", "a", "--rev", "1", "--", "sh", "-c", show]);
    let printed = String::from_utf8(output.stdout).unwrap();
    let handed_over: Vec<_> = printed.lines().filter(|line| line.starts_with('"')).collect();
    assert_eq!(handed_over, [r#""PUT" "a" "1""#, r#""PUT" "a" "two words""#, r#""DELETE" "a" """#]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("sh failed: exit status: 1"));
    assert_eq!(output.status.code(), Some(1));

    let mut watches = store.follow(&["watch", "-i"]);
    let mut stdin = watches.running.child.stdin.take().unwrap();
    stdin.write_all(b"watch a --rev 2\nwatch\nwatch b --prefix --rev 2\n").unwrap();
    assert_eq!(watches.next(3), ["PUT", "a", "1"]);
    store.succeed(&["put", "bb", "3"]);
    assert_eq!(watches.next(9)[6..], ["PUT", "bb", "3"]);
    drop(stdin);
    assert_eq!(watches.running.child.wait().unwrap().code(), Some(1), "one line was invalid");
}

/// A watch that starts in compacted history reports the earliest available revision.
#[test]
fn compacted_watch_suggests_a_revision() {
    let store = store("compacted");
    for value in ["1", "2", "3"] {
        store.succeed(&["put", "a", value]);
    }
    store.succeed(&["compact", "4"]);
    let output = store.execute(&["watch", "a", "--rev", "2"]);
    assert_fails(&output, &["--rev 4", "compacted"]);
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn a_lease_is_granted_renewed_and_revoked() {
    let store = store("lease");
    let granted = store.succeed(&["lease", "grant", "100"]);
    assert!(granted.ends_with(" granted with TTL(100s)\n"), "{granted}");
    let id = granted.split(' ').nth(1).unwrap();
    store.succeed(&["put", "a", "1", "--lease", id]);
    assert_eq!(store.succeed(&["lease", "list"]), format!("found 1 leases\n{id}\n"));
    let left = store.succeed(&["lease", "timetolive", id, "--keys"]);
    assert!(left.ends_with(", attached keys([a])\n"), "{left}");
    let renewed = store.succeed(&["lease", "keep-alive", id, "--once"]);
    assert_eq!(renewed, format!("lease {id} keepalived with TTL(100)\n"));
    let mut renewals = store.follow(&["lease", "keep-alive", id]);
    assert_eq!(renewals.next(1).join("\n") + "\n", renewed);

    assert_eq!(store.succeed(&["lease", "revoke", id]), format!("lease {id} revoked\n"));
    assert_eq!(store.succeed(&["get", "", "--prefix", "--count-only"]), "1\n");
    assert_eq!(
        store.succeed(&["lease", "timetolive", id]),
        format!("lease {id} already expired\n")
    );
    let gone = format!("lease {id} expired or revoked.\n");
    assert_fails(&store.execute(&["lease", "keep-alive", id]), &[&gone, "was not kept alive"]);
    for arguments in [["lease", "revoke", id], ["lease", "grant", "0"], ["lease", "revoke", "xyz"]]
    {
        assert!(!store.execute(&arguments).status.success(), "{arguments:?}");
    }
}

#[test]
fn next_waiter_acquires_lock_after_holder_is_killed() {
    let store = store("lock");
    let output = store.execute(&["lock", "l", "sh", "-c", "echo $ETCD_LOCK_KEY; exit 3"]);
    assert!(output.stdout.starts_with(b"l/"));
    assert_eq!(output.status.code(), Some(3), "the command's exit code is returned");

    let mut first = store.follow(&["lock", "l", "--ttl", "2"]);
    let held = first.next(1);
    let mut second = store.follow(&["lock", "l"]);
    let queue = || store.succeed(&["get", "l/", "--prefix", "--keys-only"]);
    while queue().lines().filter(|line| line.starts_with("l/")).count() < 2 {}
    assert!(queue().contains(&held[0]));
    drop(first);
    let next = second.next(1);
    assert!(next[0].starts_with("l/") && next != held);
    assert!(!queue().contains(&held[0]));
}

/// Builds a script that runs `before`, prints `up`, and then idles for a minute.
fn busy(before: &str) -> String {
    format!("{before}; echo up; for i in $(seq 600); do sleep 0.1; done")
}

/// A signal to the `lock` process alone reaches the command and all its children.
#[test]
fn lock_forwards_signals_to_its_command() {
    let store = store("stop");
    let within = busy("trap 'echo signalled; exit 0' INT TERM HUP");
    let script = "trap 'exit 7' INT TERM HUP; sh -c \"$0\"";
    for signal in ["INT", "TERM", "HUP"] {
        let mut lock = store.follow(&["lock", "job", "--", "sh", "-c", script, &within]);
        assert_eq!(lock.next(1), ["up"]);
        lock.signal(signal);
        assert_eq!(lock.next(1), ["signalled"]);
        assert_eq!(lock.running.child.wait().unwrap().code(), Some(7));
    }
}

/// After the lock is lost, its command must stop, because another client may now hold the lock.
#[test]
fn losing_the_lock_terminates_the_command() {
    let store = store("lost");
    let script = busy("echo $ETCD_LOCK_KEY; trap 'echo signalled; exit 0' TERM");
    for flags in [&[][..], &["--stop-when-lost"]] {
        let command = ["--kill-after", "4m", "--", "sh", "-c", &script];
        let mut revoked = store.follow(&[&["lock", "l"], flags, &command].concat());
        let lease = revoked.next(2)[0].replace("l/", "");
        store.succeed(&["lease", "revoke", &lease]);
        assert_eq!(revoked.next(1), ["signalled"]);
        assert_eq!(revoked.running.child.wait().unwrap().code(), Some(125));
    }

    let mut killed = store.follow(&["lock", "l", "--", "sh", "-c", &script]);
    killed.next(2);
    killed.running.child.kill().unwrap();
    assert_eq!(killed.next(1), ["signalled"]);
}

/// Each process holds the output pipe, so the end of the output shows that all have exited.
#[cfg(target_os = "linux")]
#[test]
fn losing_the_lock_kills_all_processes_that_ignore_sigterm() {
    let store = store("lost-tree");
    let script = r#"
        work='trap "" TERM; echo up; sleep 200; echo survived'
        (env -i /bin/sh -c "$work" &)
        (setsid sh -c "$work" &)
        (trap "" TERM; setsid env -i /bin/sh -c "$work" & wait) &
        wait"#;
    for name in ["deleted", "killed"] {
        let mut lock = store.follow(&["lock", name, "--kill-after=100ms", "sh", "-c", script]);
        assert_eq!(lock.next(3), ["up"; 3]);
        if name == "deleted" {
            store.succeed(&["del", "deleted/", "--prefix"]);
            assert_eq!(lock.running.child.wait().unwrap().code(), Some(143));
        } else {
            lock.running.child.kill().unwrap();
        }
        assert_eq!(lock.lines.next().transpose().unwrap(), None, "{name}");
    }
}

#[test]
fn command_may_be_allowed_to_outlive_its_lock() {
    let store = store("lost-allowed");
    let script = "echo up; read line; echo $line";
    let mut lock = store.follow(&["lock", "l", "--keep-running-when-lost", "sh", "-c", script]);
    lock.next(1);
    store.succeed(&["del", "l/", "--prefix"]);
    let mut errors = BufReader::new(lock.running.child.stderr.take().unwrap()).lines();
    assert!(errors.any(|line| line.unwrap().starts_with("the lock was lost")));
    lock.running.child.stdin.take().unwrap().write_all(b"alive\n").unwrap();
    assert_eq!(lock.next(1), ["alive"]);
    assert_eq!(lock.running.child.wait().unwrap().code(), Some(125));
}

#[test]
fn background_process_survives_a_regular_release() {
    let store = store("background");
    let script = "exec 3<&0; (read line <&3; echo $line) &";
    let mut lock = store.follow(&["lock", "l", "sh", "-c", script]);
    let mut stdin = lock.running.child.stdin.take().unwrap();
    assert!(lock.running.child.wait().unwrap().success());
    stdin.write_all(b"alive\n").unwrap();
    assert_eq!(lock.next(1), ["alive"]);
}

/// The lease stays alive, but the next waiter takes over.
#[test]
fn holder_fails_when_its_key_is_deleted() {
    let store = store("deleted");
    for arguments in [&["lock", "l"][..], &["elect", "l", "me"]] {
        let mut holder = store.follow(arguments);
        store.succeed(&["del", &holder.next(1)[0]]);
        assert_eq!(holder.running.wait_for_end(TEST_TIME_MAX).unwrap().code(), Some(1));
    }
    let output = store.execute(&["lock", "l", "--", KVRAFT, "del", "l/", "--prefix"]);
    assert_fails(&output, &["the lock was lost"]);
}

/// A command run by `kvraft lock` can read stdin. The exit code is the command's, or 125 to 127 if
/// it could not be run.
#[test]
fn a_command_under_a_lock_has_its_input_and_exit_code() {
    let store = store("input");
    let mut lock = store.follow(&["lock", "l", "cat"]);
    lock.running.child.stdin.take().unwrap().write_all(b"in\n").unwrap();
    assert_eq!(lock.next(1), ["in"]);
    assert!(lock.running.child.wait().unwrap().success());
    let code = |arguments: &[&str]| store.execute(arguments).status.code();
    assert_eq!(code(&["lock", "l", "/no/such/program"]), Some(127));
    assert_eq!(code(&["lock", "l", "/dev/null"]), Some(126));
    assert_eq!(code(&["lock", "l", "--endpoints", "127.0.0.1:1", "true"]), Some(125));
}

/// `lock` and `elect` release their key on SIGHUP, which they receive when an ssh connection drops.
#[test]
fn sighup_releases_lock_and_leadership() {
    let store = store("hangup");
    for arguments in [&["lock", "l", "--ttl", "600"][..], &["elect", "l", "me", "--ttl", "600"]] {
        let mut holder = store.follow(arguments);
        holder.next(1);
        // Send SIGTERM and SIGHUP back to back, as systemd does.
        holder.signal("TERM");
        holder.signal("HUP");
        assert!(holder.running.child.wait().unwrap().success());
        assert_eq!(store.succeed(&["get", "l/", "--prefix"]), "");
    }
}

/// An ordinary key under a lock's prefix blocks the lock forever, so the waiter must report that
/// key.
#[test]
fn waiter_reports_the_current_holder() {
    let store = store("waiting");
    for arguments in [&["lock", "l"][..], &["elect", "l", "me"]] {
        store.succeed(&["put", "l/data", "1"]);
        let mut waiting = store.follow(arguments);
        let mut errors = BufReader::new(waiting.running.child.stderr.take().unwrap()).lines();
        assert_eq!(errors.next().unwrap().unwrap(), "waiting for the current holder l/data");
        store.succeed(&["del", "l/data"]);
        assert!(waiting.next(1)[0].starts_with("l/"));
        waiting.signal("TERM");
        assert!(waiting.running.child.wait().unwrap().success());
    }
}

/// Until a lease is granted there is nothing to release, so a signal terminates the process
/// immediately. Uses SIGTERM, because a shell's background processes ignore SIGINT.
#[test]
fn signal_ends_wait_for_unresponsive_server() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap().to_string();
    for arguments in [["lock", "l", "true"], ["elect", "e", "me"]] {
        let mut command = Command::new(KVRAFT);
        command.args(["--endpoints", &address, "--command-timeout", "1m"]).args(arguments);
        let mut waiting = command.spawn().unwrap();
        let connection = server.accept().unwrap();
        signal(&waiting, "TERM");
        assert_eq!(waiting.wait().unwrap().signal(), Some(15));
        drop(connection);
    }
}

#[test]
fn listeners_observe_the_elected_leader() {
    let store = store("elect");
    let mut listener = store.follow(&["elect", "e", "--listen"]);
    let mut first = store.follow(&["elect", "e", "one", "--ttl", "2"]);
    let key = first.next(2);
    assert!(key[0].starts_with("e/") && key[1] == "one");
    assert_eq!(listener.next(2), key);
    let mut second = store.follow(&["elect", "e", "two"]);
    drop(first);
    assert_eq!(second.next(2)[1], "two");
    assert_eq!(listener.next(2)[1], "two");
    assert!(!store.execute(&["elect", "e"]).status.success(), "a proposal is missing");
}

/// A watch receives every write once and in order, even if its server is killed.
#[tokio::test]
async fn a_watch_survives_its_server() {
    const LAST: usize = 300;
    let mut nodes = cluster("coordination-survives", 3);
    let builder = Client::builder().endpoints(nodes.iter().map(|node| &node.client));
    let client = builder.request_timeout(TEST_TIME_MAX).build().unwrap();
    let mut watch = client.watch("k").prev_kv().open().await.unwrap();
    let writer = tokio::spawn({
        let client = client.clone();
        async move {
            for value in 0..=LAST {
                // Retrying a put with an unknown outcome may produce two events.
                while client.put("k", value.to_string()).await.is_err() {}
            }
        }
    });
    let mut wanted = 0;
    let mut revision = 0;
    while wanted <= LAST {
        for event in watch.try_next().await.unwrap().unwrap().events {
            let record = event.kv.unwrap();
            assert!(revision < record.mod_revision, "{record:?} after revision {revision}");
            revision = record.mod_revision;
            let value: usize = std::str::from_utf8(&record.value).unwrap().parse().unwrap();
            assert!(value == wanted || value + 1 == wanted, "{value} instead of {wanted}");
            wanted = value + 1;
        }
        if wanted > 50 {
            nodes[0].kill();
        }
    }
    writer.await.unwrap();
}

/// A lock has at most one holder, and a cancelled waiter does not block others.
#[tokio::test]
async fn a_lock_has_one_holder() {
    let (_node, client) = server_with_client("coordination-holders");
    let is_held = Arc::new(AtomicBool::new(false));
    let lease = client.lease(Duration::from_secs(60)).await.unwrap();
    let first = lease.lock("l").await.unwrap();
    let waiting = (0..4).map(|_| {
        let client = client.clone();
        let is_held = Arc::clone(&is_held);
        tokio::spawn(async move {
            let lease = client.lease(Duration::from_secs(60)).await.unwrap();
            let lock = lease.lock("l").await.unwrap();
            assert!(!is_held.swap(true, Ordering::SeqCst), "two clients hold the lock");
            client.put("working", "1").await.unwrap();
            is_held.store(false, Ordering::SeqCst);
            let revision = lock.revision();
            lock.unlock().await.unwrap();
            revision
        })
    });
    let waiting: Vec<_> = waiting.collect();
    // Start lock attempts and cancel them after various delays. Try both a separate lease and the
    // lock holder's own lease.
    let impatient = client.lease(Duration::from_secs(60)).await.unwrap();
    for count in [1, 1, 5, 1, 5, 20] {
        for lease in [&impatient, &lease] {
            let others = async {
                for _ in 0..count {
                    client.put("other", "1").await.unwrap();
                }
            };
            tokio::select! {
                _ = lease.lock("l") => panic!("the lock is taken"),
                () = others => {}
            }
        }
    }
    let held = first.revision();
    first.unlock().await.unwrap();
    let mut revisions = Vec::new();
    for one in waiting {
        revisions.push(one.await.unwrap());
    }
    revisions.sort_unstable();
    revisions.dedup();
    assert!(revisions.len() == 4 && held < revisions[0]);
}

/// An election leader whose lease is revoked can no longer change its value.
#[tokio::test]
async fn deposed_leader_cannot_proclaim() {
    let (_node, client) = server_with_client("coordination-deposed");
    let lease = client.lease(Duration::from_secs(60)).await.unwrap();
    let election = client.election("e");
    let first = election.campaign(&lease, "first").await.unwrap();
    let first_revision = first.revision();
    first.resign().await.unwrap();
    assert_eq!(election.leader().await.unwrap(), None);
    let leadership = election.campaign(&lease, "a").await.unwrap();
    assert!(leadership.revision() > first_revision);
    leadership.proclaim("b").await.unwrap();
    assert_eq!(election.leader().await.unwrap().unwrap().value, "b");
    client.lease_revoke(lease.id()).await.unwrap();
    let error = leadership.proclaim("c").await.unwrap_err();
    // The error may report either the revoked lease or the deleted election key.
    assert!(matches!(error, Error::LeaseLost { .. } | Error::Refused { .. }), "{error}");
    assert_eq!(election.leader().await.unwrap(), None);
}

/// A client built with `only_session` can no longer write once its session is closed by another
/// client.
#[tokio::test]
async fn closing_its_session_fences_a_client() {
    let (node, new) = server_with_client("coordination-session");
    let old = client_builder(&node.client).only_session().build().unwrap();
    old.put("key", "old").await.unwrap();
    let (session, _) = old.session().unwrap();
    new.close_session(session).await.unwrap();
    new.put("key", "new").await.unwrap();
    for _ in 0..2 {
        let refused = old.put("key", "late").await;
        assert!(matches!(refused, Err(Error::SessionLost { .. })), "{refused:?}");
    }
    assert_eq!(new.get("key").await.unwrap().unwrap().value, "new");
    let again = new.close_session(session).await;
    assert!(matches!(again, Err(Error::SessionLost { .. })), "{again:?}");
    assert_eq!(again.unwrap_err().to_string(), "the session was lost");
}
