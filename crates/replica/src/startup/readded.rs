//! Finds the member that was added for a stopped server after its own member was removed.
//!
//! Start scripts for etcd do that when they find no database, and expect an empty server to join.
//!
//! Invariants:
//! - as in `join`, only the id of a learner that has never started is used;
//! - the old member's removal is committed, because the addition could not begin before that.

use kvraft_base::MemberId;

use super::{DiskState, Provenance, Responses, RunningPeer, Settings};

/// Limits the delay of a start whose peers are all unreachable.
const QUERY_COUNT_MAX: u32 = 4;

/// An unstarted learner that has taken the address of this server's removed member.
#[derive(Clone, Copy, Debug)]
pub struct Readded<'a> {
    /// The learner.
    pub member: MemberId,
    /// A peer that lists it.
    pub peer: &'a RunningPeer,
}

impl<'a> Readded<'a> {
    /// Whether to query the peers briefly before [`Self::find`], after `query_count` such queries.
    #[must_use]
    pub fn needs_query(disk: &DiskState, query_count: u32, responses: &Responses) -> bool {
        *disk == DiskState::Stored && query_count < QUERY_COUNT_MAX && responses.running.is_empty()
    }

    /// Searches the member lists of the cluster in `settings`.
    #[must_use]
    pub fn find(settings: &Settings, responses: &'a Responses) -> Option<Self> {
        let (cluster, old) = settings.ids;
        let peers = responses.running.iter().filter(|peer| peer.cluster == cluster);
        let listings = peers.filter_map(|peer| {
            let own = peer.members.iter().find(|it| settings.has_address_of(&it.info))?;
            Some((own.id, !own.is_learner || !own.info.name.is_empty(), peer))
        });
        // Member ids only increase, so this is the newest listing.
        let (member, has_started, peer) =
            listings.max_by_key(|(id, started, _)| (*id, *started))?;
        let is_removed = member > old && peer.members.iter().all(|it| it.id != old);
        (is_removed && !has_started).then_some(Self { member, peer })
    }

    /// Whether the server may set `data` aside. A cluster with equal ids may be another one.
    #[must_use]
    pub fn may_replace(&self, data: &Provenance, settings: &Settings) -> bool {
        let responses = Responses { running: vec![self.peer.clone()], ..Responses::default() };
        !data.has_data || data.belongs_to(self.peer.cluster, &responses.reports(settings))
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::{ClusterId, MemberInfo};

    use super::*;
    use crate::{identity::PeerIdentity, startup::ListedMember};

    fn settings() -> Settings {
        let ids = (ClusterId(7), MemberId(3));
        Settings { addresses: vec!["c:1".to_owned()], ids, ..Settings::default() }
    }

    /// A peer that lists this member at the server's address.
    fn peer(id: u64, name: &str, is_learner: bool) -> RunningPeer {
        let (name, peer_addresses) = (name.to_owned(), settings().addresses);
        let info = MemberInfo { name, peer_addresses, ..MemberInfo::default() };
        RunningPeer {
            cluster: ClusterId(7),
            identity: PeerIdentity { founding: 70, ..PeerIdentity::default() },
            members: vec![ListedMember { id: MemberId(id), info, is_learner }],
            ..RunningPeer::default()
        }
    }

    #[test]
    fn only_a_later_learner_that_has_never_started_is_used() {
        let added = || peer(4, "", true);
        let mut moved = added();
        moved.members.push(ListedMember { id: MemberId(3), ..ListedMember::default() });
        for (running, is_found) in [
            (vec![added()], true),
            (vec![added(), peer(3, "c", false)], true),
            (vec![], false),
            (vec![moved], false),
            (vec![peer(2, "", true)], false),
            (vec![peer(3, "", true)], false),
            (vec![peer(4, "", false)], false),
            (vec![peer(4, "c", true), added()], false),
            (vec![peer(5, "c", false), added()], false),
            (vec![RunningPeer { cluster: ClusterId(8), ..added() }], false),
        ] {
            let responses = Responses { running, ..Responses::default() };
            let found = Readded::find(&settings(), &responses).map(|it| it.member);
            assert_eq!(found, is_found.then_some(MemberId(4)), "{responses:?}");
        }
    }

    #[test]
    fn foreign_or_unproven_data_is_not_replaced() {
        let readded = Readded { member: MemberId(4), peer: &peer(4, "", true) };
        for (founding, has_data, expected) in
            [(70, true, true), (71, true, false), (0, true, false), (0, false, true)]
        {
            let data = Provenance { founding, has_data, ..Provenance::default() };
            assert_eq!(readded.may_replace(&data, &settings()), expected, "{data:?}");
        }
    }
}
