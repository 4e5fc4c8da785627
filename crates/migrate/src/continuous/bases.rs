//! Saves new bases (full backups) in the background, and deletes expired ones.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result, ensure};
use kvraft_backup::{
    EtcdFile, QuotaLimits,
    archive::{Archive, ArchiveError, base_name},
};
use kvraft_base::{DiskFile, Revision, units::format_size};
use kvraft_kv::Metadata;
use tokio::task::JoinSet;

use super::{
    Backup, Policy, TICK, is_transient,
    poll::{ACCOUNTS_FILE, read_quotas},
};
use crate::{advice::quote, download::Accept, read_header};

/// Delay before retrying a failed full backup (base), if the changes can still be restored from an
/// older one.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Without a usable full backup (base), the command exits after this many consecutive failures.
const FAILURE_COUNT_MAX: u32 = 3;
/// A new full backup (base) is due when the changes saved since the last one reach both that
/// backup's size and this minimum.
const CHANGES_SIZE_BYTES_MIN: u64 = 256 << 20;
/// Disk space that a new full backup (base) must leave free for saving changes.
const RESERVE_SIZE_BYTES: u64 = 64 << 20;
pub(super) const PARTIAL_FILE: &str = "base.part";

#[derive(Clone, Debug)]
pub(super) struct Base {
    revision: Revision,
    size_bytes: u64,
    saved: SystemTime,
    /// The auth revision, and whether authentication is enabled. A later value of this pair always
    /// compares greater, because disabling authentication increases the revision.
    auth: (u64, bool),
    quotas: QuotaLimits,
}

impl Base {
    fn read(file: &dyn DiskFile, saved: SystemTime) -> Result<Self> {
        let etcd = EtcdFile::open(file)?;
        let auth = (etcd.auth_revision.max(1), etcd.has_auth);
        // etcd reports no quotas, even if it was restored from a backup that has some.
        let recorded = if etcd.is_kvraft_backup() { etcd.quotas()? } else { None };
        let quotas = recorded.unwrap_or_default();
        Ok(Self { revision: etcd.revision()?, size_bytes: file.size()?, saved, auth, quotas })
    }

    /// Returns the new base, and a message for the operator.
    async fn save(backup: Backup) -> Result<(Self, String)> {
        // On failure, remove the partial file to free disk space for saving changes.
        Self::try_save(&backup).await.inspect_err(|_| backup.destination.discard(PARTIAL_FILE))
    }

    async fn try_save(backup: &Backup) -> Result<(Self, String)> {
        let started = SystemTime::now();
        let Backup { destination, reporter, .. } = backup.clone();
        let file = destination.stage(PARTIAL_FILE)?;
        let server = download(backup, &*file).await?;
        // A proxy can lead to another cluster without a new connection.
        let cluster = read_header(&backup.client).await?.cluster_id;
        ensure!(cluster == backup.source.cluster, ArchiveError::OtherCluster);
        // A server of an older release omits its quotas, which must not make every base outdated.
        let omitted_quotas = match EtcdFile::open(&*file)?.quotas()? {
            Some(_) => QuotaLimits::new(),
            None => read_quotas(&backup.client).await?,
        };
        let install = move || {
            let mut base = Self::read(&*file, started)?;
            base.quotas.extend(omitted_quotas);
            let name = base_name(base.revision);
            let size = format_size(base.size_bytes);
            let path = destination.install(PARTIAL_FILE, &*file, &name, &*reporter)?;
            Ok((base, format!("{path}: {size}, saved from {server}")))
        };
        tokio::task::spawn_blocking(install).await?
    }
}

/// Downloads a current snapshot, and returns the server's name.
pub(super) async fn download(backup: &Backup, file: &dyn DiskFile) -> Result<String> {
    crate::download::download(&backup.client, Accept::default(), file, &*backup.reporter).await
}

pub(super) struct Bases {
    backup: Backup,
    policy: Policy,
    newest: Option<Base>,
    /// The revision after which all changes are saved without gaps.
    unbroken_after: Revision,
    /// The task that is saving a full backup, if any.
    saving: JoinSet<Result<(Base, String)>>,
    not_before: Instant,
    failure_count: u32,
    /// The size of the changes saved since the newest full backup.
    changes_size_bytes: u64,
    is_disk_full: bool,
    /// Whether a file was lost since the last base was saved.
    is_replacement_due: bool,
    /// The cluster's quotas, once they have been polled.
    quotas: Option<QuotaLimits>,
}

