//! Restores a backup before a server's first start.

use anyhow::anyhow;
use kvraft_server::{BackupReader, ConfigFile, MemberEntry};

use crate::{Bootstrap, Error, Origin, StartPlan, plan::Directory, settings::Stage};

impl Bootstrap {
    /// Whether the option `restore-from` is set, and the data directory has no member yet.
    #[must_use]
    pub fn may_restore(&self) -> bool {
        self.origin != Origin::Data && self.options.restore_from.is_set()
    }

    /// Carries out the option `restore-from`, if it is set. Call this before [`Self::join`] and
    /// [`Self::start`]. An empty server waits here until all initial members have restored the
    /// backup, or until it finds its own cluster running. It is safe to cancel.
    ///
    /// Pass `kvraft_migrate::restore_from::read_backup` as `read`. It is in another crate, so that
    /// a program that never restores does not link the clients for object storage.
    pub async fn restore(&mut self, read: BackupReader) -> Result<(), Error> {
        if self.stage != Stage::Resolved || !self.checked_plan()?.restores() {
            return Ok(());
        }
        let mut founder = self.as_initial_member()?;
        let mut starter = founder.starter();
        let restored = starter.restore(&mut founder.config, read).await;
        self.given_options.clone_from(&starter.options);
        self.options = starter.options;
        if restored.map_err(|error| Error::in_data_dir(error, &self.config.data_dir))? {
            self.config = founder.config;
            self.file = founder.file;
            self.origin = Origin::Data;
        }
        self.stage = Stage::RestoreEnded;
        Ok(())
    }

    /// Reports a `restore-from` that has not been carried out.
    pub(crate) fn report_unused_restore(&self, plan: &StartPlan) -> Result<(), Error> {
        if self.stage != Stage::Resolved || !self.options.restore_from.is_set() {
            return Ok(());
        }
        if plan.restores() {
            let error = anyhow!("restore-from is set: call `Bootstrap::restore` before the start");
            return Err(Error::Settings(error));
        }
        if plan.directory != Directory::Empty {
            tracing::warn!(
                "restore-from is ignored, because the data directory has data, which this server \
                 keeps. After a finished restore, remove the setting. To replace that data with \
                 the backup, follow \"Restoring\" in docs/guides/backups.md"
            );
        } else if self.options.force_new_cluster {
            tracing::warn!("restore-from is ignored, because force-new-cluster is set");
        } else {
            tracing::warn!(
                "restore-from is ignored, because this server joins a cluster. To restore, remove \
                 `join` and `join-peers`, and list only the restoring servers in `members` (with \
                 etcd's flags: in --initial-cluster)"
            );
        }
        Ok(())
    }

    /// The settings with which a server restores even if it has `join`. Initial members get that
    /// setting after their first start, so that they never found an empty cluster.
    pub(crate) fn as_initial_member(&self) -> Result<Self, Error> {
        let given = self.overridden.as_ref().unwrap_or(&self.file);
        let file = ConfigFile { join: Vec::new(), ..given.clone() };
        let founder = Self::resolve(file, &self.flags)?;
        Ok(Self { options: self.options.clone(), ..founder })
    }

    /// Whether `members` lists this server and another. A joining server lists only itself.
    pub(crate) fn is_listed_with_others(&self) -> bool {
        let ConfigFile { name, member, members, .. } = &self.file;
        let is_own = |it: &MemberEntry| {
            Some(&it.name) == name.as_ref() || (it.id.is_some() && it.id == *member)
        };
        members.len() > 1 && members.iter().any(is_own)
    }
}
