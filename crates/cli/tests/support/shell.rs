//! Runs the shell blocks of a document, as a reader who pastes them does.

use std::{
    fs,
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, Command, Stdio},
};

pub(crate) use kvraft_harness::{code_blocks, repository_path, substitute};
use kvraft_wait::{TEST_TIME_MAX, retry};
use rustix::process::{Pid, Signal, kill_process_group};

/// Puts `kvraft` on the `PATH`. Client commands get a long timeout, so that a busy machine does not
/// fail them.
const PRELUDE: &str = r#"
mkdir -p bin
cat >bin/kvraft <<'END'
#!/bin/sh
case $1 in
put | get | txn | client | status | del | member | move-leader | user | role | auth)
    set -- --command-timeout 4m "$@" ;;
esac
exec "$PROGRAM" "$@"
END
chmod +x bin/kvraft
PATH=$PWD/bin:$PATH
"#;

/// A shell that leads its own process group, so that its background jobs do not outlive the test.
struct Shell(Child);

impl Drop for Shell {
    fn drop(&mut self) {
        _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        drop(self.0.wait());
    }
}

/// Runs `script` in `directory`, asserts that all its commands succeed, and returns its output.
#[track_caller]
pub(crate) fn run_script(directory: &Path, script: &str) -> String {
    let output = directory.join("script.out");
    let trace = directory.join("script.err");
    let mut command = Command::new("sh");
    command.args(["-exc", &format!("{PRELUDE}{script}")]).current_dir(directory);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    command.env("PROGRAM", env!("CARGO_BIN_EXE_kvraft")).stdin(Stdio::null()).process_group(0);
    command.stdout(fs::File::create(&output).unwrap()).stderr(fs::File::create(&trace).unwrap());
    let mut shell = Shell(command.spawn().unwrap());
    let status = retry(TEST_TIME_MAX, || shell.0.try_wait().unwrap().ok_or("timed out"));
    let [output, trace] = [output, trace].map(|path| fs::read_to_string(path).unwrap());
    assert!(status.is_ok_and(|it| it.success()), "{status:?}\n{output}\n{trace}");
    output
}
