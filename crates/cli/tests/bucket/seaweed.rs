//! A SeaweedFS server on the loopback address, with the bucket `backups`.

use std::{fs, io, net::TcpStream, path::Path, process::Command};

use kvraft_launcher::{Guard, Log};

use crate::{evidence::wait_for, http};

pub(crate) const KEYS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "test-key"), ("AWS_SECRET_ACCESS_KEY", "test-secret")];

pub(crate) struct Seaweed {
    pub(crate) s3_port: u16,
    filer_port: u16,
    _running: Guard,
}

impl Seaweed {
    pub(crate) fn start(folder: &Path) -> Self {
        fs::create_dir_all(folder).unwrap();
        let first = kvraft_ports::free_ports(8).unwrap();
        let mut command = Command::new("weed");
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).envs(KEYS);
        command.current_dir(folder).args(
            "-logtostderr server -dir=. -s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 \
             -master.telemetry=false -master.peers=none -s3.port.iceberg=0 -volume.max=100 \
             -volume.minFreeSpace=0 -filer.localSocket=filer.sock -s3.localSocket=s3.sock"
                .split(' '),
        );
        for (part, port) in ["s3", "filer", "master", "volume"].iter().zip(first..) {
            command
                .args([format!("-{part}.port={port}"), format!("-{part}.port.grpc={}", port + 4)]);
        }
        let mut log = Log::new(folder.join("weed.log"));
        let running = Guard::logged(&mut command, log.open().unwrap());
        let running = running.expect("SeaweedFS's `weed` must be on the PATH");
        let server = Self { s3_port: first, filer_port: first + 1, _running: running };
        wait_for(&log, || {
            let ready = TcpStream::connect(("127.0.0.1", first));
            ready.and_then(|_| server.request("PUT", "ready", b"1")).map_err(|it| it.to_string())
        });
        server
    }

    /// Accesses an object through the filer, which bypasses the code under test.
    pub(crate) fn request(&self, method: &str, key: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        http::request(self.filer_port, method, &format!("/buckets/backups/{key}"), body)
    }

    /// The keys below a prefix, sorted.
    pub(crate) fn list(&self, prefix: &str) -> Vec<String> {
        let page = self.request("GET", &format!("{prefix}/?limit=10000"), b"").unwrap();
        let page: serde_json::Value = serde_json::from_slice(&page).unwrap();
        let paths = page["Entries"].as_array().unwrap().iter().map(|it| it["FullPath"].as_str());
        paths.map(|path| path.unwrap().replace("/buckets/backups/", "")).collect()
    }
}
