//! Chooses the cluster id and member id of a new cluster's initial member, and runs the server.

use std::pin::pin;

use kvraft_base::ClusterId;
use kvraft_server::{
    ConfigFile, DataLoss, Founder, IdSalt, Rejoiner, Server, ServerConfig, ServerOptions,
};
use kvraft_store::Identity;

use crate::{Bootstrap, Error, Flags, Origin, join};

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
        self.check_data_dir()?;
        match self.origin {
            Origin::Cluster => {
                let rejoiner = self.rejoiner.as_mut();
                join::join(&mut self.config, &self.file, &self.login, rejoiner).await?;
            }
            Origin::Coordinator(wanted) => join::register(&mut self.config, wanted).await?,
            Origin::Data | Origin::Settings => return Ok(()),
        }
        self.origin = Origin::Settings;
        Ok(())
    }

    /// Joins the cluster if necessary, and starts the server with [`Server::start`]. If this is
    /// cancelled, the data directory is left as after a crash. With `auto-rejoin`, a server that
    /// has lost its data waits here until its member is replaced.
    pub async fn start(mut self) -> Result<Running, Error> {
        self.join().await?;
        let is_new = !self.check_data_dir()?;
        let Self { mut config, founder, mut rejoiner, options, .. } = self;
        if let Some(founder) = founder.as_ref().filter(|_| is_new) {
            let prepared = founder.prepare(&mut config).await;
            prepared.map_err(|error| Error::in_data_dir(error, &config.data_dir))?;
        }
        let server = start_server(&mut config, &options, rejoiner.as_mut()).await?;
        Ok(Running { server, config, options, founder, rejoiner })
    }
}

/// A started server. Call [`Running::run_until`] right away, because only that method performs
/// `auto-rejoin` and checks whether an initial member's cluster already runs with different ids.
pub struct Running {
    server: Server,
    config: ServerConfig,
    options: ServerOptions,
    founder: Option<Founder>,
    rejoiner: Option<Rejoiner>,
}

/// The reason why a server restarts within its process, and the value that has detected it.
enum Restart<'a> {
    /// The cluster already runs with this id, which differs from the one that this server derived.
    OtherIds(&'a Founder, ClusterId),
    DataLost(&'a mut Rejoiner, DataLoss),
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
    /// be lost or replaced, and returns if an operator has removed it. Fails if a restart fails.
    pub async fn run_until(self, shutdown: impl Future<Output = ()>) -> Result<(), Error> {
        let Self { mut server, mut config, options, mut founder, mut rejoiner } = self;
        let mut shutdown = pin!(shutdown);
        loop {
            let (first_start, running, settings) = (founder.take(), &server, &config);
            let (finder, monitor) = (first_start.as_ref(), rejoiner.as_mut());
            let other_ids = async move {
                let founder = finder?;
                Some(Restart::OtherIds(founder, founder.find_cluster(running, settings).await?))
            };
            let data_lost = async move {
                let rejoiner = monitor?;
                let loss = rejoiner.monitor(running, settings).await;
                Some(Restart::DataLost(rejoiner, loss))
            };
            let restart = tokio::select! {
                Some(restart) = other_ids => Some(restart),
                Some(restart) = data_lost => Some(restart),
                () = &mut shutdown => None,
            };
            server.stop().await;
            let Some(restart) = restart else { return Ok(()) };
            let is_member = tokio::select! {
                is_member = restart.update_ids(&mut config) => is_member?,
                () = &mut shutdown => false,
            };
            if !is_member {
                return Ok(());
            }
            server = tokio::select! {
                started = start_server(&mut config, &options, rejoiner.as_mut()) => started?,
                () = &mut shutdown => return Ok(()),
            };
        }
    }
}

impl Restart<'_> {
    /// Gives the stopped server its new ids. Returns false if it was removed from the cluster.
    async fn update_ids(self, config: &mut ServerConfig) -> Result<bool, Error> {
        let is_member = match self {
            Self::OtherIds(founder, cluster) => founder.adopt(config, cluster).map(|()| true),
            Self::DataLost(rejoiner, loss) => rejoiner.recover(loss, config).await,
        };
        is_member.map_err(|error| Error::in_data_dir(error, &config.data_dir))
    }
}

async fn start_server(
    config: &mut ServerConfig,
    options: &ServerOptions,
    rejoiner: Option<&mut Rejoiner>,
) -> Result<Server, Error> {
    let started = match rejoiner {
        Some(rejoiner) => {
            rejoiner.options.clone_from(options);
            rejoiner.start(config).await
        }
        None => Server::start_with_options(config.clone(), options, None).await,
    };
    started.map_err(|error| Error::in_data_dir(error, &config.data_dir))
}
