//! Chooses the cluster id and member id of a new cluster's initial member, and runs the server.

use std::pin::pin;

use kvraft_server::{ConfigFile, IdSalt, PendingJoin, Server, ServerConfig, Starter};
use kvraft_store::Identity;

use crate::{Bootstrap, Error, Flags, Origin, identity, join, settings::Stage};

/// Returns the salt that is mixed into cluster and member ids, so that clusters with the same token
/// and names get different ids. An existing server recovers it from `stored`, the identity in its
/// data directory. A new cluster computes it from the initial peer addresses.
pub(super) fn salt(
    file: &ConfigFile,
    flags: &Flags,
    origin: &Origin,
    stored: Option<&Identity>,
) -> IdSalt {
    match (origin, stored) {
        (_, Some(stored)) => IdSalt::of_directory(file, stored),
        (Origin::Settings, None) => {
            let mut file = file.clone();
            // A single-server member list holds the listen address, which is often 0.0.0.0 on every
            // machine. Use the advertised address instead, so that separate clusters get different
            // ids.
            if let ([own], Some(advertised)) = (&mut file.members[..], &flags.advertise_peer) {
                own.peer.clone_from(advertised);
            }
            IdSalt::of_new_cluster(&file)
        }
        (_, None) => IdSalt::default(),
    }
}

impl Bootstrap {
    /// Checks the data directory, and obtains the ids and the membership of a new server from its
    /// cluster or coordinator. [`Self::start`] does this unless it has been done. It is safe to
    /// cancel and to retry.
    pub async fn join(&mut self) -> Result<(), Error> {
        if self.stage == Stage::Joined {
            return self.check_data_dir().map(drop);
        }
        let plan = self.checked_plan()?;
        self.report_unused_restore(plan)?;
        match self.origin {
            Origin::Cluster => {
                self.record_join()?;
                let mut starter = self.starter();
                // The id in a file may be a placeholder, which the cluster's id overrides.
                let stated = if self.flags.has_cluster { self.file.cluster } else { None };
                join::join(&mut self.config, &self.file, &self.login, stated, &mut starter).await?;
                self.origin = Origin::Settings;
            }
            Origin::Coordinator(wanted) => {
                join::register(&mut self.config, wanted).await?;
                self.origin = Origin::Settings;
            }
            Origin::Data | Origin::Settings => {}
        }
        self.stage = Stage::Joined;
        Ok(())
    }

    /// Ensures that a later start continues this join, even without its settings.
    fn record_join(&self) -> Result<(), Error> {
        let data_dir = &self.config.data_dir;
        let record = PendingJoin::of(data_dir);
        if self.overridden.is_none() {
            let written = record.write(&self.file);
            return written.map_err(|error| Error::in_data_dir(error.into(), data_dir));
        }
        tracing::warn!(
            join = %self.file.join.join(","),
            "continuing the join that an earlier start began; to found a new cluster instead, \
             stop this server and delete {}",
            record.path().display()
        );
        Ok(())
    }

    /// Joins the cluster if necessary, and starts the server with a [`Starter`]. If this is
    /// cancelled, the data directory is left as after a crash. A server waits here until its member
    /// is replaced if it has lost its data, and until all voters run if it adopts etcd's data.
    pub async fn start(mut self) -> Result<Running, Error> {
        self.join().await?;
        let mut starter = self.starter();
        let mut config = self.config;
        let server = starter.start(&mut config).await;
        let server = server.map_err(|error| Error::in_data_dir(error, &config.data_dir))?;
        // The file has no effect while the directory has an identity, and each start tries again.
        if let Err(error) = PendingJoin::of(&config.data_dir).remove() {
            tracing::warn!(%error, "cannot remove the marker file of the finished join");
        }
        Ok(Running { server, config, starter })
    }

    pub(crate) fn starter(&self) -> Starter {
        let mut starter = Starter::new(&self.file, &self.config);
        starter.options.clone_from(&self.options);
        if identity::checks_cluster_at_restart(&self.file, &self.flags) {
            starter.require_configured_cluster(&self.file);
        }
        starter
    }
}

/// A started server. Call [`Running::run_until`] right away, because only that method performs
/// `auto-rejoin` and checks whether an initial member's cluster already runs with different ids.
pub struct Running {
    server: Server,
    config: ServerConfig,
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
        let Self { mut server, mut config, mut starter } = self;
        let mut shutdown = pin!(shutdown);
        loop {
            let restart = tokio::select! {
                restart = starter.monitor(&server, &config) => Some(restart),
                () = &mut shutdown => None,
            };
            server.stop().await;
            let Some(restart) = restart else { return Ok(()) };
            let restarted = async {
                match starter.resume(restart, &mut config).await? {
                    true => starter.start(&mut config).await.map(Some),
                    false => Ok(None),
                }
            };
            let restarted = tokio::select! {
                restarted = restarted => restarted,
                () = &mut shutdown => Ok(None),
            };
            match restarted.map_err(|error| Error::in_data_dir(error, &config.data_dir))? {
                Some(restarted) => server = restarted,
                None => return Ok(()),
            }
        }
    }
}
