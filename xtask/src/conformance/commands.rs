//! Checks the output and errors of `etcdctl` for keys, transactions and endpoints.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cluster::{Cluster, etcdctl};
use crate::run::{expect_refusal, output};

/// Runs the commands one after the other on a new cluster.
pub(crate) fn conform(cluster: &mut Cluster) -> Result<()> {
    put_get_del(cluster)?;
    txn(cluster)?;
    compaction(cluster)?;
    endpoints(cluster)?;
    refusals(cluster)
}

/// Runs `etcdctl` and compares its output, ignoring leading and trailing whitespace.
fn expect(cluster: &Cluster, arguments: &[&str], expected: &str) -> Result<()> {
    let printed = cluster.etcdctl(arguments)?;
    let command = arguments.join(" ");
    ensure!(printed.trim() == expected, "{command}: expected {expected:?}, got {printed:?}");
    Ok(())
}

fn refused(cluster: &Cluster, arguments: &[&str], text: &str) -> Result<()> {
    expect_refusal(cluster.etcdctl(arguments), arguments, text)
}

fn put_get_del(cluster: &Cluster) -> Result<()> {
    expect(cluster, &["get", "missing"], "")?;
    for (key, value) in [("a", "1"), ("ab", "2"), ("b", "3")] {
        expect(cluster, &["put", key, value], "OK")?;
    }
    expect(cluster, &["get", "a"], "a\n1")?;
    expect(cluster, &["get", "--prefix", "a"], "a\n1\nab\n2")?;
    expect(cluster, &["get", "a", "c", "--order=DESCEND", "--limit=2"], "b\n3\nab\n2")?;
    expect(cluster, &["get", "--prefix", "", "--keys-only"], "a\n\nab\n\nb")?;
    expect(cluster, &["put", "--prev-kv", "a", "4"], "OK\na\n1")?;
    expect(cluster, &["del", "--prev-kv", "ab"], "1\nab\n2")?;
    expect(cluster, &["del", "ab"], "0")?;
    let answer = cluster.ask(&["get", "a"])?;
    let pair = &answer["kvs"][0];
    ensure!(
        (&pair["create_revision"], &pair["mod_revision"], &pair["version"])
            == (&Value::from(2), &Value::from(5), &Value::from(2)),
        "a new store is at revision 1 and each write adds one: {answer}"
    );
    expect(cluster, &["get", "a", "--rev=2"], "a\n1")
}

/// Runs a transaction that `etcdctl` reads from its input.
fn run_txn(cluster: &Cluster, script: &str) -> Result<String> {
    let mut file = tempfile::tempfile()?;
    std::io::Write::write_all(&mut file, script.as_bytes())?;
    std::io::Seek::rewind(&mut file)?;
    output(etcdctl(&cluster.endpoints()).arg("txn").stdin(file))
}

fn txn(cluster: &Cluster) -> Result<()> {
    let script = "value(\"a\") = \"4\"\n\nput a 5\nget b\n\nput a 6\n\n";
    for (outcome, line) in [("SUCCESS", "b\n3"), ("FAILURE", "OK")] {
        let printed = run_txn(cluster, script)?;
        ensure!(printed.starts_with(outcome) && printed.contains(line), "txn: {printed:?}");
    }
    expect(cluster, &["get", "a"], "a\n6")
}

fn compaction(cluster: &Cluster) -> Result<()> {
    let answer = cluster.ask(&["get", "a"])?;
    let revision = answer["header"]["revision"].as_u64().context("header.revision")?.to_string();
    expect(cluster, &["compaction", &revision], &format!("compacted revision {revision}"))?;
    expect(cluster, &["get", "a"], "a\n6")?;
    refused(cluster, &["get", "a", "--rev=2"], "mvcc: required revision has been compacted")?;
    refused(cluster, &["get", "a", "--rev=999999"], "mvcc: required revision is a future revision")
}

fn endpoints(cluster: &Cluster) -> Result<()> {
    let status = cluster.ask(&["endpoint", "status"])?;
    let list = status.as_array().context("endpoint status is a list")?;
    let leaders: Vec<_> = list.iter().map(|one| one["Status"]["leader"].as_u64()).collect();
    ensure!(leaders.len() == 3, "a server is missing: {status}");
    ensure!(leaders.iter().all(|leader| *leader == leaders[0]), "two leaders: {status}");
    ensure!(cluster.members()?.len() == 3, "there are three members");
    cluster.equal_hashes()?;
    // An endpoint written as a URL produces an `:authority` that is invalid in HTTP/2.
    let urls = format!("http://{}", cluster.endpoints().replace(',', ",http://"));
    for words in ["endpoint status", "endpoint health", "endpoint hashkv", "member list", "get a"] {
        output(etcdctl(&urls).args(words.split(' ')))?;
    }
    Ok(())
}

fn refusals(cluster: &Cluster) -> Result<()> {
    refused(cluster, &["put", "", "x"], "key is not provided")?;
    let large = "x".repeat(100_000);
    let puts: String = (0..16).map(|n| format!("put k{n} {large}\n")).collect();
    let answer = run_txn(cluster, &format!("\n{puts}\n\n"));
    let error = answer.err().context("a request of 1.6 MB was accepted")?.to_string();
    ensure!(error.contains("request is too large"), "refused with another text: {error}");
    refused(cluster, &["lease", "revoke", "1"], "requested lease not found")?;
    refused(cluster, &["role", "get", "nobody"], "role name not found")
}
