//! Polls the cluster for its revision and for metadata changes.
//!
//! etcd and older kvraft servers lack `kvraft.v1.Backup`. For them, each poll assembles the whole
//! metadata from etcd's API, and changes between two polls are not ordered against revisions.

use std::{collections::BTreeMap, fmt, time::Duration};

use anyhow::{Context as _, Result};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use kvraft_backup::{EtcdFile, QuotaLimits};
use kvraft_base::{Index, LeaseId, Revision};
use kvraft_client::{Client, Error};
use kvraft_kv::{Accounts, AuthStatus, Metadata, MetadataContent, MetadataUpdate};
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use super::{
    Backup, TICK,
    bases::download,
    is_transient,
    source::{Finder, Source},
    wall_ms,
};
use crate::read_header;

/// The poll interval. It bounds the backup's lag and the precision of `restore --at`.
const INTERVAL: Duration = Duration::from_millis(100);
/// The poll interval without `kvraft.v1.Backup`. It is longer, because each poll lists all leases.
const FALLBACK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failed check of a possible successor, which can read a whole base.
const SEARCH_RETRY_INTERVAL: Duration = Duration::from_secs(15);
const LEASE_LOOKUPS_IN_FLIGHT: usize = 128;
/// Temporary file for a snapshot, which is the only way to read password hashes through etcd's API.
pub(super) const ACCOUNTS_FILE: &str = "accounts.part";

/// Fails if the user may not take backups. A [`Poller`] handles all other errors.
pub(super) async fn check_permission(client: &Client) -> Result<()> {
    match client.backup_metadata(0).await {
        Err(error @ Error::Refused { code: Code::PermissionDenied, .. }) => {
            Err(error).context("reading users, roles and leases")
        }
        _ => Ok(()),
    }
}

/// Reads the prefix quotas. etcd has none.
pub(super) async fn read_quotas(client: &Client) -> Result<QuotaLimits, Error> {
    match client.quotas().await {
        Ok(quotas) => Ok(quotas.into_iter().map(|it| (it.prefix, it.size_bytes_max)).collect()),
        Err(Error::Refused { code: Code::Unimplemented, .. }) => Ok(QuotaLimits::new()),
        Err(error) => Err(error),
    }
}

/// The result of one poll.
pub(super) struct Sample {
    pub(super) cluster: u64,
    pub(super) update: MetadataUpdate,
    /// The wall-clock time, read after the response, so every change in the update precedes it.
    pub(super) wall_ms: u64,
    /// The prefix quotas, which are read only once per [`TICK`].
    pub(super) quotas: Option<QuotaLimits>,
}

/// The error with which the backup of a cluster ends once its successor is found.
#[derive(Debug)]
pub(super) struct Replaced(pub(super) Box<Source>);

impl fmt::Display for Replaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {:x} has replaced the saved one", self.0.cluster)
    }
}

impl std::error::Error for Replaced {}

/// The search for a successor during one outage.
struct Search {
    finder: Finder,
    not_before: Instant,
}

impl Search {
    fn new(backup: &Backup) -> Self {
        Self { finder: backup.finder.clone(), not_before: Instant::now() }
    }

    async fn check(&mut self, backup: &Backup) -> Result<(), Replaced> {
        if Instant::now() < self.not_before {
            return Ok(());
        }
        match self.finder.find_successor(backup.source.cluster, &*backup.reporter).await {
            Ok(None) => {}
            Ok(Some(successor)) => return Err(Replaced(successor.into())),
            Err(error) => {
                backup.reporter.warn(&format!("cannot check a new cluster; retrying: {error:#}"));
                self.not_before = Instant::now() + SEARCH_RETRY_INTERVAL;
            }
        }
        Ok(())
    }
}

pub(super) struct Poller {
    backup: Backup,
    cursor: Index,
    /// The metadata as of the previous poll.
    known: Metadata,
    due: Instant,
    quotas_due: Instant,
}

impl Poller {
    pub(super) fn new(backup: &Backup, cursor: Index, known: Metadata) -> Self {
        let now = Instant::now();
        Self { backup: backup.clone(), cursor, known, due: now, quotas_due: now }
    }

    pub(super) fn into_stream(self) -> impl Stream<Item = Result<Sample>> {
        stream::unfold(self, async |mut poller| Some((poller.next().await, poller)))
    }

