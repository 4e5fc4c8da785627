//! Finds the cluster to back up among the endpoints.
//!
//! The list of endpoints outlives machines, recoveries and restores. It can lead to the saved
//! cluster, to its successor, to a surviving member of a predecessor, and to foreign clusters.
//!
//! Invariants:
//! - the backup leaves the saved cluster only if no endpoint reaches a quorum of it;
//! - a [`Source`] connects only to servers that have its cluster id.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use kvraft_backup::{
    EtcdFile,
    archive::{Archive, Candidate, Evidence, InheritedKeys, Kinship, Rejection},
};
use kvraft_base::Revision;
use kvraft_client::{Builder, Client, ClusterIdentity, proto::etcdserverpb::RangeRequest};
use kvraft_keyspace::Pages;
use kvraft_replica::startup::time_of_revision;
use kvraft_server::{IdSalt, RealDisk, derived_id};
use tokio::task::spawn_blocking;

use super::key_value;
use crate::{
    Reporter,
    advice::{Command, Request},
    bucket::{BucketDisk, Store},
    file,
    location::Location,
    read_header,
};

/// The cluster that is backed up.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) cluster: u64,
    /// The saved cluster, if this one is its successor.
    pub(super) predecessor: Option<u64>,
    /// Builds clients that reject the servers of other clusters.
    pub(super) builder: Builder,
}

/// A server that responds.
struct Server {
    endpoint: String,
    client: Client,
    cluster: u64,
    /// The result of a linearizable read, or `None` without a quorum.
    revision: Option<Revision>,
}

/// Searches the endpoints for the cluster that belongs to the backup at `path`.
#[derive(Clone, Debug)]
pub(super) struct Finder {
    builder: Builder,
    endpoints: Vec<String>,
    path: PathBuf,
    /// The verdicts that this search has reported.
    rejected: BTreeMap<u64, Rejection>,
}

