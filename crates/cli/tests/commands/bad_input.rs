//! Tests how the binary handles bad input: a non-zero exit code, one message that names the cause,
//! no panic, and no loss of acknowledged writes.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use kvraft_launcher::Guard;
use serde_json::Value;

use crate::nodes::{KVRAFT, folder, run, run_with_input, success};

/// A server on OS-assigned ports, killed on drop.
struct Server {
    running: Guard,
    clients: String,
}

impl Server {
    fn start(data: &Path) -> Self {
        Self::start_command(&mut command(data))
    }

    fn start_command(command: &mut Command) -> Self {
        let mut running = Guard::spawn(command.stderr(Stdio::piped())).unwrap();
        let mut copy = fs::File::create(folder("bad-input-server").join("log")).unwrap();
        let log = BufReader::new(running.child.stderr.take().unwrap()).lines().map(Result::unwrap);
        let mut log = log.inspect(move |line| writeln!(copy, "{line}").unwrap());
        let clients = log.find_map(|line| {
            let line: Value = serde_json::from_str(&line).unwrap();
            (line["message"] == "serving").then(|| line["clients"].as_str().unwrap().to_owned())
        });
        // Drain the log, or the server's logging blocks.
        std::thread::spawn(move || log.for_each(drop));
        Self { running, clients: clients.unwrap() }
    }

    fn run(&self, arguments: &[&str]) -> Output {
        run(&[arguments, &["--endpoints", &self.clients]].concat())
    }
}

