//! Turns settings into an identity, and then into a running server.
//!
//! A start takes these steps:
//! 1. [`Bootstrap::restore`] fills an empty data directory from a backup, if the settings name one;
//! 2. [`Bootstrap::resolve`] completes the settings from the data directory;
//! 3. a server that is still without ids obtains them from its cluster or its coordinator;
//! 4. a [`Starter`] starts the server, and restarts it if its ids must change.
//!
//! Invariant: no step writes to the data directory before [`Resolved::check_data_dir`] has passed.

use std::{net::TcpListener, pin::pin};

use anyhow::anyhow;
use kvraft_server::{
    BackupReader, ConfigFile, PendingJoin, Server, ServerOptions, Starter, check_files,
    check_machine, holds_etcd_data, read_identity, require_authentication,
};

use crate::{Error, Flags, Login, Origin, Resolved, StartPlan, founding, join, plan::Directory};

/// The settings of a server that has not started yet.
pub struct Bootstrap {
    /// The settings as they were given.
    file: ConfigFile,
    flags: Flags,
    /// Whether the server has restored the backup, or has found its own cluster instead.
    has_tried_restore: bool,
    /// Credentials for joining a cluster.
    pub login: Login,
    /// The further options, initially those of the [`ConfigFile`]. Change them in place: a start
    /// fails if an option that the file sets has been reset to its default.
    pub options: ServerOptions,
}

impl Bootstrap {
    /// Validates the settings.
    ///
    /// # Errors
    /// [`Error::Settings`], or [`Error::DataDir`] if ids are needed from an unreadable directory.
    pub fn new(file: ConfigFile) -> Result<Self, Error> {
        Self::with_flags(file, Flags::default())
    }

    /// As [`Self::new`], for settings to which command-line flags have been applied.
    #[doc(hidden)]
    pub fn with_flags(file: ConfigFile, flags: Flags) -> Result<Self, Error> {
        let options = file.options.clone();
        let login = Login::default();
        let bootstrap = Self { file, flags, has_tried_restore: false, login, options };
        bootstrap.resolve()?;
        Ok(bootstrap)
    }

    /// Completes the settings from the data directory as it is now. Changes nothing.
    ///
    /// # Errors
    /// [`Error::Settings`], or [`Error::DataDir`] if ids are needed from an unreadable directory.
    #[doc(hidden)]
    pub fn resolve(&self) -> Result<Resolved, Error> {
        let mut file = self.settings()?;
        let data_dir = &self.file.data_dir;
        let is_new = matches!(read_identity(data_dir), Ok(None)) && !holds_etcd_data(data_dir);
        let is_founding = is_new && founding::apply(&mut file);
        // With `auto-rejoin`, a server founds a cluster only if all the listed members are empty.
        let asks_peers = file.auto_rejoin && file.members.len() > 1;
        let mut continues_join = false;
        if is_new && file.join.is_empty() && !asks_peers && !is_founding {
            let applied = PendingJoin::of(data_dir).apply(&mut file);
            continues_join = applied.map_err(|error| Error::in_data_dir(error.into(), data_dir))?;
        }
        Ok(Resolved { continues_join, is_founding, ..Resolved::new(file, &self.flags)? })
    }

    /// Runs the checks of a start, as `--check-config` does, and returns what the start would do.
    /// It changes nothing, contacts no server, and reads neither the stored data nor a backup.
    #[doc(hidden)]
    pub fn check(&self) -> Result<&'static StartPlan, Error> {
        let resolved = self.resolve()?;
        check_files(&resolved.config)?;
        let plan = resolved.checked_plan()?;
        check_machine(&resolved.config)?;
        if resolved.origin == Origin::Cluster {
            join::check_settings(&resolved, &self.login)?;
        }
        if plan.restores() {
            self.initial_member()?.check_restore()?;
        }
        Ok(plan)
    }

    /// Carries out the option `restore-from`, if it is set. Call this before [`Self::start`]. An
    /// empty server waits here until all initial members have restored the backup, or until it
    /// finds its own cluster running. It is safe to cancel.
    ///
    /// Pass `kvraft_migrate::restore_from::read_backup` as `read`. It is in another crate, so that
    /// a program that never restores does not link the clients for object storage.
    pub async fn restore(&mut self, read: BackupReader) -> Result<(), Error> {
        if self.has_tried_restore || !self.resolve()?.checked_plan()?.restores() {
            return Ok(());
        }
        let mut starter = self.initial_member()?;
        let restored = starter.restore(read).await;
        // The restore has consumed the root password.
        self.options.clone_from(&starter.config().options);
        self.file.options.clone_from(&self.options);
        if restored.map_err(|error| Error::in_data_dir(error, &self.file.data_dir))? {
            // The listed members now form the cluster, even if the list is the default one.
            self.file.join.clear();
            self.flags.has_members = true;
        }
        self.has_tried_restore = true;
        Ok(())
    }

    /// Joins the cluster if necessary, and starts the server. If this is cancelled, the data
    /// directory is left as after a crash. A server waits here until its member is replaced if it
    /// has lost its data, and until all voters run if it adopts etcd's data.
    pub async fn start(self) -> Result<Running, Error> {
        self.start_on(Vec::new()).await
    }

    /// As [`Self::start`], on ports that `reserved` keeps free until the server has its ids.
    #[doc(hidden)]
    pub async fn start_on(self, reserved: Vec<TcpListener>) -> Result<Running, Error> {
        let resolved = self.resolve()?;
        let plan = resolved.checked_plan()?;
        if self.options.restore_from.is_set() && !self.has_tried_restore {
            report_unused_restore(plan, &self.options)?;
        }
        if let Some(key) = resolved.unused_restore_point() {
            tracing::warn!("{key} is ignored, because restore-from is not set; remove it");
        }
        let data_dir = &self.file.data_dir;
        if resolved.is_founding {
            let required = require_authentication(&resolved.config).await;
            required.map_err(|error| Error::in_data_dir(error, data_dir))?;
        } else if resolved.origin == Origin::Cluster {
            founding::warn_if_expired(data_dir);
        }
        let mut starter = identify(resolved, &self.login).await?.starter();
        drop(reserved);
        let server = starter.start().await.map_err(|error| Error::in_data_dir(error, data_dir))?;
        // The files have no effect while the directory has an identity, and each start tries again.
        if let Err(error) = founding::finish(data_dir) {
            tracing::warn!(%error, "cannot remove the marker file of the new cluster");
        }
        if let Err(error) = PendingJoin::of(data_dir).remove() {
            tracing::warn!(%error, "cannot remove the marker file of the finished join");
        }
        Ok(Running { server, starter })
    }

    /// The given settings, with the options as the embedding program has changed them.
    fn settings(&self) -> Result<ConfigFile, Error> {
        if let Some(key) = self.options.first_reset_key(&self.file.options) {
            return Err(Error::Settings(anyhow!(
                "the settings have {key}, but the program has reset it in `Bootstrap::options`. \
                 Change that field with `set` instead of assigning it, or remove the setting"
            )));
        }
        Ok(ConfigFile { options: self.options.clone(), ..self.file.clone() })
    }

    /// Returns the starter for a restore, which ignores `join`. Operators add `join` to initial
    /// members after the first start, to prevent them from founding an empty cluster.
    fn initial_member(&self) -> Result<Starter, Error> {
        let file = ConfigFile { join: Vec::new(), ..self.settings()? };
        Ok(Resolved::new(file, &self.flags)?.starter())
    }
}

