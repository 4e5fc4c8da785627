//! Lets a waiting server find its cluster through the servers that try to connect to it.
//!
//! After a recovery, the only running server may be one that this server's settings do not list.
//! [`Applicant::find_inviters`](kvraft_replica::startup::Applicant::find_inviters) decides which
//! callers to follow.

use std::collections::BTreeSet;

use kvraft_base::MemberId;
use kvraft_replica::startup::{Query, Responses};
use tokio::{sync::watch, task::JoinSet};

use super::Starter;
use crate::{net::listener::Port, peers::Standby};

/// The open peer port of a waiting server, from [`Starter::listen_for_calls`].
#[derive(Debug, Default)]
pub struct Calls {
    listener: JoinSet<()>,
    callers: watch::Sender<BTreeSet<String>>,
}

impl Calls {
    /// Releases the port, and returns the callers' peer addresses.
    pub async fn close(mut self) -> Vec<String> {
        self.listener.shutdown().await;
        self.callers.borrow().iter().cloned().collect()
    }
}

impl Starter {
    /// Opens the peer port, if this server would follow a call.
    #[must_use]
    pub fn listen_for_calls(&self) -> Calls {
        let mut calls = Calls::default();
        // The start itself reports a port that is in use.
        if self.applicant.follows_calls(&self.startup.settings)
            && let Ok(ports) = Port::bind_peers(&self.config)
        {
            let standby = Standby::Rejoining {
                incarnation: 0,
                member_addresses: self.queries.configured().iter().cloned().collect(),
                callers: calls.callers.clone(),
            };
            calls.listener.spawn(standby.serve(ports, self.queries.tls.clone()));
        }
        calls
    }

    /// Closes the port, and queries the callers. Returns the addresses of those that await this
    /// server, which later queries include.
    pub async fn follow_calls(&mut self, calls: Calls) -> Vec<String> {
        let callers = calls.close().await;
        if callers.is_empty() {
            return Vec::new();
        }
        let responses = self.queries.run(Query::Full, Some((MemberId::ZERO, callers))).await;
        self.follow_inviters(&responses)
    }

    pub(super) fn follow_inviters(&mut self, responses: &Responses) -> Vec<String> {
        let inviters = self.applicant.find_inviters(&self.startup.settings, responses);
        self.queries.add(inviters.clone());
        inviters
    }
}