/// Builds the command for a single `kvraft server` on OS-assigned ports.
fn command(data: &Path) -> Command {
    let mut command = Command::new(KVRAFT);
    command.args(["server", "--log-format", "json", "--data-dir", data.to_str().unwrap()]);
    command.args(["--listen-client", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"]);
    command.stdin(Stdio::null());
    command
}

/// Asserts a failure without a panic, with a message that contains all of `texts`.
#[track_caller]
fn assert_rejected(output: &Output, texts: &[&str]) {
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "the command succeeded: {printed}");
    assert!(output.status.code().is_some(), "killed by a signal: {printed}");
    assert!(!printed.contains("panicked"), "{printed}");
    let message =
        printed.lines().filter(|line| !line.starts_with('{')).collect::<Vec<_>>().join("\n");
    for text in texts {
        assert!(message.contains(text), "{message:?} does not contain {text:?}");
    }
}

/// Creates a data directory with `key-0` to `key-9` and kills its server.
fn populated(name: &str) -> PathBuf {
    let data = folder(name).join("data");
    let server = Server::start(&data);
    for number in 0..10 {
        let put = server.run(&["put", &format!("key-{number}"), "value"]);
        assert_eq!(String::from_utf8_lossy(&put.stdout), "OK\n", "{put:?}");
    }
    data
}

fn segment(data: &Path) -> PathBuf {
    let mut files: Vec<PathBuf> =
        fs::read_dir(data.join("journal")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files.remove(0)
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

#[test]
fn invalid_requests_fail_with_etcd_messages() {
    let server = Server::start(&folder("bad-input-requests").join("data"));
    assert_rejected(&server.run(&["put", "", "v"]), &["etcdserver: key is not provided"]);
    assert_rejected(&server.run(&["get", ""]), &["etcdserver: key is not provided"]);
    let future = "etcdserver: mvcc: required revision is a future revision";
    assert_rejected(&server.run(&["get", "k", "--rev", "99"]), &[future]);
    for value in ["1", "2", "3"] {
        assert!(server.run(&["put", "k", value]).status.success());
    }
    assert!(server.run(&["compact", "3"]).status.success());
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    assert_rejected(&server.run(&["get", "k", "--rev", "2"]), &[compacted]);
    assert_rejected(&server.run(&["compact", "3"]), &[compacted]);
    assert_rejected(&server.run(&["get", "k", "--order", "SIDEWAYS"]), &["SIDEWAYS", "--order"]);

    let put =
        run_with_input(&["put", "large", "--endpoints", &server.clients], &vec![b'x'; 1_600_000]);
    assert_rejected(&put, &["etcdserver: request is too large"]);
}

#[test]
fn unreachable_endpoint_is_reported() {
    // Port 1 is never allocated, so nothing listens there.
    let closed_port = "127.0.0.1:1";
    for command in [&["get", "k"][..], &["status"]] {
        let output =
            run(&[command, &["--endpoints", closed_port, "--command-timeout", "300ms"]].concat());
        assert_rejected(&output, &[closed_port]);
    }
    assert_rejected(&run(&["get", "k", "--endpoints", "no colon"]), &["no colon"]);
    assert_rejected(&run(&["get", "k", "--endpoints", "a:99999"]), &["from 1 to 65535"]);
    assert_rejected(&run(&["get", "k", "--endpoints", ","]), &["endpoint"]);
    assert_rejected(&run(&["get", "k", "--command-timeout", "5"]), &["--command-timeout", "5s"]);
}

/// Environment files often contain variables without a value.
#[test]
fn empty_variables_are_ignored() {
    let mut get = Command::new(KVRAFT);
    get.args(["get", "k", "--command-timeout", "300ms"]).env("KVRAFT_ENDPOINTS", "127.0.0.1:1");
    for name in ["COORD", "CACERT", "CERT", "KEY", "USER", "PASSWORD", "INSECURE_SKIP_TLS_VERIFY"] {
        get.env(format!("KVRAFT_{name}"), "");
    }
    assert_rejected(&get.output().unwrap(), &["No server responds"]);
    // A non-empty value is not ignored: it enables TLS. The command still fails, because no server
    // listens on the port.
    get.env("KVRAFT_INSECURE_SKIP_TLS_VERIFY", "1");
    assert_rejected(&get.output().unwrap(), &["127.0.0.1:1"]);
}

#[test]
fn port_in_use_is_reported() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let data = folder("bad-input-port").join("data");
    let server = command(&data).args(["--set", &format!("listen-client={address}")]).output();
    assert_rejected(&server.unwrap(), &["cannot listen for clients", &address]);
    let server = command(&data).args(["--set", &format!("listen-peer={address}")]).output();
    assert_rejected(&server.unwrap(), &["cannot listen for peers", &address]);
    let port = address.rsplit(':').next().unwrap();
    assert_rejected(&run(&["cluster", "--base-port", port]), &[port, "--base-port"]);
}

#[test]
fn unusable_directory_is_reported() {
    let root = folder("bad-input-directory");
    let file = root.join("file");
    fs::write(&file, "x").unwrap();
    let below = file.join("data");
    let name = below.to_str().unwrap();
    assert_rejected(&command(&below).output().unwrap(), &[name]);
    assert_rejected(&run(&["cluster", "--data-dir", name]), &[name]);
    assert_rejected(&run(&["log", name]), &[name]);
    // Not even root can create a directory in `/proc`.
    assert_rejected(&command(Path::new("/proc/kvraft")).output().unwrap(), &["/proc/kvraft"]);
    // Unrelated files are not mistaken for a cluster's data.
    let name = root.to_str().unwrap();
    assert_rejected(
        &run(&["cluster", "--data-dir", name]),
        &[name, "was not created by `kvraft cluster`"],
    );
    assert_rejected(&run(&["log", name]), &[name]);
}

#[test]
fn foreign_and_newer_directories_are_rejected() {
    let data = populated("bad-input-foreign");
    let name = data.to_str().unwrap();
    let other = command(&data).args(["--cluster-id", "7"]).output().unwrap();
    let stored = kvraft_server::read_identity(&data).unwrap().unwrap().cluster.0;
    assert_rejected(&other, &[name, &format!("cluster {stored}"), "member 1 of cluster 7."]);
    let other = command(&data).args(["--member", "2"]).output().unwrap();
    assert_rejected(&other, &[name, "member 1", "member 2"]);

    let identity = data.join("identity");
    let bytes = fs::read(&identity).unwrap();
    flip(&identity, 30);
    assert_rejected(&command(&data).output().unwrap(), &[name, "identity", "checksum"]);
    fs::write(&identity, &bytes[..10]).unwrap();
    assert_rejected(&command(&data).output().unwrap(), &[name, "identity"]);
    // Fake an identity file from a newer release: set the format version and the minimum reader
    // version, which follow the magic number, to 9. Then recompute the trailing checksum.
    let mut newer = bytes[..bytes.len() - 4].to_vec();
    newer[8..16].copy_from_slice(&[9, 0, 0, 0, 9, 0, 0, 0]);
    let sum = kvraft_base::checksum(&newer);
    newer.extend(sum.to_le_bytes());
    fs::write(&identity, newer).unwrap();
    assert_rejected(&command(&data).output().unwrap(), &[name, "identity", "format version 9"]);

    fs::write(&identity, bytes).unwrap();
    let server = Server::start(&data);
    assert_eq!(server.run(&["get", "key-9"]).stdout, b"key-9\nvalue\n");
    let second = command(&data).output().unwrap();
    assert_rejected(&second, &[name, "another process"]);
}

/// `kvraft log` names the damaged journal file, and the server rejects reads instead of serving
/// incomplete data.
#[test]
fn damaged_journal_is_reported() {
    let data = populated("bad-input-damage");
    let path = segment(&data);
    let at = fs::read(&path).unwrap().windows(5).position(|bytes| bytes == b"key-3").unwrap();
    flip(&path, at);
    let log = run(&["log", data.to_str().unwrap()]);
    assert_eq!(log.status.code(), Some(1));
    let printed = String::from_utf8_lossy(&log.stdout);
    let file = path.file_name().unwrap().to_str().unwrap();
    assert!(printed.contains("DAMAGED") && printed.contains(file), "{printed}");
    assert!(printed.contains("Put(key-9,value)"), "later entries are printed: {printed}");

    // A single server has no peer to repair its journal from, so it exits instead of serving
    // partial data. Destroy the table too: on a slow machine, the damaged entry may already be
    // checkpointed there, and the server would not need the journal's copy.
    fs::write(data.join("table"), [0; 1000]).unwrap();
    let start = command(&data).output().unwrap();
    assert_eq!(start.status.code(), Some(1));
    let printed = String::from_utf8_lossy(&start.stderr);
    let advice = format!("kvraft export salvaged.db --data-dir {} --salvage", data.display());
    assert!(printed.contains(file) && printed.contains(&advice), "{printed}");
}

/// The damaged file is set aside, and the table is rebuilt from the journal.
#[test]
fn truncated_table_is_rebuilt() {
    let data = populated("bad-input-table");
    let table = data.join("table");
    let bytes = fs::read(&table).unwrap();
    for length in [1000, bytes.len() / 2, bytes.len() - 1] {
        fs::write(&table, &bytes[..length]).unwrap();
        let server = Server::start(&data);
        assert_eq!(server.run(&["get", "key-9"]).stdout, b"key-9\nvalue\n");
        drop(server);
        assert!(fs::read(data.join("table.damaged")).unwrap() == bytes[..length], "{length}");
    }
}

/// On a full disk, simulated by a file size limit, the server exits and names the file. Once there
/// is space, every acknowledged write is present.
#[test]
fn full_disk_stops_the_server_without_data_loss() {
    let data = populated("bad-input-full");
    let limit = fs::metadata(segment(&data)).unwrap().len().div_ceil(512).max(4096);
    let script = format!("trap '' XFSZ; ulimit -f {limit}; exec \"$@\"");
    let plain = command(&data);
    let mut limited = Command::new("sh");
    limited.args(["-c", &script, "sh"]).arg(plain.get_program()).args(plain.get_args());
    limited.args(["--set", "limits.journal-segment-size=1GiB"]).stdin(Stdio::null());
    let mut server = Server::start_command(&mut limited);
    let value = "v".repeat(100_000);
    let mut acknowledged = 0;
    let failure = loop {
        let put = server.run(&["put", &format!("more-{acknowledged}"), &value]);
        if !put.status.success() {
            break put;
        }
        acknowledged += 1;
        assert!(acknowledged < 5_000, "the limit was never reached");
    };
    assert_rejected(&failure, &["error:"]);
    let ended = server.running.child.wait().unwrap();
    assert_eq!(ended.code(), Some(1), "a server that cannot write must exit");

    let server = Server::start(&data);
    let count = server.run(&["get", "more-", "--prefix", "--count-only"]).stdout;
    let count: u64 = String::from_utf8_lossy(&count).trim().parse().unwrap();
    // The last put may have been written but not acknowledged.
    assert!((acknowledged..=acknowledged + 1).contains(&count), "{count} of {acknowledged}");
    assert_eq!(server.run(&["get", "key-9"]).stdout, b"key-9\nvalue\n");
}

#[test]
fn configuration_errors_name_file_and_key() {
    let root = folder("bad-input-configuration");
    let path = root.join("server.toml");
    let good = success(&run(&["server", "--print-config", "--data-dir", "data"]));
    let name = path.to_str().unwrap();
    let cases = [
        (good.replace("heartbeat-interval", "heartbeat"), "did you mean `heartbeat-interval`?"),
        (good.replace("\"100ms\"", "\"3 parsecs\""), "\"3 parsecs\" is not a duration"),
        (good.replace("\"64MiB\"", "\"64M\""), "\"64M\" is ambiguous"),
        (good.replace("\"100ms\"", "\"900ms\""), "heartbeat-interval = 900ms"),
        (good.replace("127.0.0.1:2379", "localhost"), "listen-client"),
        (good.replace("\"info\"", "\"inof\""), "\"inof\" is not a level; expected error, warn"),
        ("=".to_owned(), "line 1"),
    ];
    for (text, expected) in cases {
        fs::write(&path, text).unwrap();
        assert_rejected(&run(&["server", "--config", name]), &[name, expected]);
    }
    assert_rejected(&run(&["coord", "--config", name]), &[name, "line 1"]);
    fs::write(&path, b"= \xff").unwrap();
    assert_rejected(&run(&["sim", "--plan", name]), &[name, "not UTF-8 at byte 2"]);
    assert_rejected(&run(&["chaos", "--duration", "11m"]), &["at most 10m"]);
    assert_rejected(&run(&["server", "--config", "/nowhere.toml"]), &["/nowhere.toml"]);
    assert_rejected(&run(&["server", "--set", "limits.x=1"]), &["--set", "limits.x=1"]);
    assert_rejected(
        &run(&["server", "--heartbeat-interval", "3x"]),
        &["--heartbeat-interval", "3x"],
    );
    assert_rejected(
        &run(&["server", "--log-level", "a=b=c", "--data-dir", name]),
        &["log level", "a=b=c"],
    );
    let misspelt = &["log level", "\"verbose\" is not a level"];
    assert_rejected(&run(&["server", "--log-level", "verbose"]), misspelt);
    assert_rejected(&run(&["server", "--set", "log-level=verbose"]), misspelt);
    assert_rejected(&run(&["cluster", "-n", "8"]), &["8", "1..=7"]);
    assert_eq!(run(&["fly"]).status.code(), Some(2));
}

/// An invalid plan is rejected with the offending line and word. A valid plan replays to the same
/// result.
#[test]
fn plans_are_validated() {
    let root = folder("bad-input-plan");
    let path = root.join("run.plan");
    let name = path.to_str().unwrap();
    let hash = |output: &Output| {
        let text = String::from_utf8(output.stdout.clone()).unwrap();
        text.lines().find(|line| line.starts_with("trace hash")).unwrap().to_owned()
    };
    let drawn = run(&["sim", "--seed", "7", "--ops-max", "5", "--write-plan", name]);
    assert_eq!(hash(&drawn), hash(&run(&["sim", "--plan", name])));
    let good = fs::read_to_string(&path).unwrap();
    for (text, expected) in [
        (good.replace("home", "hone"), "not home, after or reserve: hone"),
        (format!("{good}at 1s explode 1\n"), "no such fault: explode"),
        (format!("{good}set sail\n"), "set NAME VALUE"),
    ] {
        fs::write(&path, text).unwrap();
        let output = run(&["sim", "--plan", name]);
        assert_rejected(&output, &[name, "line ", expected]);
        assert_eq!(output.status.code(), Some(2));
    }
    assert_rejected(&run(&["sim", "--plan", "/nowhere.plan"]), &["/nowhere.plan"]);
}

/// Input files are rejected at their size limit. The inputs are `/dev/zero`, which never ends, and
/// a sparse file that exceeds every limit.
#[test]
fn oversized_input_is_rejected() {
    let root = folder("oversized");
    let sparse = root.join("sparse");
    let data = root.join("data");
    fs::File::create(&sparse).unwrap().set_len(5 << 30).unwrap();
    let sparse = sparse.to_str().unwrap();
    let data = data.to_str().unwrap();
    let client = ["get", "key", "--endpoints", "127.0.0.1:1"];
    for (arguments, limit) in [
        (&["server", "--data-dir", data, "--config", "/dev/zero"][..], "4 MiB"),
        (&["coord", "--config", "/dev/zero"], "4 MiB"),
        (&["etcd", "--log-format=console", "--config-file", "/dev/zero"], "4 MiB"),
        (&[&client[..], &["--cacert", sparse]].concat(), "64 MiB"),
        (&["sim", "--plan", sparse], "64 MiB"),
        (&["check", sparse], "1024 MiB"),
        (&["trace", "verify", sparse], "1024 MiB"),
        (&["trace", "verify", "/dev/zero"], "256 MiB"),
    ] {
        assert_rejected(&run(arguments), &["input is larger than", limit]);
    }
    fs::remove_file(sparse).unwrap();

    let mut command = Command::new(KVRAFT);
    command.args(client).args(["--user", "name"]).stdin(fs::File::open("/dev/zero").unwrap());
    assert_rejected(&command.output().unwrap(), &["the limit for a password"]);
}
