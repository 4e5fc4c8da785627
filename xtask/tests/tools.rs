//! Checks that commands report missing programs before they build anything.

use std::process::Command;

/// Each command, and some of the programs that it needs.
const COMMANDS: [(&str, &str); 22] = [
    ("bad-year", "etcdctl ip script setpriv"),
    ("bench", "etcdctl go"),
    ("bench-interfaces", "curl etcdctl go openssl time"),
    ("bench-storage", "etcdctl go"),
    ("browser-tests", "chromium etcdctl npm"),
    ("bugs", "git"),
    ("check-arm", "qemu-aarch64"),
    ("check-crates", "tar"),
    ("check-memory", "etcdctl go"),
    ("ci", "actionlint chromium go helm promtool"),
    ("client-table", "go mvn npm protoc python3 strace"),
    ("conditions", "strace"),
    ("conformance", "etcdctl go"),
    ("determinism", "git"),
    ("mistakes", "go mvn python3"),
    ("nightly", "kubectl minio psql strace"),
    ("packages", "dpkg-deb promtool"),
    ("release", "dpkg-deb objdump tar"),
    ("release --image --chart", "docker helm"),
    ("repeat", "chromium go promtool"),
    ("site --test", "chromium git"),
    ("soak", "etcdctl go"),
];

#[test]
fn commands_name_their_missing_programs_before_they_build() {
    let empty = tempfile::tempdir().unwrap();
    for (arguments, programs) in COMMANDS {
        let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
        xtask.args(arguments.split(' ')).env("PATH", empty.path()).env("CARGO", env!("CARGO"));
        let output = xtask.output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{arguments}");
        // xtask prints each build command.
        assert_eq!(String::from_utf8_lossy(&output.stdout), "", "{arguments}");
        for program in programs.split(' ') {
            assert!(errors.contains(&format!("{program} is not on PATH")), "{arguments}: {errors}");
        }
    }
}
