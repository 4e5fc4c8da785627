//! Acceptance tests of the coordinated service: starting it, its trace, failures, and replication.

use std::{collections::BTreeSet, fs, pin::pin};

use kvraft_wait::{apply, bounded_test, until};

use crate::{
    put_and_get::put_and_get,
    shell::{code_blocks, repository_path},
    system::{PAGE, System, entries_in},
};

const CLIENT: &str = "client 1";
const FOLLOW: &str = "log kvraft-data-3 --follow";

/// The results of the first `count` puts and gets of `puts-and-gets.txt`.
fn results(count: usize) -> String {
    (0..count).map(|number| format!("OK\nk{number}\nval{number}\n")).collect()
}

/// Applies `fault`, and returns all that the coordinator prints until `last`.
fn coordinator_output(system: &mut System, last: &str, fault: impl FnOnce(&mut System)) -> String {
    let before = system.stdout("coord").len();
    fault(system);
    system.wait_for("coord", last);
    system.stdout("coord").split_off(before)
}

#[test]
fn samples_form_five_servers_and_block_the_client_until_all_have_joined() {
    let mut system = System::new("service-start", 5).without_timeouts();
    system.start("tracing-server");
    system.wait_for("tracing-server", "tracing server on");
    system.start(CLIENT);
    system.send(CLIENT, "put color blue\nget color\n");
    system.wait_for(CLIENT, "waiting for the coordinator at 127.0.0.1:");
    for name in ["coord", "server 3", "server 1", "server 2"] {
        system.start(name);
    }
    for name in ["coord", "server 1", CLIENT] {
        system.wait_for(name, "waiting for servers 4 and 5");
    }
    system.start("server 5");
    system.wait_for(CLIENT, "waiting for server 4\n");
    assert_eq!(system.stdout(CLIENT), "");
    system.start("server 4");
    assert_eq!(system.finish(CLIENT), "OK\ncolor\nblue\n");
    let errors = system.stderr(CLIENT);
    assert!(errors.lines().all(|line| line.starts_with("waiting for ")), "{errors}");

    let output = system.stdout("coord");
    let routine = ["coordinator for", "waiting for", "Received join", "Server"];
    let is_routine = |line: &&str| routine.iter().any(|start| line.starts_with(start));
    let mut events: Vec<&str> = output.lines().filter(|line| !is_routine(line)).collect();
    // A busy machine may need a second round.
    events.dedup();
    assert_eq!(events, ["Join process completed", "No leader: choosing server 1", "New leader: 1"]);
    assert!(output.contains("ServerClusterView: 1, 2, 3, 4, 5,\n"), "{output}");
}

#[test]
fn shiviz_log_has_every_process_and_no_tokens() {
    let mut system = System::new("service-trace", 5).without_timeouts();
    system.start_all();
    system.start(CLIENT);
    system.send(CLIENT, "put color blue\nget color\n");
    system.finish(CLIENT);
    system.stop("coord", "INT");
    for name in system.servers().iter().map(String::as_str).chain(["tracing-server"]) {
        system.stop(name, "INT");
    }
    system.run("trace verify shiviz_output.log");
    let checked = system.run("trace check trace_output.log");
    assert!(!checked.contains("unknown"), "{checked}");

    let log = system.read("shiviz_output.log");
    let hosts = log.lines().skip(2).step_by(2).map(|line| line.split(' ').next().unwrap());
    let expected = ["client1", "coord", "server1", "server2", "server3", "server4", "server5"];
    assert_eq!(hosts.collect::<BTreeSet<_>>(), expected.into());
    for tag in ["AllServersJoined", "BecameLeader", "PutCommitted", "GetResultRecvd"] {
        assert_eq!(log.matches(tag).count(), 1, "{tag}");
    }
    assert!(!log.contains("TokenTrace") && !log.contains("ServerFail"), "{log}");
    assert!(system.read("trace_output.log").contains("GenerateTokenTrace"));
}

/// Each leader is killed in turn, and the lowest id succeeds it, because all logs are equal.
#[test]
fn service_survives_the_failure_of_a_minority() {
    for count in [3, 7] {
        let mut system = System::new("service-minority", count).without_timeouts();
        system.start_all();
        system.start(CLIENT);
        let survived = usize::from(count / 2);
        for failed in 1..=survived + 1 {
            let number = failed - 1;
            system.send(CLIENT, &format!("put k{number} val{number}\nget k{number}\n"));
            system.wait_for(CLIENT, &results(failed));
            system.common_log();
            let next = failed + 1;
            let ending = match failed <= survived {
                true => {
                    format!("Leader {failed} failed: notifying server {next}\nNew leader: {next}\n")
                }
                false => "quorum unavailable\n".to_owned(),
            };
            let kill = |system: &mut System| system.stop(&format!("server {failed}"), "KILL");
            let output = coordinator_output(&mut system, ending.lines().last().unwrap(), kill);
            let view: String = (next..=count.into()).map(|id| format!(" {id},")).collect();
            let detected = format!("server failure detected: {failed}\nServerClusterView:{view}\n");
            assert_eq!(output, detected + &ending);
        }
        assert_eq!(system.stdout(CLIENT), results(survived + 1));
    }
}

