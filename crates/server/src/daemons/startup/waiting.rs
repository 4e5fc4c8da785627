//! The log messages of a server that cannot start yet.
//!
//! Invariant: a message mentions `kvraft recover` only if no quorum responds, since a recovery
//! would split a working cluster.

use std::{
    fmt,
    time::{Duration, Instant},
};

use kvraft_replica::startup::{Missing, Responses, Role, Settings, is_quorum_responding};

use crate::daemons::acceptance::RejectedStart;

/// The interval at which an unchanged reason for waiting is logged again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

/// The reason why an attempt has failed.
pub(super) enum Obstacle {
    Missing(Missing),
    /// Each peer's reason for not replacing the member.
    Rejections(Vec<String>),
    /// The reason why etcd's database could not be fetched.
    Fetch(String),
}

impl Obstacle {
    /// Whether peers refuse this server, as opposed to being absent or busy.
    fn is_rejection(&self, responses: &Responses) -> bool {
        // A handshake fails, usually because the TLS settings differ.
        let has_failed_handshake = !responses.unidentified.is_empty();
        match self {
            Self::Rejections(_) | Self::Missing(Missing::Listing) => true,
            Self::Missing(Missing::Proof | Missing::Removal) => {
                has_failed_handshake || !responses.running.is_empty()
            }
            Self::Missing(Missing::Cluster | Missing::EtcdData | Missing::Members(_)) => {
                has_failed_handshake
            }
            Self::Fetch(_) => false,
        }
    }
}

/// Logs the reason for waiting when it changes, and again from time to time. Also marks the start
/// as rejected for as long as that is the reason.
#[derive(Default)]
pub(super) struct WaitLog {
    /// The reason that was logged last, and the time.
    last: Option<(String, Instant)>,
    rejected: Option<RejectedStart>,
}

impl WaitLog {
    pub(super) fn log(&mut self, obstacle: &Obstacle, responses: &Responses, settings: &Settings) {
        self.rejected = obstacle.is_rejection(responses).then(RejectedStart::begin);
        let Responses { running, etcd, unidentified, silent, .. } = responses;
        let waiting = Waiting {
            obstacle,
            responded: running.iter().map(|peer| peer.address.as_str()).collect(),
            silent: &[&etcd[..], unidentified, silent].concat(),
            is_quorum_responding: is_quorum_responding(&responses.reports(settings)),
            own_addresses: &settings.addresses,
            is_sole_founder: settings.role == Role::SoleFounder,
        };
        let (event, reason) = match obstacle {
            Obstacle::Missing(Missing::EtcdData | Missing::Members(_)) | Obstacle::Fetch(_) => {
                ("cannot adopt etcd's data yet", waiting.describe_obstacle())
            }
            _ => ("cannot rejoin the cluster yet", waiting.to_string()),
        };
        if self.is_due(&reason) {
            tracing::warn!(%reason, "{event}; retrying");
        }
    }

    /// Stops marking the start as rejected, until the next call of [`Self::log`].
    pub(super) fn clear_rejection(&mut self) {
        self.rejected = None;
    }

    pub(super) fn log_restore(&mut self, reason: &str, is_routine: bool) {
        if !self.is_due(reason) {
            return;
        }
        if is_routine {
            tracing::info!(%reason, "the restore is in progress");
        } else {
            tracing::warn!(%reason, "cannot restore the backup yet; retrying");
        }
    }

    /// Whether `reason` differs from the one that was logged last.
    pub(super) fn is_new(&self, reason: &str) -> bool {
        self.last.as_ref().is_none_or(|(last, _)| last != reason)
    }

    /// Whether to log `reason` now. If so, records it as logged.
    fn is_due(&mut self, reason: &str) -> bool {
        let is_repeated =
            |(last, at): &(String, Instant)| last == reason && at.elapsed() < REMINDER_INTERVAL;
        let is_due = !self.last.as_ref().is_some_and(is_repeated);
        if is_due {
            self.last = Some((reason.to_owned(), Instant::now()));
        }
        is_due
    }
}

/// The log message after a failed attempt to rejoin: the peers, the obstacle and the next step.
struct Waiting<'a> {
    obstacle: &'a Obstacle,
    responded: Vec<&'a str>,
    silent: &'a [String],
    is_quorum_responding: bool,
    own_addresses: &'a [String],
    is_sole_founder: bool,
}