impl Bases {
    /// Creates the scheduler of full backups, and removes temporary files left by a killed backup
    /// process.
    pub(super) fn new(backup: Backup, policy: Policy) -> Self {
        backup.destination.discard(PARTIAL_FILE);
        backup.destination.discard(ACCOUNTS_FILE);
        backup.metrics.set_base_interval(policy.base_every);
        Self {
            backup,
            policy,
            newest: None,
            unbroken_after: Revision(0),
            saving: JoinSet::new(),
            not_before: Instant::now(),
            failure_count: 0,
            changes_size_bytes: 0,
            is_disk_full: false,
            is_replacement_due: false,
            quotas: None,
        }
    }

    /// Reads the state of the archive, and deletes expired files. Blocks.
    pub(super) fn scan(&mut self) -> Result<()> {
        let destination = &self.backup.destination;
        let archive = Archive::open(destination.disk())?;
        let newest = archive.bases().last().copied();
        let intact_after = destination.intact_after().unwrap_or(Revision(i64::MAX));
        self.newest = None;
        // A base before a loss is of no use, and may be lost too.
        if let Some(name) = newest.filter(|base| *base >= intact_after).map(base_name) {
            let file = destination.disk().open(&name)?;
            let saved = destination.saved_at(&name)?;
            self.newest = Some(Base::read(&*file, saved).context(name)?);
        }
        self.unbroken_after = archive.unbroken_after(newest.unwrap_or_default())?.max(intact_after);
        self.changes_size_bytes = archive.size_bytes_after(newest.unwrap_or_default())?;
        self.remove_expired()
    }

    /// Whether a loss is not reported yet. `changes` is the file that is being written.
    pub(super) fn has_losses(&self, changes: &str) -> bool {
        self.backup.destination.has_losses() || !self.lost_files(changes).is_empty()
    }

    /// Reports lost files, and schedules a new base if there are any. Call [`Self::scan`] next.
    pub(super) fn report_losses(&mut self, changes: &str) {
        let Backup { destination, metrics, reporter, .. } = &self.backup;
        let mut losses = self.lost_files(changes);
        losses.extend(destination.take_losses());
        for file in losses {
            self.is_replacement_due = true;
            metrics.on_loss();
            reporter.warn(&format!(
                "{}: {file} is lost or damaged; saving a new base. Check for lifecycle rules and \
                 cleanup jobs, and run `kvraft backup --verify {}`",
                destination.describe(),
                quote(destination.describe().as_ref())
            ));
        }
    }

    /// Those of `changes` and the newest base that are gone.
    fn lost_files(&self, changes: &str) -> BTreeSet<String> {
        let base = self.newest.as_ref().map(|base| base_name(base.revision));
        let names = base.into_iter().chain([changes.to_owned()]);
        names.filter(|name| self.backup.destination.lacks(name)).collect()
    }

    /// Notes the result of a poll, if it has read the quotas.
    pub(super) fn on_quotas(&mut self, quotas: Option<QuotaLimits>) {
        if quotas.is_some() {
            self.quotas = quotas;
        }
    }

    /// Whether the quotas have changed since the newest base. The changes files do not hold them.
    fn lacks_quotas(&self) -> bool {
        let both = self.newest.as_ref().zip(self.quotas.as_ref());
        both.is_some_and(|(base, quotas)| base.quotas != *quotas)
    }

    /// Saves a last base before the backup stops, if the newest one lacks a change of the quotas.
    pub(super) async fn save_quotas(&mut self) -> Result<()> {
        self.quotas = Some(read_quotas(&self.backup.client).await?);
        if self.lacks_quotas()
            && let Some(saved) = self.join_saving().await
        {
            self.on_saved(saved)?;
        }
        if self.lacks_quotas() {
            self.on_saved(Ok(Base::save(self.backup.clone()).await?))?;
        }
        Ok(())
    }

    pub(super) fn on_changes_written(&mut self, size_bytes: u64) {
        self.changes_size_bytes += size_bytes;
    }

    /// Whether the newest changes cannot be restored, because no full backup precedes them without
    /// a gap.
    pub(super) fn is_missing(&self) -> bool {
        self.usable_since().is_none()
    }

    /// The time of the full backup from which the newest changes can be restored.
    pub(super) fn usable_since(&self) -> Option<SystemTime> {
        self.newest.as_ref().filter(|base| base.revision >= self.unbroken_after).map(|it| it.saved)
    }