#[test]
fn leader_failure_after_k13_gives_the_output_of_the_manual() {
    let [_, coordinator, entries, ..] = &code_blocks(PAGE, "text")[..] else {
        panic!("no samples")
    };
    assert!(code_blocks(PAGE, "sh").contains(&format!("kvraft {FOLLOW}\n")));
    for signal in ["INT", "KILL"] {
        let mut system = System::new("service-example", 5).without_timeouts();
        system.start_all();
        system.start_command(FOLLOW);
        system.start(CLIENT);
        let input = system.read("samples/puts-and-gets.txt");
        let (before, after) = input.split_at(input.find("get k13").unwrap());
        system.send(CLIENT, before);
        system.wait_for(CLIENT, "val12\nOK\n");
        system.common_log();
        let stop = |system: &mut System| system.stop("server 1", signal);
        assert_eq!(&coordinator_output(&mut system, "New leader: 2", stop), coordinator);
        system.send(CLIENT, after);
        assert_eq!(system.finish(CLIENT), results(20));

        for server in &system.servers()[1..] {
            let log = system.stderr(server);
            for text in ["received leader failure notification", "became leader"] {
                assert_eq!(log.matches(text).count(), usize::from(server == "server 2"), "{log}");
            }
        }
        let mut log = system.common_log();
        system.wait_for(FOLLOW, &format!("Index={},", log.len()));
        let followed = system.stdout(FOLLOW);
        assert_eq!(entries_in(&followed)[..log.len()], log);
        assert_eq!(followed.matches("Put(k13,val13)").count(), 1, "{followed}");
        assert!(log.join("\n").contains(entries.trim_end()), "{log:#?}");
        log.retain(|entry| entry.contains("Put(") || entry.contains("Get("));
        // A busy machine can make the client repeat a request.
        log.dedup();
        let expected = (0..20).flat_map(|number| {
            let [put_term, get_term] = [number > 13, number >= 13].map(|late| 1 + u8::from(late));
            let put = format!("Term={put_term}, Entry=Put(k{number},val{number})");
            [put, format!("Term={get_term}, Entry=Get(k{number})")]
        });
        assert_eq!(log, expected.collect::<Vec<_>>());
    }
}

#[test]
fn servers_print_each_command_and_its_replication() {
    let mut system = System::new("service-commands", 3).without_timeouts();
    system.start_all();
    system.start(CLIENT);
    // The first put may share its request with the entries of the cluster's start.
    system.send(CLIENT, "put first 1\nput color blue\nget color\n");
    system.finish(CLIENT);
    let coordinator = system.coordinator();
    system.run(&format!("user add alice:secret --coord {coordinator} --command-timeout 5m"));
    system.wait_for("server 1", "received client command=AddUser");
    let without_numbers = |text: &str| text.replace(char::is_numeric, "");
    let printed = without_numbers(&system.stderr("server 1"));
    for line in code_blocks(PAGE, "text")[0].lines() {
        assert!(printed.contains(&without_numbers(line)), "{line} is not in:\n{printed}");
    }
    system.wait_for("server 1", "(Leader Get): received client command=Get(color)");
    system.wait_for("server 2", "(Follower AppendEntries): Received AppendEntries={Term=1");
    system.wait_for("server 2", ". Put(color,blue)");
    assert!(!printed.contains("secret"), "{printed}");
}

#[apply(bounded_test)]
async fn example_program_survives_a_failover() {
    let source = fs::read_to_string(repository_path("crates/client/examples/put_and_get.rs"));
    let unindented = |code: &str| code.lines().map(str::trim).collect::<String>();
    assert!(unindented(&source.unwrap()).contains(&unindented(&code_blocks(PAGE, "rust")[0])));

    let mut system = System::new("service-program", 3).without_timeouts();
    system.start_all();
    let addresses = [system.coordinator(), system.tracing_server()];
    let mut program = pin!(put_and_get(&addresses[0], &addresses[1]));
    tokio::select! {
        ended = &mut program => panic!("the program ended before the failure: {ended:?}"),
        () = until(async || system.stderr("server 2").contains("Put(k1,val1)")) => {}
    }
    system.stop("server 1", "KILL");
    program.await.unwrap();
    let log = system.common_log();
    for entry in ["Term=1, Entry=Put(k0,val0)", "Term=2, Entry=Put(k9,val9)"] {
        assert!(log.iter().any(|it| it == entry), "{entry} is not in {log:#?}");
    }
    system.stop("tracing-server", "INT");
    let trace = system.read("trace_output.log");
    for number in 0..10 {
        let result = format!(r#""Key":"k{number}","Value":"val{number}","ClientId":"example""#);
        assert_eq!(trace.matches(&result).count(), 1, "{result}");
    }
}

#[test]
fn replication_test_passes_and_fills_every_log() {
    let mut system = System::new("service-replication", 3).without_timeouts();
    system.start_all();
    let put = |key: u32| format!("Test 1 Put Passed with key={key}, val={key}0 \n");
    let get = |value: &str| format!("Test 1 Get Passed: expected value: {value}, got {value} \n");
    let mut expected: String = (1..=10).map(put).collect();
    expected.extend((1..=10).map(|key| get(&format!("{key}0"))));
    expected.extend([get(""), put(1000), get("10000")]);
    // The second run checks that leftovers of the first do not interfere.
    for _ in 0..2 {
        assert_eq!(system.run("replication-test --config-dir samples"), expected);
    }
    let log = system.common_log();
    for key in 1..=10 {
        assert!(log.contains(&format!("Term=1, Entry=Put({key},{key}0)")), "{log:#?}");
    }
}