impl Waiting<'_> {
    fn describe_obstacle(&self) -> String {
        let text = match self.obstacle {
            Obstacle::Rejections(reasons) => {
                return format!("No peer has replaced the old member ({})", reasons.join("; "));
            }
            Obstacle::Fetch(reason) => return format!("fetching the database failed: {reason}"),
            Obstacle::Missing(Missing::Members(members)) => {
                return members.iter().map(ToString::to_string).collect::<Vec<_>>().join(". ");
            }
            Obstacle::Missing(Missing::EtcdData) => {
                "a peer runs etcd or has its data, but this data directory has none. Mount this \
                 server's volume, or restore the same snapshot here, and start it again. If its \
                 disk is lost, run etcd on the others, and remove this member. To create an empty \
                 cluster, stop that peer first"
            }
            Obstacle::Missing(Missing::Listing) => {
                return format!(
                    "The cluster has no member with this server's name and peer address ({}). \
                     Check both, or add the member with 'kvraft member add'",
                    self.own_addresses.join(", ")
                );
            }
            Obstacle::Missing(Missing::Cluster) if self.responded.is_empty() => {
                "Start the other servers, or check their addresses"
            }
            Obstacle::Missing(Missing::Cluster) => {
                "The peers that responded have empty logs. If they once had data, mount their \
                 volumes. To found a new cluster, start all initial members on empty data \
                 directories"
            }
            Obstacle::Missing(Missing::Proof) => {
                "No peer has confirmed that this data belongs to its cluster, and none has \
                 identified itself as the leader, which earlier releases never do. If this \
                 persists, mount this server's own volume, or empty the directory"
            }
            Obstacle::Missing(Missing::Removal) => {
                "No peer of this data directory's cluster has confirmed the removal of its member"
            }
        };
        text.to_owned()
    }
}

impl fmt::Display for Waiting<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.responded[..] {
            [] => write!(f, "no peer responded")?,
            responded => write!(f, "{} responded", responded.join(", "))?,
        }
        match (&self.responded[..], self.silent) {
            (_, []) => {}
            ([], silent) => write!(f, " at {}", silent.join(", "))?,
            (_, silent) => write!(f, ", but not {}", silent.join(", "))?,
        }
        write!(f, ". {}", self.describe_obstacle())?;
        if !self.is_quorum_responding {
            f.write_str(
                ". Rejoining needs a quorum of the other members. Only if the quorum is \
                 permanently lost, see 'kvraft recover --help'",
            )?;
        }
        if self.is_sole_founder && self.responded.is_empty() {
            f.write_str(". To create a new cluster of one, start it once without auto-rejoin")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting<'a>(obstacle: &'a Obstacle, responded: &[&'a str]) -> Waiting<'a> {
        Waiting {
            obstacle,
            responded: responded.to_vec(),
            silent: &[],
            is_quorum_responding: responded.len() > 1,
            own_addresses: &[],
            is_sole_founder: false,
        }
    }

    #[test]
    fn message_names_the_peers_and_mentions_recovery_only_without_a_quorum() {
        let missing = [Missing::Cluster, Missing::Listing, Missing::Proof, Missing::Removal];
        let rejections = Obstacle::Rejections(vec!["b:1: it knows no leader".to_owned()]);
        let silent = ["c:1".to_owned()];
        for obstacle in missing.map(Obstacle::Missing).iter().chain([&rejections]) {
            let text = waiting(obstacle, &["b:1", "c:1"]).to_string();
            assert!(
                text.starts_with("b:1, c:1 responded. ") && !text.contains("recover"),
                "{text}"
            );
            let text = Waiting { silent: &silent, ..waiting(obstacle, &["b:1"]) }.to_string();
            assert!(text.starts_with("b:1 responded, but not c:1. "), "{text}");
            assert!(text.contains("kvraft recover"), "{text}");
        }
    }

    #[test]
    fn start_is_rejected_only_while_peers_refuse_the_server() {
        let silent = Responses { silent: vec!["b:1".to_owned()], ..Responses::default() };
        let other_tls = Responses { unidentified: vec!["b:1".to_owned()], ..Responses::default() };
        let mut log = WaitLog::default();
        for (obstacle, responses, is_rejected) in [
            (Obstacle::Missing(Missing::Cluster), &other_tls, true),
            (Obstacle::Missing(Missing::Cluster), &silent, false),
            (Obstacle::Missing(Missing::Proof), &silent, false),
            (Obstacle::Fetch("it was interrupted".to_owned()), &silent, false),
            (Obstacle::Rejections(vec!["b:1: it cannot reach it".to_owned()]), &silent, true),
        ] {
            log.log(&obstacle, responses, &Settings::default());
            assert_eq!(
                crate::daemons::server::Server::is_start_rejected(),
                is_rejected,
                "{responses:?}"
            );
        }
        log.clear_rejection();
        assert!(!crate::daemons::server::Server::is_start_rejected());
        log.log(&Obstacle::Missing(Missing::Listing), &silent, &Settings::default());
        drop(log);
        assert!(!crate::daemons::server::Server::is_start_rejected());
    }

    #[test]
    fn only_a_sole_initial_member_without_peers_is_advised_to_found_a_cluster() {
        let obstacle = Obstacle::Missing(Missing::Cluster);
        for (is_sole_founder, responded, is_advised) in
            [(true, &[][..], true), (true, &["b:1"], false), (false, &[], false)]
        {
            let text = Waiting { is_sole_founder, ..waiting(&obstacle, responded) }.to_string();
            assert_eq!(text.contains("cluster of one"), is_advised, "{text}");
        }
    }
}
