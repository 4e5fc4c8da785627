//! A single server with a damaged value that has no copy.

use crate::{
    fixtures::flip_bit,
    nodes::{assert_fails, assert_succeeds, found, nodes},
};

const SHORT_LOG: [&str; 2] =
    ["--set=limits.journal-segment-size=128KiB", "--set=limits.retained-entries=2"];
const ROOT: [&str; 2] = ["--user", "root:secret"];

#[test]
fn lost_value_fails_only_its_requests_and_is_hidden_from_anonymous_clients() {
    let mut nodes = nodes("lost-records", 1);
    found(&mut nodes, &SHORT_LOG);
    let node = &mut nodes[0];
    node.wait(&["status"], |it| it.contains("version"));
    node.put("note", "precious");
    let first_segment = node.data.join("journal/0000000000000001.seg");
    node.wait_for(|| {
        node.put("filler", &"x".repeat(70_000));
        let is_moved = node.data.join("records").exists() && !first_segment.exists();
        is_moved.then_some(()).ok_or_else(|| "the log is not released".to_owned())
    });
    assert_succeeds(&node.execute(&["user", "add", "root:secret"]), &[]);
    assert_succeeds(&node.execute(&["auth", "enable"]), &[]);
    node.kill();
    flip_bit(&node.data.join("records"), "precious");
    node.start(&SHORT_LOG);
    node.wait_for_text("lost record", || node.log());

    let as_root = |arguments: &[&str]| node.execute(&[arguments, &ROOT].concat());
    assert_succeeds(&as_root(&["get", "filler"]), &["xxx"]);
    assert_fails(&as_root(&["del", "note", "--prev-kv"]), &["damaged"]);
    for key in ["note", "other"] {
        assert_fails(&node.execute(&["del", key, "--prev-kv"]), &["user name is empty"]);
    }
    assert_succeeds(&as_root(&["del", "note"]), &[]);
}
