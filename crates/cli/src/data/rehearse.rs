//! `kvraft rehearse`: restores a backup into a temporary server, and reads it as root.
//!
//! Invariants:
//! - the backup is only read;
//! - the server has a new cluster id, listens on loopback, and knows no other server;
//! - its certificate comes from a CA that exists only in this process. So production and the
//!   rehearsal reject each other, and other users of the machine cannot read the keys;
//! - the command inherits no variable that leads to another cluster or to a bucket.

use std::{
    env,
    ffi::OsString,
    fs,
    net::{Ipv4Addr, TcpListener},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use kvraft_backup::RestoreOptions;
use kvraft_base::Revision;
use kvraft_bootstrap::{Bootstrap, Running};
use kvraft_client::{Client, proto::etcdserverpb::RangeRequest};
use kvraft_keyspace::{Pages, prefix_bounds};
use kvraft_migrate::{
    read_header,
    restore::{self, Options, RestorePoint, parse_time},
};
use kvraft_server::ConfigFile;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::Terminal;
use crate::{
    common::{cancel::cancel_on, signals::Stop, tls_args::ClientTls},
    output::print,
};

/// The first request waits until the server has loaded its data.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
const CA_FILE: &str = "ca.crt";
const CERT_FILE: &str = "root.crt";
const KEY_FILE: &str = "root.key";

/// Test a backup: restore it into a temporary server, and read all keys
///
/// The server keeps its data in TMPDIR, and accepts only a certificate for root that is created for
/// this run. It contacts no other server, and the backup is only read. At the end, the server stops
/// and its data is deleted.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft rehearse ./backups
  kvraft rehearse s3://backups/prod --at 2026-12-20T14:05:00Z -- kvraft get config
  kvraft rehearse monday.db -- bash")]
pub(crate) struct RehearseArgs {
    /// A backup, as a path or s3://BUCKET/NAME
    backup: PathBuf,
    /// For a continuous backup: restore the last revision before this time, such as
    /// 2026-12-20T14:05:00+01:00
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "revision")]
    at: Option<u64>,
    /// For a continuous backup: restore this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// For a continuous backup: use the nearest known users and roles if the exact ones are unknown
    #[arg(long)]
    approximate_auth: bool,
    /// A command to run before the server stops. Variables direct kvraft and etcdctl to that server
    #[arg(last = true)]
    command: Vec<OsString>,
}

pub(crate) async fn run(args: RehearseArgs) -> Result<()> {
    let mut signals = Stop::listen().and_hangup();
    let stop = cancel_on(async move { signals.recv().await });
    let mut folder = tempfile::Builder::new();
    folder.prefix("kvraft-rehearsal-").permissions(fs::Permissions::from_mode(0o700));
    let folder = folder.tempdir().context("cannot create a folder in TMPDIR")?;
    let path = std::path::absolute(folder.path())?;
    tokio::task::block_in_place(|| restore(&args, &path.join("data"), &stop))?;
    write_certificates(&path)?;
    let running = start(&path).await?;
    let endpoint = format!("https://{}", running.server().local_addr());
    let checks = async {
        let _stop_server = stop.clone().drop_guard();
        let outcome = stop.run_until_cancelled(check(&args.command, &endpoint, &path)).await;
        outcome.context("the rehearsal was interrupted")?
    };
    let serving = async {
        let _stop_checks = stop.clone().drop_guard();
        running.run_until(stop.cancelled()).await
    };
    let (served, checked) = tokio::join!(serving, checks);
    served.context("the restored server has failed")?;
    checked?;
    folder.close().with_context(|| format!("cannot delete {}", path.display()))
}

