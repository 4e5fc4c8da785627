//! An S3 server on the loopback address, with a new bucket.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use kvraft_launcher::{Guard, Log};

use crate::{evidence::wait_for, nodes::combined};

const KEY: &str = "test-key";
const SECRET: &str = "test-secret";
pub(crate) const KEYS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", KEY), ("AWS_SECRET_ACCESS_KEY", SECRET)];
const VERSIONING: &[u8] =
    b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";

pub(crate) struct Store {
    pub(crate) port: u16,
    pub(crate) bucket: String,
    folder: PathBuf,
    _running: Option<Guard>,
}

impl Store {
    pub(crate) fn start(folder: &Path) -> Self {
        fs::create_dir_all(folder).unwrap();
        let kind = env::var("KVRAFT_TEST_STORE").unwrap_or_else(|_| "seaweedfs".into());
        let first = kvraft_ports::free_ports(8).unwrap();
        let (port, command) = match &*kind {
            "seaweedfs" => (first, Some(seaweedfs(first))),
            "minio" => (first, Some(minio(first))),
            port => (port.parse().expect("KVRAFT_TEST_STORE is seaweedfs, minio or a port"), None),
        };
        let mut log = Log::new(folder.join("store.log"));
        let running = command.map(|mut command| {
            let running = Guard::logged(command.current_dir(folder), log.open().unwrap());
            running.expect("the store's program must be on the PATH")
        });
        let bucket = format!("backups-{:x}", kvraft_server::random_u64());
        let store = Self { port, bucket, folder: folder.into(), _running: running };
        wait_for(&log, || {
            let created = store.request("PUT", "", b"");
            store.request("PUT", "ready", b"1").map_err(|error| format!("{created:?}, {error}"))
        });
        if kind == "minio" {
            store.request("PUT", "?versioning=", VERSIONING).unwrap();
        }
        store
    }

    /// Sends a request with curl, which bypasses the code under test. `[1-9]` in a key repeats it.
    pub(crate) fn request(&self, method: &str, key: &str, body: &[u8]) -> Result<Vec<u8>, String> {
        let mut curl = program("curl");
        curl.args(["-q", "-sS", "--fail-with-body", "--fail-early", "-X", method]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &format!("{KEY}:{SECRET}")]);
        curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        if method == "PUT" {
            fs::write(self.folder.join("body"), body).unwrap();
            curl.args(["-H", "content-type: application/octet-stream", "--data-binary", "@body"]);
        }
        curl.arg(format!("http://127.0.0.1:{}/{}/{key}", self.port, self.bucket));
        let output = curl.current_dir(&self.folder).output().expect("curl must be on the PATH");
        if output.status.success() { Ok(output.stdout) } else { Err(combined(&output)) }
    }

    /// The first 1,000 keys that begin with `start`, sorted.
    pub(crate) fn list(&self, start: &str) -> Vec<String> {
        let query = format!("?list-type=2&prefix={}", start.replace('/', "%2F"));
        let page = String::from_utf8(self.request("GET", &query, b"").unwrap()).unwrap();
        page.split("<Key>").skip(1).map(|it| it.split_once('<').unwrap().0.to_owned()).collect()
    }
}

fn program(name: &str) -> Command {
    let mut command = Command::new(name);
    command.env_clear().env("PATH", env::var_os("PATH").unwrap());
    command
}

fn seaweedfs(first_port: u16) -> Command {
    let mut command = program("weed");
    command.envs(KEYS).args(
        "-logtostderr server -dir=. -s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 \
         -master.telemetry=false -master.peers=none -s3.port.iceberg=0 -volume.max=100 \
         -volume.minFreeSpace=0 -filer.localSocket=filer.sock -s3.localSocket=s3.sock"
            .split(' '),
    );
    for (part, port) in ["s3", "filer", "master", "volume"].iter().zip(first_port..) {
        command.args([format!("-{part}.port={port}"), format!("-{part}.port.grpc={}", port + 4)]);
    }
    command
}

fn minio(port: u16) -> Command {
    let mut command = program("minio");
    command.envs([("MINIO_ROOT_USER", KEY), ("MINIO_ROOT_PASSWORD", SECRET), ("HOME", ".")]);
    command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off"), ("MINIO_CI_CD", "1")]);
    command.args(["server", "--address", &format!("127.0.0.1:{port}"), "./data"]);
    command
}
