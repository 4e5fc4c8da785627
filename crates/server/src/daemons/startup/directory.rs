//! Reads the state of the data directory before a start, and arranges the directory for it.

use std::path::Path;

use kvraft_backup::{stored_version, survey};
use kvraft_base::DiskError;
use kvraft_kv::VERSION_MEMBER_DIRECTORY;
use kvraft_replica::startup::{DiskState, Provenance, StoredMembers, successor_id};
use kvraft_store::Options;

use super::{Starter, revision};
use crate::{
    config::ServerConfig,
    daemons::server::read_identity,
    disk::{RealDisk, layout, old_data::read_provenance, refusal, staged_restore},
    observe::logs::hex,
    os::{blocking::on_thread, random_u64},
    runtime::start_error::StartError,
};

pub(super) async fn provenance(config: &ServerConfig) -> Result<Provenance, DiskError> {
    let data_dir = config.data_dir.clone();
    on_thread(move || read_provenance(&data_dir)).await
}

impl Starter {
    /// Passes the state of a directory without etcd's data to the state machine.
    pub(super) async fn read_disk(&mut self) -> Result<(), StartError> {
        let settings = &self.startup.settings;
        let data_dir = self.config.data_dir.clone();
        let disk = match (read_identity(&data_dir), &self.config.join) {
            (Ok(None), Some(join)) => {
                self.queries.add_members(&join.members, self.config.member);
                DiskState::Assigned
            }
            (Ok(None), None) => {
                DiskState::without_identity(settings, provenance(&self.config).await?)
            }
            _ if !settings.force_new_cluster => DiskState::Stored,
            _ if layout::was_forced(&data_dir)? => {
                tracing::warn!(
                    "force-new-cluster is ignored, because it was set at the previous start too; \
                     remove it. It acts again after one start without it"
                );
                DiskState::Stored
            }
            _ => {
                let stored = on_thread(move || read_members(&data_dir)).await?;
                self.queries.add_members(&stored.members, self.config.member);
                DiskState::Forceable(stored)
            }
        };
        self.startup.on_disk(disk);
        Ok(())
    }

    /// Carries out a scheduled raise of the revision, chooses or changes the layout, and records
    /// whether `force-new-cluster` is set.
    pub(super) async fn arrange_directory(&self) -> Result<(), DiskError> {
        let data_dir = self.config.data_dir.clone();
        let hold = self.config.options.version_hold;
        let creates_member_directory =
            self.creates_member_directory && hold.allows(VERSION_MEMBER_DIRECTORY);
        let settings = &self.startup.settings;
        let wants_member_directory = settings.member_directory;
        let is_forced = settings.force_new_cluster;
        // A sole member forces no new cluster, but its operator may still ask for a raise.
        let raised_cluster = match self.startup.disk() {
            DiskState::Forceable(stored)
                if revision::is_raise_wanted(&self.config.options, Some(stored)) =>
            {
                stored.cluster.filter(|cluster| *cluster == self.config.cluster)
            }
            _ => None,
        };
        on_thread(move || {
            staged_restore::clean_up(&data_dir)?;
            // The marker is set last, so a start after a crash raises the revision again.
            if let Some(cluster) = raised_cluster
                && !layout::was_forced(&data_dir)?
            {
                revision::schedule(&RealDisk::open(&data_dir)?, cluster, true)?;
            }
            revision::finish(&data_dir)?;
            if creates_member_directory && matches!(read_identity(&data_dir), Ok(None)) {
                layout::create_member_directory(&data_dir)?;
            }
            if wants_member_directory {
                upgrade_layout(&data_dir)?;
            }
            layout::set_forced(&data_dir, is_forced)
        })
        .await
    }

    /// Makes this server the only member of a cluster with a new id, which rejects the old members.
    pub(super) async fn force_new_cluster(&mut self) -> Result<(), DiskError> {
        let DiskState::Forceable(stored) = self.startup.disk() else {
            unreachable!("only a forceable directory is forced")
        };
        let raises_revision = revision::is_raise_wanted(&self.config.options, Some(stored));
        let data_dir = self.config.data_dir.clone();
        let cluster = successor_id(self.config.cluster, random_u64());
        let convert = move || {
            let disk = RealDisk::open(&data_dir)?;
            revision::schedule(&disk, cluster, raises_revision)?;
            let converted = kvraft_backup::force_new_cluster(&disk, &Options::default(), cluster);
            converted.map_err(|error| refusal(&data_dir, &error))
        };
        let found = on_thread(convert).await?;
        self.config.cluster = cluster;
        tracing::warn!(
            cluster = format_args!("{cluster:x}"),
            member = %hex(found.member),
            last = %found.last,
            "forced a new cluster with this server as its only member; remove force-new-cluster, \
             and add the other servers with empty data directories. If the settings state the \
             cluster id, change it to {cluster:#x}"
        );
        Ok(())
    }
}

fn read_members(data_dir: &Path) -> Result<StoredMembers, DiskError> {
    let found = survey(&RealDisk::open(data_dir)?, &Options::default());
    let found = found.map_err(|error| refusal(data_dir, &error))?;
    let cluster = Some(found.cluster);
    let member = Some(found.member);
    let is_whole = found.is_whole();
    Ok(StoredMembers { cluster, members: found.members, member, is_whole })
}

/// Moves a flat directory into `member` once the cluster version allows it, or else warns.
fn upgrade_layout(data_dir: &Path) -> Result<(), DiskError> {
    let disk = RealDisk::open(data_dir)?;
    if disk.path() != data_dir {
        return Ok(());
    }
    // The start that follows reports a damaged directory.
    let version = stored_version(&disk).unwrap_or_default();
    let reason = if version < VERSION_MEMBER_DIRECTORY {
        format!("it moves there at the first start with cluster version {VERSION_MEMBER_DIRECTORY}")
    } else if let Err(error) = layout::move_to_member_directory(disk) {
        error.to_string()
    } else {
        tracing::info!(data = %data_dir.display(), "moved the data into the folder 'member'");
        return Ok(());
    };
    tracing::warn!(
        data = %data_dir.display(),
        "the data is not in the folder 'member', so a copy of 'member' is not a backup, and \
         deleting 'member' does not reset the server; {reason}"
    );
    Ok(())
}
