//! Acceptance tests of the colours. util-linux's `script` provides the pseudo-terminal.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_ports::free_ports;

use crate::{nodes::folder, shell::run_script};

const SIMULATION: &str = "kvraft -n 3 -t --seed 1 --seconds 1 --ops-max 4";

fn on_terminal(name: &str, script: &str) -> String {
    let root = folder(name);
    std::fs::write(root.join("commands"), script).unwrap();
    run_script(&root, "script --quiet --return --command 'sh -e commands' /dev/null")
}

/// Returns each coloured text with the colours that it has.
fn colours_in(output: &str) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut colours = BTreeMap::<_, BTreeSet<_>>::new();
    for (colour, text) in output.split("\x1b[").skip(1).filter_map(|it| it.split_once('m')) {
        if colour != "0" {
            colours.entry(text).or_default().insert(colour);
        }
    }
    colours
}

/// Also runs `kvraft -n COUNT`, which starts a cluster.
#[test]
fn server_has_one_colour_in_stories_traces_logs_and_the_coordinator() {
    let port = free_ports(7).unwrap();
    let coordinator = port + 6;
    let script = format!(
        "{SIMULATION} --trace
        kvraft -n 3 --base-port {port} --coord 127.0.0.1:{coordinator} &
        echo 'put color blue' | kvraft client --local={port} --wait-for-all
        kvraft cluster stop --base-port {port}
        wait $!"
    );
    let output = on_terminal("colours", &script);
    let colours = colours_in(&output);
    let mut seen = BTreeSet::<&str>::new();
    for id in 1..=3 {
        let names = [format!("server{id}"), format!("s{id}"), format!("server-{id} |")];
        let of_coordinator = &colours[&*id.to_string()];
        for name in names {
            assert_eq!(&colours[&*name], of_coordinator, "{name}");
        }
        seen.extend(of_coordinator);
    }
    assert_eq!(seen.len(), 3, "{seen:?}");
}

#[test]
fn no_color_and_pipes_get_plain_text() {
    let output = on_terminal("no-colours", &format!("NO_COLOR=1 {SIMULATION}\n{SIMULATION} | cat"));
    assert_eq!(output.matches(", clean").count(), 2, "{output}");
    assert!(!output.contains('\x1b'), "{output}");
}
