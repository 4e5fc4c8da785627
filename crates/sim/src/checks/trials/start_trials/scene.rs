//! The cluster as one starting server finds it.

use std::collections::BTreeSet;

use kvraft_base::{ClusterId, MemberId, MemberInfo, Members, Prng, Reader, Writer};
use kvraft_replica::{
    PeerIdentity,
    startup::{
        ListedMember, Provenance, Responses, Role, RunningPeer, Settings, identifying_addresses,
    },
};
use kvraft_store::{Directories, Identity};

use crate::world::{CLUSTER, World, first_directory, initial_members};

/// A cluster whose id differs from the simulated one by more than a salt.
pub(super) const OTHER_CLUSTER: ClusterId = ClusterId(CLUSTER.0 + 1);

pub(super) fn address_of(id: MemberId) -> String {
    format!("m{id}:2380")
}

pub(super) fn info_of(id: MemberId) -> MemberInfo {
    MemberInfo {
        name: format!("m{id}"),
        peer_addresses: vec![address_of(id)],
        ..MemberInfo::default()
    }
}

/// Gives each member a name and a peer address, which simulated members may lack.
pub(super) fn with_infos(members: &Members) -> Members {
    let mut draft = members.draft();
    draft.infos = members.ids().into_iter().map(|id| (id, info_of(id))).collect();
    draft.finish().expect("only names and addresses have changed")
}

pub(super) fn settings_of(id: MemberId, founder_count: usize) -> Settings {
    let addresses = identifying_addresses(vec![address_of(id), WILDCARD.to_owned()]);
    let name = info_of(id).name;
    let ids = (CLUSTER, id);
    let role = Role::of(founder_count);
    Settings { name, addresses, ids, role, ..Settings::default() }
}

/// An address that several servers may list.
pub(super) const WILDCARD: &str = "0.0.0.0:2380";

pub(super) struct Scene<'a> {
    pub(super) world: &'a World,
    /// The initial member on whose machine the server starts.
    pub(super) own: MemberId,
    pub(super) founders: Members,
    /// The responses of the reachable servers.
    pub(super) peers: Vec<RunningPeer>,
}

impl<'a> Scene<'a> {
    pub(super) fn draw(world: &'a World, with_log: &BTreeSet<MemberId>, prng: &mut Prng) -> Self {
        let own = MemberId(prng.between(1, world.config.servers));
        let founders = with_infos(&initial_members(world.config.servers));
        let is_reachable = |id| id != own && world.can_connect(own, id);
        let reachable =
            world.servers.running().filter(|(id, _)| is_reachable(*id) && prng.chance(5, 6));
        let peers = reachable.map(|(member, lanes)| {
            let raft = lanes.node.raft();
            let directory = first_directory(member);
            let stored =
                Identity { cluster: CLUSTER, member, members: founders.clone(), directory };
            let current = with_infos(raft.members());
            // Each peer reports its first directory, so it is empty only if it never had a log.
            let is_empty = raft.last().index.0 == 0 && !with_log.contains(&member);
            let lineage = (lanes.node.lineage().0, &Directories::new());
            let mut identity = PeerIdentity::new(&stored, &current, is_empty, lineage);
            identity.is_current_leader = lanes.node.is_current_leader();
            identity.version = lanes.machine.kv().cluster_version();
            let mut writer = Writer::new();
            identity.encode(&mut writer);
            let received = PeerIdentity::decode(&mut Reader::new(writer.finish()));
            assert_eq!(
                received.ok().as_ref(),
                Some(&identity),
                "an identity survives the handshake"
            );
            let address = address_of(member);
            let members = ListedMember::all(&current);
            RunningPeer { address, cluster: CLUSTER, identity, members }
        });
        Self { world, own, peers: peers.collect(), founders }
    }

    pub(super) fn settings(&self) -> Settings {
        settings_of(self.own, self.founders.voters().len())
    }

    pub(super) fn responses(&self) -> Responses {
        Responses { running: self.peers.clone(), ..Responses::default() }
    }

    /// The ids in a used directory of this cluster, or of another one that resembles it.
    pub(super) fn draw_data(&self, is_own: bool, prng: &mut Prng) -> Provenance {
        let directory = |id| if is_own { first_directory(id) } else { !first_directory(id) };
        let directories = self.world.servers.keys().map(|id| (*id, directory(*id))).collect();
        let founding = self.peers.iter().map(|it| it.identity.founding).max().unwrap_or(0);
        let (cluster, founding) = match is_own {
            true => (CLUSTER, prng.one_of(&[0, founding])),
            false => {
                (prng.one_of(&[CLUSTER, OTHER_CLUSTER]), prng.one_of(&[0, founding, !founding]))
            }
        };
        Provenance {
            cluster: prng.chance(3, 4).then_some(cluster),
            founding,
            directories,
            has_data: true,
        }
    }
}
