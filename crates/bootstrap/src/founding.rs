//! Chooses the cluster id and member id of a new cluster's initial member, and runs the server.

use std::{future::pending, pin::pin};

use kvraft_server::{ConfigFile, Founder, IdSalt, Server, ServerConfig};
use kvraft_store::Identity;

use crate::{Bootstrap, Error, Flags, Origin, join};

/// Returns the salt that is mixed into derived cluster and member ids. An existing server recovers
/// it from `stored`, the identity in its data directory. A new cluster computes it from the initial
/// peer addresses.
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
        self.check_data_dir()?;
        match self.origin {
            Origin::Cluster => join::join(&mut self.config, &self.file, &self.login).await?,
            Origin::Coordinator(wanted) => join::register(&mut self.config, wanted).await?,
            Origin::Data | Origin::Settings => return Ok(()),
        }
        self.origin = Origin::Settings;
        Ok(())
    }

    /// Joins the cluster if necessary, and starts the server with [`Server::start`]. If this is
    /// cancelled, the data directory is left as after a crash.
    pub async fn start(mut self) -> Result<Running, Error> {
        self.join().await?;
        let Self { mut config, founder, .. } = self;
        if let Some(founder) = &founder {
            let prepared = founder.prepare(&mut config).await;
            prepared.map_err(|error| Error::in_data_dir(error, &config.data_dir))?;
        }
        Ok(Running { server: start_server(&config).await?, config, founder })
    }
}

/// A started server. Call [`Running::run_until`] right away: that is where an initial member checks
/// whether its cluster already runs with different ids.
pub struct Running {
    server: Server,
    config: ServerConfig,
    founder: Option<Founder>,
}

impl Running {
    /// The server.
    #[must_use]
    pub fn server(&self) -> &Server {
        &self.server
    }

    /// Serves until `shutdown` completes, and then stops cleanly. If this server is an initial
    /// member and discovers that its cluster already runs with different ids, it adopts those ids
    /// and restarts once. Fails if that restart fails.
    pub async fn run_until(self, shutdown: impl Future<Output = ()>) -> Result<(), Error> {
        let Self { mut server, mut config, founder } = self;
        let mut shutdown = pin!(shutdown);
        let discovery = async {
            if let Some(founder) = &founder
                && let Some(cluster) = founder.find_cluster(&server, &config).await
            {
                return (founder, cluster);
            }
            pending().await
        };
        let discovered = tokio::select! {
            discovered = discovery => Some(discovered),
            () = &mut shutdown => None,
        };
        if let Some((founder, cluster)) = discovered {
            server.stop().await;
            let adopted = founder.adopt(&mut config, cluster);
            adopted.map_err(|error| Error::in_data_dir(error, &config.data_dir))?;
            server = tokio::select! {
                started = start_server(&config) => started?,
                () = &mut shutdown => return Ok(()),
            };
            shutdown.await;
        }
        server.stop().await;
        Ok(())
    }
}

async fn start_server(config: &ServerConfig) -> Result<Server, Error> {
    Server::start(config.clone()).await.map_err(|error| Error::in_data_dir(error, &config.data_dir))
}