    pub(super) fn start_if_due(&mut self, metadata: Option<&Metadata>) -> Result<()> {
        if !self.saving.is_empty() || Instant::now() < self.not_before {
            return Ok(());
        }
        self.not_before = Instant::now() + TICK;
        // Save a new full backup (base) when users or roles change, because a base may be restored
        // without the later changes.
        let auth = metadata.map(Metadata::auth_status).transpose()?;
        let is_outdated = |base: &Base| {
            self.is_replacement_due
                || self.lacks_quotas()
                || auth.is_some_and(|auth| (auth.revision, auth.enabled) > base.auth)
                || base.saved.elapsed().unwrap_or_default() >= self.policy.base_every
                || self.changes_size_bytes >= base.size_bytes.max(CHANGES_SIZE_BYTES_MIN)
        };
        if self.is_missing() || self.newest.as_ref().is_some_and(is_outdated) {
            self.remove_expired()?;
            if self.has_space()? {
                self.changes_size_bytes = 0;
                self.saving.spawn(Base::save(self.backup.clone()));
            }
        }
        Ok(())
    }

    /// Waits for the base that is being saved. Returns `None` at once if there is none. Cancel
    /// safe.
    pub(super) async fn join_saving(&mut self) -> Option<Result<(Base, String)>> {
        Some(self.saving.join_next().await?.unwrap_or_else(|error| Err(error.into())))
    }

    pub(super) fn on_saved(&mut self, saved: Result<(Base, String)>) -> Result<()> {
        let error = match saved {
            Ok((base, message)) => {
                self.backup.reporter.info(&message)?;
                self.newest = Some(base);
                self.failure_count = 0;
                self.is_replacement_due = false;
                return self.remove_expired();
            }
            Err(error) => error,
        };
        self.failure_count += 1;
        if self.is_missing() && (!is_transient(&error) || self.failure_count >= FAILURE_COUNT_MAX) {
            return Err(error.context("saving a base, without which nothing can be restored"));
        }
        self.backup.reporter.warn(&format!("saving a new base failed; retrying: {error:#}"));
        self.not_before = Instant::now() + if self.is_missing() { TICK } else { RETRY_INTERVAL };
        Ok(())
    }

    /// Whether another full backup (base) fits on the disk and leaves room for saving changes.
    fn has_space(&mut self) -> Result<bool> {
        let needed = self.newest.as_ref().map_or(0, |base| base.size_bytes) + RESERVE_SIZE_BYTES;
        let (path, free_bytes) = self.backup.destination.staging_space();
        let has_space = free_bytes.is_none_or(|free| free >= needed);
        let path = path.display();
        let needed = format_size(needed);
        let advice = self.backup.destination.space_advice();
        ensure!(
            has_space || !self.is_missing(),
            "{path}: {needed} must be free on this disk for a base, without which the changes \
             cannot be restored. {advice}"
        );
        if !has_space && !self.is_disk_full {
            self.backup.reporter.warn(&format!(
                "{path}: not enough disk space for a new base of {needed}; saving only changes. \
                 {advice}"
            ));
        }
        self.is_disk_full = !has_space;
        Ok(has_space)
    }

    /// Deletes expired files, except the newest expired full backup: restoring the oldest retained
    /// changes requires it.
    fn remove_expired(&self) -> Result<()> {
        let mut archive = Archive::open(self.backup.destination.disk())?;
        let is_expired = |base: &&Revision| {
            let age = self.backup.destination.saved_at(&base_name(**base)).map(|at| at.elapsed());
            age.is_ok_and(|age| age.is_ok_and(|age| age >= self.policy.keep))
        };
        let Some(&needed) = archive.bases().iter().rfind(is_expired) else { return Ok(()) };
        self.backup.destination.remove_lost_bases_before(needed);
        Ok(archive.remove_before(needed)?)
    }
}

#[cfg(test)]
mod tests {
    use std::{net::TcpListener, sync::Arc};

    use kvraft_base::Disk as _;
    use kvraft_client::Client;
    use kvraft_server::RealDisk;

    use super::*;
    use crate::continuous::{Destination, Finder, Metrics, Source};

    #[tokio::test]
    async fn failed_download_removes_the_partial_base() {
        let folder = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(folder.path()).unwrap();
        // This server never responds.
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let builder = Client::builder()
            .endpoints([server.local_addr().unwrap().to_string()])
            .request_timeout(Duration::from_millis(50));
        let client = builder.clone().build().unwrap();
        let finder = Finder::new(builder.clone(), folder.path()).unwrap();
        let source = Source { cluster: 7, predecessor: None, builder };
        let destination = Destination::Folder(disk.clone());
        let metrics = Metrics::default();
        let backup =
            Backup { source, client, finder, destination, metrics, reporter: Arc::new(()) };
        let error = Base::save(backup).await.unwrap_err();
        assert!(is_transient(&error), "{error:#}");
        assert!(disk.open(PARTIAL_FILE).is_err());
    }
}
