//! The set of peers, and the admission of new ones.
//!
//! The set differs from the configuration. A removed member stays briefly so that it learns of its
//! removal. An unknown server may be the leader: a server that was down while members were added
//! has an old configuration, whose members may all be gone.
//!
//! Invariants:
//! - a removed member keeps its connections for [`PeerConfig::linger`]. After that, every greeting
//!   gets only the answer that it was removed;
//! - a peer is removed or told of its removal only on the basis of a committed, non-joint
//!   configuration. Such a configuration is never undone, and its used ids are never reused. Any
//!   other could cut off the legitimate leader, whose log lacks the change;
//! - a guest is a server of this cluster that is not known to be removed. It is trusted no more
//!   than any peer. The number of guests is bounded, and a disconnected guest is forgotten.
//!
//! [`PeerConfig::linger`]: super::PeerConfig::linger

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, RwLockReadGuard, RwLockWriteGuard},
};

use kvraft_base::{Index, MemberId, limits};
use kvraft_proto::etcdserverpb::MemberListResponse;
use tokio::time::Instant;

use super::{
    ConnectionKind, Net, dial,
    frame::Hello,
    link::{Peer, Places, Standing},
};
use crate::observe::logs::hex;

/// This server's view of the cluster's members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peers {
    /// Each member's `host:port` addresses, most likely first. This server advertises its own
    /// entry.
    pub addresses: BTreeMap<MemberId, Vec<String>>,
    /// The index of the latest committed, non-joint configuration. All its members are in
    /// `addresses`, so a missing id up to `id_max` was permanently removed. With `None`, no member
    /// is known to be removed.
    pub settled: Option<Index>,
    /// The highest member id ever assigned, according to that configuration.
    pub id_max: MemberId,
    /// The member list for joining servers.
    pub introduction: Introduction,
}

/// The member list for a server that wants to join.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Introduction {
    /// The log index of the listed configuration. Higher is newer.
    pub index: Index,
    /// The members, with addresses as `host:port`, and the cluster's id in the header.
    pub list: MemberListResponse,
}

/// The list contains no floating-point numbers.
impl Eq for Introduction {}

/// The peer set, as seen by the connections' tasks.
#[derive(Default)]
pub(super) struct Roster {
    pub(super) peers: BTreeMap<MemberId, Arc<Peer>>,
    own: Vec<String>,
    pub(super) introduction: Introduction,
    id_max: MemberId,
    settled: Option<Index>,
}

/// The decision on a greeting.
pub(super) enum GreetingAnswer {
    /// A peer, or a guest.
    Welcome(Arc<Peer>),
    /// The sender was removed by the configuration at this index.
    Removed(Index),
    /// The reason for the rejection.
    Refused(String),
}

/// Maximum number of guests: as many as one membership change can add.
const GUEST_COUNT_MAX: usize = limits::VOTERS_MAX + limits::LEARNERS_MAX;

impl Net {
    pub(super) fn roster(&self) -> RwLockReadGuard<'_, Roster> {
        self.roster.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn roster_mut(&self) -> RwLockWriteGuard<'_, Roster> {
        self.roster.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// This server's advertised addresses.
    pub(super) fn own_addresses(&self) -> Vec<String> {
        self.roster().own.clone()
    }

    pub(super) fn peer(&self, id: MemberId) -> Option<Arc<Peer>> {
        self.roster().peers.get(&id).cloned()
    }

    /// Adds, updates and removes peers.
    pub(super) fn set_peers(self: &Arc<Self>, peers: Peers) {
        let Peers { mut addresses, id_max, settled, introduction } = peers;
        let mut roster = self.roster_mut();
        roster.own = addresses.remove(&self.config.me).unwrap_or_default();
        // A greeting cannot hold more.
        roster.own.truncate(limits::MEMBER_ADDRESSES_MAX);
        roster.introduction = introduction;
        roster.id_max = id_max;
        roster.settled = settled;
        let until = Instant::now() + self.config.linger;
        for (id, peer) in &roster.peers {
            let known = addresses.contains_key(id);
            peer.standing.send_if_modified(|standing| {
                let next = match standing {
                    _ if known => Standing::Member,
                    _ if settled.is_none() => return false,
                    Standing::Guest { .. } if id_max < *id => return false,
                    Standing::Leaving { .. } | Standing::Gone => return false,
                    Standing::Guest { .. } | Standing::Member => Standing::Leaving { until },
                };
                std::mem::replace(standing, next) != next
            });
        }
        for (id, addresses) in addresses {
            match roster.peers.get(&id) {
                Some(peer) => peer.move_to(addresses),
                None => {
                    let places = Places { known: addresses, ..Places::default() };
                    drop(self.begin(&mut roster, id, places, Standing::Member));
                }
            }
        }
    }

