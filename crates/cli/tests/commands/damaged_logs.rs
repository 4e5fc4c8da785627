//! Follows the guide's procedure for damaged logs that block the election.

use std::fs;

use crate::{
    fixtures::flip_bit,
    nodes::{Node, folder, found, nodes, stdout, text},
    shell::{code_blocks, run_script, substitute},
};

const WRITE_COUNT: usize = 8;

/// A value that `kvraft log` shortens by default.
fn value(at: usize) -> String {
    format!("{}value-{at}", "v".repeat(40))
}

/// Stops the third server after `third_count` writes, damages one write on each of the others, and
/// starts all three.
fn blocked_cluster(name: &str, third_count: usize, damaged: [usize; 2]) -> Vec<Node> {
    let mut nodes = nodes(name, 3);
    // Damage is harmless once a checkpoint covers it.
    found(&mut nodes, &["--set=limits.checkpoint-interval=1h"]);
    // `status` finds the other servers through the addresses in the third one's log.
    nodes[2].wait(&["member", "list"], |list| nodes.iter().all(|it| list.contains(&it.client)));
    for at in 1..=WRITE_COUNT {
        nodes[0].put(&format!("key{at}"), &value(at));
        // Each running server thus stores each write in a batch of its own.
        for node in &nodes[..if at <= third_count { 3 } else { 2 }] {
            node.wait(&["get", &format!("key{at}")], |it| it.contains(&value(at)));
        }
        if at == third_count {
            nodes[2].kill();
        }
    }
    nodes.iter_mut().for_each(|node| node.kill());
    for (node, write) in nodes.iter().zip(damaged) {
        flip_bit(&node.data.join("journal"), &value(write));
    }
    nodes.iter_mut().for_each(|node| node.start(&[]));
    let finding = "voters with a damaged log do not vote";
    let status =
        nodes[2].wait_for_text(finding, || stdout(&nodes[2].execute(&["status", "--check"])));
    assert!(status.contains("vote: s0, s1.") || status.contains("vote: s1, s0."), "{status}");
    let heading = "Damaged logs block the election";
    assert!(status.contains(heading) && !status.contains("and repaired"), "{status}");
    nodes[0].wait_for_text(heading, || nodes[0].log());
    nodes
}

/// Runs the guide's command that contains `words`.
fn run_step(words: &str, replacement: (&str, &str)) -> String {
    let blocks = code_blocks("docs/guides/operations.md", "sh");
    let block = blocks.iter().find(|block| block.contains(words)).unwrap();
    run_script(&folder("damaged-logs-shell"), &substitute(block, &[replacement]))
}

/// Returns the chosen server, and the number of writes that had to be repeated.
fn follow_guide(nodes: &mut [Node]) -> (usize, usize) {
    nodes.iter_mut().for_each(|node| node.kill());
    let directories: Vec<_> = nodes.iter().map(|node| text(&node.data)).collect();
    let compared = run_step("kvraft compare", ("copy-a copy-b copy-c", &directories.join(" ")));
    let is_chosen = |directory: &&str| compared.contains(&format!("Continue with {directory}."));
    let chosen = directories.iter().position(is_chosen).unwrap();
    let writes: Vec<_> = compared.lines().filter(|line| line.starts_with("  ")).collect();

    let printed = run_step("DIR --yes", ("DIR", text(&nodes[chosen].data)));
    let cluster = printed.split([' ', ',']).find(|word| word.starts_with("0x")).unwrap();
    nodes[chosen].start(&["--cluster-id", cluster]);
    let through = nodes[chosen].client.clone();
    let script = format!("export KVRAFT_ENDPOINTS={through}\n{}", writes.join("\n"));
    run_script(&folder("damaged-logs-writes"), &script);
    for at in (0..3).filter(|at| *at != chosen) {
        fs::remove_dir_all(&nodes[at].data).unwrap();
        nodes[at].start(&["--join", &through]);
        let is_voter = |line: &str| line.contains(&format!(" s{at}, ")) && line.ends_with("false");
        nodes[chosen].wait(&["member", "list"], |list| list.lines().any(is_voter));
    }
    let expected: String = (1..=WRITE_COUNT).map(|at| value(at) + "\n").collect();
    for node in nodes {
        assert_eq!(
            node.wait(&["get", "key", "--prefix", "--print-value-only"], |_| true),
            expected
        );
    }
    (chosen, writes.len())
}

#[test]
fn intact_log_that_is_up_to_date_has_every_write() {
    let mut nodes = blocked_cluster("damaged-logs", WRITE_COUNT, [2, 4]);
    assert_eq!(follow_guide(&mut nodes), (2, 0));
}

#[test]
fn writes_that_a_lagging_intact_log_lacks_are_taken_from_the_damaged_logs() {
    let mut nodes = blocked_cluster("damaged-logs-lagging", 1, [3, 6]);
    assert_eq!(follow_guide(&mut nodes), (1, 3));
}