fn restore(args: &RehearseArgs, data_dir: &Path, stop: &CancellationToken) -> Result<()> {
    let revision = args.revision.map(Revision).map(RestorePoint::Revision);
    let options = Options {
        point: args.at.map(RestorePoint::Time).or(revision),
        approximate_auth: args.approximate_auth,
        revisions: RestoreOptions::default(),
        // No client has seen this cluster, and the history shows earlier values.
        raises_revision: false,
        skip_wal: false,
        skip_v2: false,
        skip_hash_check: false,
        allow_corrupt: false,
    };
    let cluster = restore::new_cluster(data_dir, None, None, &[], "rehearsal")?;
    let terminal = Terminal { abort: stop.clone(), ..Terminal::default() };
    let report = restore::rehearse(&args.backup, data_dir, &cluster, &options, &terminal)?;
    print(report.notes.as_bytes())
}

/// Writes a certificate that serves the server and root. The CA's key is not kept.
fn write_certificates(folder: &Path) -> Result<()> {
    let mut authority = CertificateParams::default();
    authority.distinguished_name.push(DnType::CommonName, "rehearsal CA");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    let mut root = CertificateParams::new([Ipv4Addr::LOCALHOST.to_string()])?;
    root.distinguished_name.push(DnType::CommonName, "root");
    let key = KeyPair::generate()?;
    fs::write(folder.join(CA_FILE), authority.pem())?;
    fs::write(folder.join(CERT_FILE), root.signed_by(&key, &authority)?.pem())?;
    Ok(fs::write(folder.join(KEY_FILE), key.serialize_pem())?)
}

async fn start(folder: &Path) -> Result<Running> {
    let client = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let peer = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut file = ConfigFile::alone(folder.join("data"), client.local_addr()?, peer.local_addr()?);
    file.cert_file = Some(folder.join(CERT_FILE));
    file.key_file = Some(folder.join(KEY_FILE));
    file.trusted_ca_file = Some(folder.join(CA_FILE));
    file.client_cert_auth = true;
    file.peer_cert_file.clone_from(&file.cert_file);
    file.peer_key_file.clone_from(&file.key_file);
    file.peer_trusted_ca_file.clone_from(&file.trusted_ca_file);
    drop((client, peer));
    Ok(Bootstrap::new(file)?.start().await?)
}

async fn check(command: &[OsString], endpoint: &str, folder: &Path) -> Result<()> {
    let [ca, cert, key] = [CA_FILE, CERT_FILE, KEY_FILE].map(|name| Some(folder.join(name)));
    let builder = ClientTls::from_files(ca, cert, key).apply(Client::builder());
    let client = builder.endpoints([endpoint]).request_timeout(REQUEST_TIMEOUT).build()?;
    let count = read_keys(&client).await.context("cannot read the restored keys")?;
    print(
        format!("The backup is restored, and its server works. Keys read: {count}.\n").as_bytes(),
    )?;
    let Some((program, arguments)) = command.split_first() else { return Ok(()) };
    let mut child = Command::new(program);
    for (name, _) in env::vars_os() {
        let starts_with = |prefix: &&str| name.as_encoded_bytes().starts_with(prefix.as_bytes());
        if ["KVRAFT_", "ETCDCTL_", "AWS_"].iter().any(starts_with) {
            child.env_remove(&name);
        }
    }
    for client in ["KVRAFT", "ETCDCTL"] {
        child.env(format!("{client}_ENDPOINTS"), endpoint);
        for (name, file) in [("CACERT", CA_FILE), ("CERT", CERT_FILE), ("KEY", KEY_FILE)] {
            child.env(format!("{client}_{name}"), folder.join(file));
        }
    }
    let status = child.args(arguments).kill_on_drop(true).status().await;
    let status = status.with_context(|| format!("cannot run {}", program.display()))?;
    ensure!(status.success(), "{} has failed: {status}", program.display());
    Ok(())
}

/// Reads every key with its value, and returns their number.
async fn read_keys(client: &Client) -> Result<u64> {
    let revision = read_header(client).await?.revision;
    let (key, range_end) = prefix_bounds(&bytes::Bytes::new());
    let all = RangeRequest { key, range_end, revision, ..RangeRequest::default() };
    let mut pages = Pages::of_cluster(client, all, "repeat the rehearsal");
    let mut count = 0;
    while pages.next().await?.is_some() {
        count += 1;
    }
    Ok(count)
}
