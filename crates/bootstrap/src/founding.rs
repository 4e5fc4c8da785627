//! Chooses the ids of an initial member, and runs the server under them.

use std::future::pending;

use anyhow::{Result, bail};
use kvraft_server::{ConfigFile, Founder, IdSalt, Server, ServerConfig};
use kvraft_store::Identity;
use sd_notify::NotifyState;

use super::{Origin, ServerArgs, in_data_dir, stdin_closed, tell_systemd};
use crate::common::signals::Stop;

/// The salt of the ids that the settings leave out. `stored` is the data directory's identity.
pub(super) fn salt(
    file: &ConfigFile,
    args: &ServerArgs,
    origin: &Origin,
    stored: Option<&Identity>,
) -> IdSalt {
    match (origin, stored) {
        (_, Some(stored)) => IdSalt::of_directory(file, stored),
        (Origin::Settings, None) => {
            let mut file = file.clone();
            // A lone server is listed where it listens, often 0.0.0.0 on every machine.
            if let ([own], Some(advertised)) = (&mut file.members[..], &args.advertise_peer) {
                own.peer.clone_from(advertised);
            }
            IdSalt::of_new_cluster(&file)
        }
        (_, None) => IdSalt::default(),
    }
}

/// Runs the server until it is stopped. A `founder` that discovers its cluster under other ids
/// restarts once with those.
pub(super) async fn serve(
    mut config: ServerConfig,
    mut founder: Option<Founder>,
    mut stop: Stop,
    stops_with_stdin: bool,
) -> Result<()> {
    let data_dir = config.data_dir.clone();
    let failed = |error| in_data_dir(error, &data_dir);
    if let Some(founder) = &founder {
        founder.prepare(&mut config).await.map_err(failed)?;
    }
    loop {
        let server = tokio::select! {
            started = Server::start(config.clone()) => started.map_err(failed)?,
            // Nothing has been acknowledged yet, so the disk is as after a crash.
            _ = stop.asked() => bail!("stopped while starting"),
        };
        tell_systemd(NotifyState::Ready);
        let discovery = async {
            if let Some(founder) = founder.take()
                && let Some(cluster) = founder.find_cluster(&server, &config).await
            {
                return (founder, cluster);
            }
            pending().await
        };
        let discovered = tokio::select! {
            discovered = discovery => Some(discovered),
            _ = stop.asked() => None,
            () = stdin_closed(), if stops_with_stdin => None,
        };
        if discovered.is_none() {
            tell_systemd(NotifyState::Stopping);
        }
        server.stop().await;
        let Some((founder, cluster)) = discovered else { return Ok(()) };
        founder.adopt(&mut config, cluster).map_err(failed)?;
    }
}