    /// Waits for the next sample. Retries while no server responds, and reports the outage. Fails
    /// with [`Replaced`] if the cluster's successor responds instead.
    pub(super) async fn next(&mut self) -> Result<Sample> {
        let mut is_unavailable = false;
        let mut search = None;
        loop {
            sleep_until(self.due).await;
            match self.poll().await {
                Ok(None) => {}
                Ok(Some(sample)) => {
                    if is_unavailable {
                        self.backup.reporter.warn("backup resumed");
                    }
                    return Ok(sample);
                }
                Err(error) if is_transient(&error) => {
                    if !std::mem::replace(&mut is_unavailable, true) {
                        self.backup.reporter.warn(&format!("backup paused; retrying: {error:#}"));
                    }
                    let search = search.get_or_insert_with(|| Search::new(&self.backup));
                    search.check(&self.backup).await?;
                    self.due = Instant::now() + TICK;
                }
                Err(error) => return Err(error.context("reading users, roles and leases")),
            }
        }
    }

    async fn poll(&mut self) -> Result<Option<Sample>> {
        let start = Instant::now();
        let mut quotas = None;
        if start >= self.quotas_due {
            quotas = Some(read_quotas(&self.backup.client).await?);
            self.quotas_due = start + TICK;
        }
        let (cluster, update) = match self.backup.client.backup_metadata(self.cursor.0).await {
            Ok(response) => {
                self.due = start + INTERVAL;
                let cluster = response.header.unwrap_or_default().cluster_id;
                (cluster, MetadataUpdate::decode(response.update)?)
            }
            Err(Error::Refused { code: Code::Unimplemented, .. }) => {
                self.due = start + FALLBACK_INTERVAL;
                let Some(polled) = self.poll_etcd_api().await? else { return Ok(None) };
                polled
            }
            Err(error) => return Err(error.into()),
        };
        self.cursor = update.index;
        match &update.content {
            MetadataContent::Full(metadata) => self.known = metadata.clone(),
            MetadataContent::Changes(changes) => {
                changes.iter().for_each(|change| self.known.apply(&change.edits));
            }
        }
        Ok(Some(Sample { cluster, update, wall_ms: wall_ms(), quotas }))
    }

    /// Assembles the metadata from etcd's API. Returns `None` if the poll must be repeated.
    async fn poll_etcd_api(&mut self) -> Result<Option<(u64, MetadataUpdate)>> {
        let header = read_header(&self.backup.client).await?;
        let listed = self.backup.client.lease_list().await?;
        // Read the auth status after the leases. It never returns to an earlier value, so if it is
        // unchanged now, it was also unchanged while the leases were listed.
        let status = self.backup.client.auth().status().await?;
        let status = AuthStatus { enabled: status.enabled, revision: status.auth_revision.max(1) };
        let accounts = self.known.accounts()?;
        if status != accounts.status {
            let accounts = self.download_accounts().await;
            self.backup.destination.discard(ACCOUNTS_FILE);
            self.known = Metadata::new(accounts?, self.known.leases().clone());
            return Ok(None);
        }
        let ttls = stream::iter(&listed.leases).map(|lease| self.lease_ttl(LeaseId(lease.id)));
        let ttls: Vec<_> = ttls.buffer_unordered(LEASE_LOOKUPS_IN_FLIGHT).try_collect().await?;
        let leases: BTreeMap<LeaseId, i64> = ttls.into_iter().flatten().collect();
        let content = MetadataContent::Full(Metadata::new(accounts, leases));
        let listed_at = listed.header.map_or(0, |header| header.revision);
        let revision = Revision(header.revision.max(listed_at));
        Ok(Some((header.cluster_id, MetadataUpdate { index: Index::ZERO, revision, content })))
    }

    async fn download_accounts(&self) -> Result<Accounts> {
        let file = self.backup.destination.stage(ACCOUNTS_FILE)?;
        download(&self.backup, &*file).await?;
        EtcdFile::open(&*file)?.metadata()?.accounts().context("reading users from a snapshot")
    }

    /// Returns the id and the granted TTL, or `None` if the lease has ended.
    async fn lease_ttl(&self, id: LeaseId) -> Result<Option<(LeaseId, i64)>, Error> {
        if let Some(ttl_s) = self.known.leases().get(&id) {
            return Ok(Some((id, *ttl_s)));
        }
        let response = self.backup.client.lease_time_to_live(id.0, false).await?;
        Ok((response.ttl >= 0).then_some((id, response.granted_ttl)))
    }
}