impl Finder {
    pub(super) fn new(builder: Builder, path: &Path) -> Result<Self> {
        let client = builder.clone().build()?;
        let endpoints = client.endpoints().map(|(_, name)| name.to_owned()).collect();
        Ok(Self { builder, endpoints, path: path.to_owned(), rejected: BTreeMap::new() })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Finds the source when the backup starts.
    pub(super) async fn find(mut self, reporter: &dyn Reporter) -> Result<Source> {
        let mut servers = self.probe().await;
        if servers.iter().all(|server| server.revision.is_none()) {
            // Unlike a probe, this read outlasts an election, and its error names the cause.
            let client = self.builder.clone().build()?;
            let header = read_header(&client).await?;
            let endpoint = client.preferred().to_owned();
            let revision = Some(Revision(header.revision));
            servers.push(Server { endpoint, client, cluster: header.cluster_id, revision });
        }
        let Some(saved) = saved_cluster(self.path.clone()).await? else {
            return Ok(self.source(only_cluster(&servers)?, None));
        };
        if let Some(successor) = self.successor_among(&servers, saved, reporter).await? {
            return Ok(successor);
        }
        ensure!(
            servers.iter().any(|server| server.cluster == saved),
            "{}: this is the backup of another cluster, {saved:x}. No endpoint leads to that \
             cluster or to its successor: check the endpoints, or use another folder or prefix",
            self.path.display()
        );
        Ok(self.source(saved, None))
    }

    /// Looks for the successor of the saved cluster while that is unavailable.
    pub(super) async fn find_successor(
        &mut self,
        saved: u64,
        reporter: &dyn Reporter,
    ) -> Result<Option<Source>> {
        let servers = self.probe().await;
        self.successor_among(&servers, saved, reporter).await
    }

    async fn successor_among(
        &mut self,
        servers: &[Server],
        saved: u64,
        reporter: &dyn Reporter,
    ) -> Result<Option<Source>> {
        if servers.iter().any(|server| server.cluster == saved && server.revision.is_some()) {
            return Ok(None);
        }
        let has_old_member = servers.iter().any(|server| server.cluster == saved);
        for server in servers {
            let Server { endpoint, cluster, revision: Some(revision), .. } = server else {
                continue;
            };
            // A verdict can take a pass over a base, so only one that may change is repeated.
            let earlier = self.rejected.get(cluster);
            if earlier.is_some_and(|earlier| *earlier != Rejection::OldMemberRuns || has_old_member)
            {
                continue;
            }
            let candidate = Candidate {
                cluster: *cluster,
                revision: *revision,
                existed_at_ms: time_of_revision(*revision),
                kinship: kinship(saved, *cluster),
                has_old_member,
            };
            let Err(rejection) = self.judge(candidate, &server.client).await? else {
                return Ok(Some(self.source(*cluster, Some(saved))));
            };
            self.rejected.insert(*cluster, rejection);
            reporter.warn(&format!(
                "{}: ignoring cluster {cluster:x} at {endpoint}, because {rejection}. To back up \
                 that cluster, use another folder or prefix",
                self.path.display()
            ));
        }
        Ok(None)
    }

    async fn judge(&self, candidate: Candidate, client: &Client) -> Result<Result<(), Rejection>> {
        let check = move |_: &Location<'_>, archive: &Archive| Ok(candidate.check(archive)?);
        let last = match read_archive(self.path.clone(), check).await? {
            Ok(last) => last,
            Err(rejection) => return Ok(Err(rejection)),
        };
        let keys = read_inherited_keys(client, last).await?;
        Ok(candidate.check_keys(compare_keys(self.path.clone(), keys).await?))
    }

    fn source(&self, cluster: u64, predecessor: Option<u64>) -> Source {
        let identity = ClusterIdentity::new(cluster, [], false);
        let builder = self.builder.clone().expect_cluster(&identity, &self.endpoints);
        Source { cluster, predecessor, builder }
    }

    async fn probe(&self) -> Vec<Server> {
        let probes = self.endpoints.iter().map(|endpoint| self.probe_one(endpoint));
        join_all(probes).await.into_iter().flatten().collect()
    }

    async fn probe_one(&self, endpoint: &str) -> Option<Server> {
        // With its own client, the server also receives the login.
        let client = self.builder.clone().endpoints([endpoint]).build().ok()?;
        let (id, _) = client.endpoints().next()?;
        let status = client.status(id).await.ok()?;
        let cluster = status.header?.cluster_id;
        let revision = match status.leader {
            0 => None,
            _ => client.linearizable_revision(id).await.ok().map(Revision),
        };
        Some(Server { endpoint: endpoint.to_owned(), client, cluster, revision })
    }
}

/// The cluster for a new backup. At least one of `servers` has a quorum.
fn only_cluster(servers: &[Server]) -> Result<u64> {
    let serving = || servers.iter().filter(|server| server.revision.is_some());
    let clusters: BTreeSet<u64> = serving().map(|server| server.cluster).collect();
    if let (Some(cluster), 1) = (clusters.first(), clusters.len()) {
        return Ok(*cluster);
    }
    let describe = |server: &Server| format!("{} to {:x}", server.endpoint, server.cluster);
    let found: Vec<_> = serving().map(describe).collect();
    bail!(
        "the endpoints belong to different clusters ({}): list those of one cluster",
        found.join(", ")
    )
}

fn kinship(saved: u64, other: u64) -> Kinship {
    let has_same_token = |id| IdSalt::between(id, other).is_some();
    // The ids of clusters without a token, and with etcd's default one.
    let defaults = [1, derived_id("etcd-cluster", "")];
    if !has_same_token(saved) {
        Kinship::Unrelated
    } else if defaults.into_iter().any(has_same_token) {
        Kinship::DefaultToken
    } else {
        Kinship::SameToken
    }
}

/// The id of the cluster that the backup has saved last, or `None` for a new backup.
async fn saved_cluster(path: PathBuf) -> Result<Option<u64>> {
    let read = move || match Store::open(&path)? {
        Some(store) => Ok(BucketDisk::inspect(&store)?.and_then(|disk| disk.cluster)),
        None if file::metadata(&path)?.is_some_and(|found| found.is_dir()) => {
            Ok(Archive::open(&RealDisk::inspect(&path)?)?.cluster()?)
        }
        None => Ok(None),
    };
    spawn_blocking(read).await?
}

/// Samples the cluster's keys that were created up to `last`.
pub(super) async fn read_inherited_keys(client: &Client, last: Revision) -> Result<InheritedKeys> {
    let revision = read_header(client).await?.revision;
    let all =
        RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
    let mut pages = Pages::of_cluster(client, all, "start the backup again");
    let mut keys = InheritedKeys::new(last);
    while !keys.is_full()
        && let Some(pair) = pages.next().await?
    {
        keys.add(&key_value(pair));
    }
    Ok(keys)
}

/// Compares a sample with the backup at `path`, which it only reads.
pub(super) async fn compare_keys(path: PathBuf, keys: InheritedKeys) -> Result<Evidence> {
    let compare = move |location: &Location<'_>, archive: &Archive| {
        let Some(chosen) = keys.choose(archive)? else { return Ok(Evidence::Inconclusive) };
        let source = location.source(Some(chosen.base()), &())?;
        let base = EtcdFile::open(&*source.file)?;
        // Damage must not look like a difference.
        source.verify_checksum(&base, &())?;
        Ok(keys.compare(base, &chosen)?)
    };
    read_archive(path, compare).await.context("comparing the cluster's keys with the saved ones")
}

async fn read_archive<T: Send + 'static>(
    path: PathBuf,
    read: impl FnOnce(&Location<'_>, &Archive) -> Result<T> + Send + 'static,
) -> Result<T> {
    let open_and_read = move || {
        let request = Request { command: Command::Verify, path: &path, point: None };
        let location = Location::open(request)?;
        let archive = location.archive.as_ref().context("the backup's files are missing")?;
        read(&location, archive).with_context(|| location.describe())
    };
    spawn_blocking(open_and_read).await?
}
