//! Keeps deciding while a server runs, to find out when it must restart.

use std::{future::pending, time::Duration};

use kvraft_base::{ClusterId, Position};
use kvraft_replica::startup::{DiskState, Founding, Outcome, Provenance, Query, Role, Status};

use super::{
    RETRY_INTERVAL, Starter,
    replace::{NewMember, Replacement},
};
use crate::{config::ServerConfig, daemons::server::Server, disk::old_data::Fingerprint};

/// The interval at which a running server without a leader checks whether it was replaced.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why a running server must stop, from [`Starter::monitor`].
#[derive(Debug)]
pub struct Restart(pub(super) Cause);

#[derive(Debug)]
pub(super) enum Cause {
    /// The cluster already runs with this id, which differs from the one that this server derived.
    OtherIds(ClusterId),
    /// The leader has replaced the member whose data is on this volume.
    Replaced(NewMember, Fingerprint),
    /// A peer has rejected the directory.
    Rejected,
    /// The server must not run on a directory in this state.
    Disk(DiskState),
    /// The server has deleted its table to make space for a snapshot.
    TableDiscarded,
}

/// A fatal error from which a server can recover within its process.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stop {
    /// The directory lacks data that the member once had.
    Rejected,
    Removed,
    TableDiscarded,
}

fn status(server: &Server, config: &ServerConfig) -> Status {
    let cache = &server.edge().status_cache;
    let raft = cache.snapshot().raft;
    let (founding, directories) = cache.lineage();
    let cluster = Some(config.cluster);
    let has_data = raft.last != Position::ZERO;
    Status {
        member: config.member,
        provenance: Provenance { cluster, founding, directories, has_data },
        is_voter: raft.membership.members.is_voter(config.member),
        has_leader: cache.has_leader(),
    }
}

/// Logs `reason`, unless it is the one that was `logged` last.
fn log_refusal(reason: String, logged: &mut String) {
    if reason != *logged {
        tracing::error!(%reason, "cannot rejoin with this data directory");
        *logged = reason;
    }
}

impl Starter {
    /// Waits until `server` must be stopped and passed to [`Self::resume`]. It is safe to cancel.
    pub async fn monitor(&mut self, server: &Server) -> Restart {
        let mut stop = self.stop.clone();
        let stopped = async {
            let found = stop.wait_for(Option::is_some).await.ok().and_then(|it| *it);
            let Some(stop) = found else { return pending().await };
            stop
        };
        let cause = tokio::select! {
            Some(cause) = self.poll_peers(server) => cause,
            stop = stopped => match stop {
                Stop::TableDiscarded => Cause::TableDiscarded,
                Stop::Rejected => Cause::Rejected,
                Stop::Removed => Cause::Disk(DiskState::Removed(status(server, &self.config))),
            },
        };
        self.observe(server);
        Restart(cause)
    }

    /// Passes the running server's members to the queries, and its status to the state machine.
    fn observe(&mut self, server: &Server) {
        let membership = server.edge().status_cache.snapshot().raft.membership;
        self.queries.discover(&membership.members, self.config.member);
        self.startup.on_disk(DiskState::of_running(status(server, &self.config)));
    }

    /// Queries the peers until the server must restart. Returns `None` once their responses can no
    /// longer cause that, and there is no old data to reclaim.
    async fn poll_peers(&mut self, server: &Server) -> Option<Cause> {
        self.configure().ok()?;
        let volume = Fingerprint::of(&self.config.data_dir);
        let mut logged = String::new();
        loop {
            self.observe(server);
            let query = self.startup.query();
            let may_act = self.startup.settings.auto_rejoin || !self.old_data().is_empty();
            if query == Query::Skip && !may_act {
                return None;
            }
            // A sole founder lists no peers, so only a caller can reveal an existing cluster.
            let is_alone = self.startup.settings.role == Role::SoleFounder;
            let may_be_invited = matches!(self.startup.disk(), DiskState::Unused(..))
                && self.applicant.follows_calls(&self.startup.settings);
            let caller = match server.edge().peers.get() {
                Some(peers) if is_alone || may_be_invited => peers.take_rejected_caller(),
                _ => None,
            };
            let responses = self.queries.run(query, caller).await;
            self.follow_inviters(&responses);
            // The server may have received entries or found a leader during the queries.
            self.observe(server);
            match self.startup.decide(&responses) {
                Outcome::Found(Founding::WithIds(cluster)) => {
                    return Some(Cause::OtherIds(cluster));
                }
                outcome if outcome.stops_server() => {
                    return Some(Cause::Disk(self.startup.disk().clone()));
                }
                Outcome::Replace(targets) => {
                    match self.request_replacement(targets, &responses, Some(server)).await {
                        Ok(Replacement::Granted(new)) => return Some(Cause::Replaced(new, volume)),
                        Ok(Replacement::Declined(_)) => {}
                        Err(error) => log_refusal(error.to_string(), &mut logged),
                    }
                }
                Outcome::Refuse(reason) => log_refusal(reason.to_string(), &mut logged),
                _ => {}
            }
            let pause = if query == Query::Brief { RETRY_INTERVAL } else { CHECK_INTERVAL };
            self.wait_and_reclaim(pause, server).await;
        }
    }
}
