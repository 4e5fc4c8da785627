//! Tests interactive commands. util-linux's `script` provides the pseudo-terminal.

use std::{
    fs::{self, File},
    io::Write as _,
    process::{Command, Stdio},
};

use kvraft_launcher::Guard;

use crate::nodes::{KVRAFT, Node, TEST_TIME_MAX, assert_fails, cluster, nodes, stdout, text};

/// A command on a pseudo-terminal.
struct Terminal {
    node: Node,
    script: Guard,
}

impl Terminal {
    /// Starts a server, and opens a prompt for it.
    fn open(name: &str) -> Self {
        let mut node = nodes(name, 1).remove(0);
        node.start(&[]);
        node.put("config/db", "v");
        let terminal = Self::run(&format!("client --endpoints {}", node.client), node);
        terminal.wait_for("kvraft> ");
        terminal
    }

    fn run(arguments: &str, node: Node) -> Self {
        let command = format!("exec '{KVRAFT}' {arguments}");
        let mut script = Command::new("script");
        script.args(["--quiet", "--flush", "--command", &command, "/dev/null"]);
        script.env("TERM", "xterm").env("SHELL", "/bin/sh");
        script.env("HOME", text(node.data.parent().unwrap())).stdin(Stdio::piped());
        script.stdout(File::create(node.data.with_extension("screen")).unwrap());
        Self { node, script: Guard::spawn(&mut script).unwrap() }
    }

    fn send(&mut self, input: &str) {
        self.script.child.stdin.as_mut().unwrap().write_all(input.as_bytes()).unwrap();
    }

    fn wait_for(&self, expected: &str) {
        let screen = || fs::read(self.node.data.with_extension("screen")).unwrap();
        self.node.wait_for_text(expected, || String::from_utf8_lossy(&screen()).into_owned());
    }

    /// Waits until the key `last` exists, and returns all keys, separated by spaces.
    fn keys_after(&self, last: &str) -> String {
        let keys = self.node.wait(&["get", "", "--prefix", "--keys-only"], |it| it.contains(last));
        keys.split_whitespace().collect::<Vec<_>>().join(" ")
    }
}

fn paste_runs_line_by_line(name: &str, paste: fn(&str) -> String) {
    let mut terminal = Terminal::open(name);
    terminal.send(&paste("# comment\rput a 1\rput cache 2\rdel cache\rstatus\rput done1 x"));
    assert_eq!(terminal.keys_after("done1"), "a config/db done1");

    // The first transaction has a typo in its condition, so it must not run.
    let txns = "txn\rvalu(\"a\") = \"9\"\r\rdel a\r\r\rtxn\r\rput b 2\r\r\rput done2 x";
    terminal.send(&paste(txns));
    assert_eq!(terminal.keys_after("done2"), "a b config/db done1 done2");
    terminal.wait_for("the transaction was not run");
}

#[test]
fn plain_paste_runs_line_by_line() {
    paste_runs_line_by_line("plain-paste", |lines| format!("{lines}\r"));
}

#[test]
fn bracketed_paste_runs_line_by_line() {
    paste_runs_line_by_line("bracketed-paste", |lines| format!("\x1b[200~{lines}\x1b[201~\r"));
}

#[test]
fn ctrl_c_discards_the_rest_of_a_paste() {
    let mut terminal = Terminal::open("interrupted-paste");
    // Pause the server, so that the first command cannot finish before the interrupt.
    terminal.node.signal("STOP");
    terminal.send("get a\rdel config/db\r");
    terminal.wait_for("no response yet");
    terminal.send("\x03");
    terminal.wait_for("cancelled");
    terminal.node.signal("CONT");
    terminal.send("put done x\r");
    assert_eq!(terminal.keys_after("done"), "config/db done");
}

#[test]
fn commands_with_other_output_wait_for_the_pipeline() {
    let node = cluster("pipelined", 1).remove(0);
    let script = "get a\nput a 1\nget a\nput a 2 --prev-kv\nget a --prefix\nput a 3 --lease 5\n";
    let output = node.execute_with_input(&["client", "--ch-capacity=4"], script);
    assert_eq!(stdout(&output), "Result: {1 }\nResult: {2 OK}\nResult: {3 1}\nOK\na\n1\na\n2\n");
    assert_fails(&output, &["error: operation 4: etcdserver: requested lease not found"]);
}

#[test]
fn prompt_completes_a_command_and_reports_a_lost_leader() {
    let mut terminal = Terminal::open("lost-leader");
    terminal.send("pu\tdone x\r");
    assert_eq!(terminal.keys_after("done"), "config/db done");
    terminal.node.kill();
    terminal.wait_for("No leader among the endpoints.");
}

#[test]
fn sweep_prints_its_status_on_request() {
    let mut terminal = Terminal::run("sim --seeds 0..1000 --jobs 1", nodes("sweep", 1).remove(0));
    terminal.send("t\r");
    terminal.wait_for("per second; 0 failed");
    terminal.send("\x03");
    terminal.script.wait_for_end(TEST_TIME_MAX).unwrap();
}
