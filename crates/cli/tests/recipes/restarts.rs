//! Kills the processes of the samples, and starts them again with their own commands, in seeded
//! random orders.

use kvraft_base::Prng;

use crate::system::System;

const STEP_COUNT: u64 = 30;
const CLIENT: &str = "client 1";

#[test]
fn any_process_restarts_with_its_own_command_in_any_order() {
    for seed in 0..kvraft_fuzzing::seed_count(8) {
        eprintln!("seed {seed}");
        run(&mut Prng::new(seed));
    }
}

fn run(prng: &mut Prng) {
    let mut system = System::new("restarts", 5);
    let mut names = system.servers();
    names.extend(["coord", "tracing-server", CLIENT].map(str::to_owned));
    system.start_all();
    let mut keys = Vec::new();
    for step in 0..STEP_COUNT {
        let name = prng.pick(&names).unwrap();
        if system.is_running(name) {
            // A process handles Ctrl-C only once it has started, but SIGKILL may come at any time.
            system.stop(name, "KILL");
        } else {
            system.start(name);
        }
        let running = system.servers().into_iter().filter(|server| system.is_running(server));
        if running.count() >= 3 && system.is_running("coord") && system.is_running(CLIENT) {
            let key = format!("key{step}");
            system.send(CLIENT, &format!("put {key} value\nget {key}\n"));
            system.wait_for(CLIENT, &format!("OK\n{key}\nvalue\n"));
            keys.push(key);
        }
        if name == "tracing-server" && !system.is_running(name) {
            system.run("trace verify shiviz_output.log");
        }
    }

    for name in names.iter().rev().filter(|name| !system.is_running(name)).collect::<Vec<_>>() {
        system.start(name);
    }
    for server in system.servers() {
        system.wait_for(&server, "ready to serve");
    }
    system.wait_for("tracing-server", "tracing server on");
    system.start("client 2");
    system.send("client 2", "put last value\nget key --prefix --keys-only\n");
    let found = system.finish("client 2");
    keys.sort();
    assert_eq!(found.split_whitespace().skip(1).collect::<Vec<_>>(), keys);
    assert!(system.common_log().iter().any(|entry| entry.ends_with("Put(last,value)")));
    system.stop("tracing-server", "INT");
    system.run("trace verify shiviz_output.log");
    system.run("trace check trace_output.log");
}