/// Obtains the ids and the membership of a new server from its cluster or its coordinator.
async fn identify(resolved: Resolved, login: &Login) -> Result<Resolved, Error> {
    let config = match resolved.origin {
        Origin::Data | Origin::Settings => return Ok(resolved),
        Origin::Cluster => join::join(&resolved, login).await?,
        Origin::Coordinator(wanted) => join::register(&resolved.config, wanted).await?,
    };
    let identified = Resolved { config, origin: Origin::Settings, ..resolved };
    // Another volume may have been mounted during the wait.
    identified.check_data_dir()?;
    Ok(identified)
}

/// Reports a `restore-from` that has not been carried out.
fn report_unused_restore(plan: &StartPlan, options: &ServerOptions) -> Result<(), Error> {
    if plan.restores() {
        let error = anyhow!("restore-from is set: call `Bootstrap::restore` before the start");
        return Err(Error::Settings(error));
    }
    if plan.directory != Directory::Empty {
        tracing::warn!(
            "restore-from is ignored, because the data directory has data, which this server \
             keeps. After a finished restore, remove the setting, or the backup is restored again \
             if all members start without their volumes. To replace that data with the backup, \
             follow \"Restoring\" in docs/guides/backups.md"
        );
    } else if options.force_new_cluster {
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

/// A started server. Call [`Running::run_until`] right away, because only that method performs
/// `auto-rejoin` and checks whether an initial member's cluster already runs with different ids.
pub struct Running {
    server: Server,
    starter: Starter,
}

impl Running {
    /// The server.
    #[must_use]
    pub fn server(&self) -> &Server {
        &self.server
    }

    /// Serves until `shutdown` completes, and then stops cleanly. If this server is an initial
    /// member and discovers that its cluster already runs with different ids, it adopts those ids
    /// and restarts once. With `auto-rejoin`, it restarts as a new member if its data turns out to
    /// be lost or replaced, and returns if an operator has removed it. It also restarts after
    /// discarding its table on a full disk. Fails if a restart fails.
    pub async fn run_until(self, shutdown: impl Future<Output = ()>) -> Result<(), Error> {
        let Self { mut server, mut starter } = self;
        let mut shutdown = pin!(shutdown);
        loop {
            let restart = tokio::select! {
                restart = starter.monitor(&server) => Some(restart),
                () = &mut shutdown => None,
            };
            server.stop().await;
            let Some(restart) = restart else { return Ok(()) };
            let restarted = async {
                match starter.resume(restart).await? {
                    true => starter.start().await.map(Some),
                    false => Ok(None),
                }
            };
            let restarted = tokio::select! {
                restarted = restarted => restarted,
                () = &mut shutdown => Ok(None),
            };
            let data_dir = &starter.config().data_dir;
            match restarted.map_err(|error| Error::in_data_dir(error, data_dir))? {
                Some(restarted) => server = restarted,
                None => return Ok(()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_the_options_of_the_settings_fails_the_start() {
        let directory = tempfile::tempdir().unwrap();
        let [client, peer] = [4379, 4380].map(|port| ([127, 0, 0, 1], port).into());
        let mut file = ConfigFile::alone(directory.path().join("data"), client, peer);
        file.set("audit-log=stderr").unwrap();
        let mut bootstrap = Bootstrap::new(file).unwrap();
        bootstrap.options.set("memory-limit", "1GiB").unwrap();
        bootstrap.resolve().unwrap();

        bootstrap.options = ServerOptions::default();
        let error = bootstrap.resolve().map(drop).unwrap_err();
        assert!(format!("{error:#}").contains("the settings have audit-log"), "{error:#}");
    }
}
