//! Data and requests that several tests share.

use std::{fs, io, path::Path, process::Command};

use flate2::read::GzDecoder;
use kvraft_harness::{files_below, repository_path};
use kvraft_http::Request;
use kvraft_launcher::Guard;

use crate::nodes::{KVRAFT, Node, spawn};

/// The samples of one data directory, and their paths in its folder `member`.
type EtcdData = [(&'static str, &'static str)];

pub(crate) const ETCD_3_7: &EtcdData =
    &[("etcd-3.7/snapshot.db.gz", "snap/db"), ("etcd-3.7/log.wal.gz", "wal/0.wal")];

/// This data also has keys of the v2 API.
pub(crate) const ETCD_3_4: &EtcdData = &[
    ("etcd-3.4/db.gz", "snap/db"),
    ("etcd-3.4/log.wal.gz", "wal/0.wal"),
    ("etcd-3.4/store.snap.gz", "snap/9.snap"),
];

/// Decompresses a file of `testdata`.
pub(crate) fn unpack(sample: &str, to: &Path) {
    let packed = fs::File::open(repository_path("testdata").join(sample)).unwrap();
    fs::create_dir_all(to.parent().unwrap()).unwrap();
    io::copy(&mut GzDecoder::new(packed), &mut fs::File::create(to).unwrap()).unwrap();
}

/// Writes files of the data directory of an etcd cluster of one.
pub(crate) fn write_etcd_data(samples: &EtcdData, data: &Path) {
    for (sample, path) in samples {
        unpack(sample, &data.join("member").join(path));
    }
}

/// Flips one bit of `text` in the first file of `folder` that contains it.
pub(crate) fn flip_bit(folder: &Path, text: &str) {
    for path in files_below(folder).unwrap() {
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(text.len()).position(|it| it == text.as_bytes()) {
            bytes[at] ^= 4;
            return fs::write(path, bytes).unwrap();
        }
    }
    panic!("no file in {} contains {text}", folder.display());
}

/// Raises the alarm `CORRUPT` for `member`, through `node`.
pub(crate) fn raise_corrupt_alarm(node: &Node, member: &Node) {
    let id = &member.status()["header"]["member_id"];
    let body = format!(r#"{{"action":"ACTIVATE","alarm":"CORRUPT","memberID":"{id}"}}"#);
    node.request(&format!("POST /v3/maintenance/alarm {body}"));
}

pub(crate) fn fetch_metrics(address: &str) -> Result<String, kvraft_http::Error> {
    Ok(Request::new(address, "GET /metrics", "").send_blocking()?.body)
}

/// Starts `kvraft ui --write` with further flags, and returns its URL.
pub(crate) fn open_page(node: &Node, flags: &[&str]) -> (Guard, String) {
    let log = node.data.with_extension("ui");
    let page = spawn(Command::new(KVRAFT).args(["ui", "--write"]).args(flags), &log);
    let printed = node.wait_for_text("Ctrl-C", || fs::read_to_string(&log).unwrap());
    let url = printed.split_whitespace().find(|word| word.starts_with("http://")).unwrap();
    (page, url.to_owned())
}

/// Calls a method of the API of the page at `url`, and returns the response's body.
pub(crate) fn call_page(url: &str, method: &str, body: &str) -> String {
    let (host, token) = url.strip_prefix("http://").unwrap().split_once('/').unwrap();
    Request::new(host, &format!("POST /{token}api/{method}"), body).send_blocking().unwrap().body
}
