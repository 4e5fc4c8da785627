//! Tests `kvraft trace` on files, with the real binary.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    process::{Command, Output},
};

use crate::nodes::{KVRAFT, assert_fails, folder, run, stdout, success, text};

fn trace(arguments: &[&str]) -> Output {
    run(&[&["trace"], arguments].concat())
}

/// Builds a trace of two nodes with `count` events each.
fn log(count: u64) -> String {
    let mut text = String::new();
    for own in 1..=count {
        for name in ["server1", "server2"] {
            text.push_str(&format!(
                "{{\"TracerIdentity\":\"{name}\",\"TraceID\":9223372036854775808,\"Tag\":\
                 \"NoOpRequest\",\"Body\":{{}},\"VectorClock\":{{\"{name}\":{own}}}}}\n"
            ));
        }
    }
    text
}

/// Converts to every format, and back.
#[test]
fn traces_are_converted() {
    let dir = folder("trace-convert");
    let file = dir.join("trace_output.log");
    fs::write(&file, log(4)).unwrap();
    let file = file.to_str().unwrap();
    let shiviz = trace(&["convert", "--to", "shiviz", file]);
    assert!(
        success(&shiviz).ends_with("server2 {\"server2\":4}\n9223372036854775808 NoOpRequest {}\n")
    );
    let other = dir.join("shiviz_output.log");
    fs::write(&other, &shiviz.stdout).unwrap();
    let back = trace(&["convert", "--to", "json", other.to_str().unwrap()]);
    assert_eq!(stdout(&back), log(4));
    let windows = dir.join("run.log");
    let windows = windows.to_str().unwrap();
    let written = trace(&["convert", "--to", "shiviz", "--window", "3", file, "-o", windows]);
    assert_eq!(stdout(&written).lines().count(), 3);
    let window = fs::read_to_string(dir.join("run.2.log")).unwrap();
    assert!(window.contains("server1 {\"server1\":1}"), "{window}");
    assert!(!trace(&["convert", "--to", "shiviz", "--window", "3", file]).status.success());
    let text = stdout(&trace(&["convert", "--to", "text", file]));
    assert!(text.contains("server2 NoOpRequest trace=9223372036854775808"), "{text}");
    let html = stdout(&trace(&["convert", "--to", "html", file]));
    assert!(html.starts_with("<!doctype html>"));
    let perfetto = stdout(&trace(&["convert", "--to", "perfetto", file]));
    let json: serde_json::Value = serde_json::from_str(&perfetto).unwrap();
    assert!(json["traceEvents"].as_array().unwrap().len() > 10);
}

#[test]
fn converted_trace_is_private_even_if_the_file_exists() {
    let dir = folder("trace-private");
    let [input, new, existing] = ["input", "new", "existing"].map(|name| dir.join(name));
    fs::write(&input, log(1)).unwrap();
    fs::write(&existing, log(9)).unwrap();
    fs::set_permissions(&existing, fs::Permissions::from_mode(0o644)).unwrap();
    for output in [new, existing] {
        success(&trace(&["convert", "--to", "json", text(&input), "-o", text(&output)]));
        assert_eq!(fs::metadata(&output).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_to_string(output).unwrap(), log(1));
    }
}

/// If standard output is a closed pipe, as with `| head`, the command exits with 0 and no error.
#[test]
fn a_closed_pipe_ends_quietly() {
    let file = folder("trace-pipe").join("trace_output.log");
    fs::write(&file, log(2)).unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(KVRAFT);
    let output = command.args(["trace", "check"]).arg(&file).stdout(writer).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}

/// Errors name the file, line and column. Violations exit with code 100.
#[test]
fn errors_report_their_position() {
    let dir = folder("trace-errors");
    let file = dir.join("bad.log");
    fs::write(&file, format!("{}{{\"TracerIdentity\":7}}\n", log(1))).unwrap();
    let failed = trace(&["verify", file.to_str().unwrap()]);
    assert_eq!(failed.status.code(), Some(1));
    assert_fails(&failed, &["bad.log is not a trace: line 3, column 19: invalid type"]);

    fs::write(&file, log(3).replace("\"server1\":2}", "\"server1\":1}")).unwrap();
    let verified = trace(&["verify", file.to_str().unwrap()]);
    assert_eq!(verified.status.code(), Some(100));
    let problem = "line 3: clock did not increase: the own count of server1 went from 1 to 1";
    assert!(stdout(&verified).contains(problem));
    let checked = trace(&["check", file.to_str().unwrap()]);
    assert_eq!(checked.status.code(), Some(1));

    fs::write(&file, log(3)).unwrap();
    assert_eq!(trace(&["verify", file.to_str().unwrap()]).status.code(), Some(0));
    let checked = trace(&["check", file.to_str().unwrap()]);
    assert!(success(&checked).contains("not applicable  one-leader-per-term"));
}

/// A simulated run's trace satisfies Raft's rules and has consistent clocks.
#[test]
fn simulated_runs_write_traces() {
    let dir = folder("trace-sim");
    let folder = dir.to_str().unwrap();
    success(&run(&["sim", "--seed", "6", "--trace-dir", folder]));
    let file = dir.join("trace_output.log");
    success(&trace(&["verify", file.to_str().unwrap()]));
    let printed = success(&trace(&["check", file.to_str().unwrap()]));
    for rule in ["one-leader-per-term", "log-matching", "leader-completeness"] {
        assert!(printed.contains(&format!("kept            {rule}")), "{printed}");
    }
    let shiviz = dir.join("shiviz_output.log");
    let back = trace(&["convert", "--to", "json", shiviz.to_str().unwrap()]);
    assert_eq!(stdout(&back), fs::read_to_string(&file).unwrap());
}

#[test]
fn omit_tokens_shortens_only_a_shiviz_log() {
    let file = folder("trace-omit").join("shiviz_output.log");
    let text = "a {\"a\":1}\n1 Put {}\na {\"a\":2}\n1 GenerateTokenTrace {}\n\
                b {\"a\":2, \"b\":1}\n1 ReceiveTokenTrace {}\nb {\"a\":2, \"b\":2}\n1 PutRecvd {}\n";
    fs::write(&file, text).unwrap();
    let convert = |to| trace(&["convert", "--omit-tokens", "--to", to, file.to_str().unwrap()]);
    let records = "\n\na {\"a\":1}\n1 Put {}\nb {\"a\":1, \"b\":1}\n1 PutRecvd {}\n";
    assert!(success(&convert("shiviz")).ends_with(records));
    assert_fails(&convert("json"), &["applies only to `--to shiviz`"]);
}

#[test]
fn execution_selects_a_part_of_an_appended_log() {
    let file = folder("trace-executions").join("a-Log.txt");
    let execution = |text| format!(" \n=== Execution #{text}  ===\na {{\"a\":1}}\n{text}\n");
    fs::write(&file, execution("first") + &execution("second")).unwrap();
    let file = file.to_str().unwrap();
    let last = trace(&["convert", "--to", "shiviz", file]);
    assert!(stdout(&last).ends_with("\nsecond\n"), "{last:?}");
    assert!(String::from_utf8_lossy(&last.stderr).contains("has 2 executions"), "{last:?}");
    let first = trace(&["convert", "--to", "shiviz", "--execution", "1", file]);
    assert!(success(&first).ends_with("\nfirst\n"));
    assert_fails(&trace(&["verify", "--execution", "3", file]), &["has no execution 3"]);
}