    /// Adds a peer and starts dialling it.
    fn begin(
        self: &Arc<Self>,
        roster: &mut Roster,
        id: MemberId,
        places: Places,
        standing: Standing,
    ) -> Arc<Peer> {
        let peer = Arc::new(Peer::new(id, places, standing, Arc::clone(&self.events)));
        roster.peers.insert(id, Arc::clone(&peer));
        for kind in ConnectionKind::ALL {
            self.spawn(dial::dial(Arc::clone(self), Arc::clone(&peer), kind));
        }
        self.spawn(watch_over(Arc::clone(self), Arc::clone(&peer)));
        peer
    }

    /// Decides on a greeting that is addressed to this server.
    pub(super) fn admit(self: &Arc<Self>, hello: &Hello) -> GreetingAnswer {
        let id = hello.from;
        if id == self.config.me {
            return GreetingAnswer::Refused(format!("member {id:x} is this server itself"));
        }
        if id == MemberId::ZERO {
            return GreetingAnswer::Refused("a greeting without a member id".to_owned());
        }
        // Hold the lock throughout, so that a member that is being added is not mistaken for a
        // removed one.
        let mut roster = self.roster_mut();
        if let Some(peer) = roster.peers.get(&id) {
            if !hello.addresses.is_empty() {
                peer.says(hello.addresses.clone());
            }
            return GreetingAnswer::Welcome(Arc::clone(peer));
        }
        if let Some(settled) = roster.settled
            && id <= roster.id_max
        {
            return GreetingAnswer::Removed(settled);
        }
        let guests = roster.peers.values().filter(|peer| peer.is_guest()).count();
        if hello.addresses.is_empty() {
            let text =
                format!("member {id:x} is unknown here and does not say where it is reached");
            return GreetingAnswer::Refused(text);
        }
        if GUEST_COUNT_MAX <= guests {
            let text = format!(
                "member {id:x} is unknown here, as are {guests} others: no more are let in"
            );
            return GreetingAnswer::Refused(text);
        }
        let standing = Standing::Guest { until: Instant::now() + self.config.linger };
        let places = Places { said: hello.addresses.clone(), ..Places::default() };
        GreetingAnswer::Welcome(self.begin(&mut roster, id, places, standing))
    }

    /// Whether [`Self::admit`] answers this member with its removal.
    pub(super) fn is_removed(&self, id: MemberId) -> bool {
        let roster = self.roster();
        !roster.peers.contains_key(&id) && roster.settled.is_some() && id <= roster.id_max
    }

    /// Removes a peer if its deadline has passed. Returns whether it did.
    fn part_with(&self, peer: &Peer) -> bool {
        let now = Instant::now();
        // Read this before locking the roster, because a holder of a peer's state lock may take the
        // roster lock.
        let is_heard = peer.is_heard();
        let mut roster = self.roster_mut();
        let mut gone = false;
        peer.standing.send_if_modified(|standing| {
            match standing {
                Standing::Guest { until } if *until <= now && is_heard => {
                    *until = now + self.config.linger;
                }
                Standing::Guest { until } | Standing::Leaving { until } if *until <= now => {
                    *standing = Standing::Gone;
                }
                _ => return false,
            }
            gone = *standing == Standing::Gone;
            true
        });
        if gone {
            roster.peers.remove(&peer.id);
        }
        gone
    }
}

/// Removes a peer when its deadline passes.
async fn watch_over(net: Arc<Net>, peer: Arc<Peer>) {
    let part = async {
        loop {
            peer.expired().await;
            if net.part_with(&peer) {
                let peer = hex(peer.id);
                tracing::info!(%peer, "this peer is gone: its connections are closed");
                return;
            }
        }
    };
    tokio::select! {
        () = net.stopped() => {}
        () = part => {}
    }
}
