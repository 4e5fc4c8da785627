//! Draws the data of a stopped etcd cluster. Every entry of its log is a write.

use kvraft_base::{Index, MemberId, Members, Position, Prng, Term};
use kvraft_replica::startup::{EtcdData, EtcdState};

use super::scene::{OTHER_CLUSTER, with_infos};
use crate::world::{CLUSTER, initial_members};

/// The last index of the longest log.
const INDEX_MAX: u64 = 10;

/// A property of one voter's data that rules out the adoption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    V2Keys,
    Alarm,
    NoWal,
    NoMembers,
    Corrupt,
    OtherCluster,
    OtherMembers,
    NotRestored,
}

#[derive(Debug)]
pub(super) struct EtcdCluster {
    pub(super) members: Members,
    /// The data of each member, in the order of their ids. A learner is last.
    pub(super) data: Vec<EtcdData>,
    /// The last index that a client may have seen acknowledged.
    pub(super) acknowledged: u64,
    /// The highest index in a voter's database.
    pub(super) applied: u64,
    pub(super) flaw: Option<Flaw>,
}

pub(super) fn is_corrupt(state: EtcdState) -> bool {
    state.hash != state.index
}

impl EtcdCluster {
    pub(super) fn draw(prng: &mut Prng) -> Self {
        let voter_count = prng.one_of(&[1, 2, 3, 3, 3, 4]);
        let has_learner = prng.chance(1, 3);
        let mut draft = initial_members(voter_count).draft();
        draft.id_max.0 += 1;
        draft.learners.extend(has_learner.then_some((draft.id_max, false)));
        let members = with_infos(&draft.finish().expect("the learner has a new id"));
        let lag = |prng: &mut Prng| prng.one_of(&[0, 0, 0, 1, 2]);
        let ends: Vec<_> = members.ids().iter().map(|_| INDEX_MAX - lag(prng)).collect();
        let mut of_voters = ends[..members.voters().len()].to_vec();
        of_voters.sort_unstable();
        // Half of the voters may have been a quorum before the last membership change.
        let acknowledged = of_voters[of_voters.len() / 2];
        let data = members.ids().into_iter().zip(ends).map(|(id, end)| {
            let committed = end.min(acknowledged) - u64::from(prng.chance(1, 6));
            let index = committed - lag(prng);
            EtcdData {
                ids: Some((CLUSTER, id)),
                members: Some(members.clone()),
                // Members remove compacted records at their own pace.
                state: EtcdState { index, hash: index, checksum: index * 2 + prng.below(2) },
                last_request: if end > index { end } else { 0 },
                last_committed_request: if committed > index { committed } else { 0 },
                reached: Position::new(Term(prng.between(2, 4)), Index(end)),
                ..EtcdData::default()
            }
        });
        let data: Vec<_> = data.collect();
        let applied = data[..of_voters.len()].iter().map(|it| it.state.index).fold(0, u64::max);
        let mut cluster = Self { members, data, acknowledged, applied, flaw: None };
        if voter_count >= 3 && prng.chance(1, 2) {
            cluster.add_flaw(prng);
        }
        cluster
    }

    fn add_flaw(&mut self, prng: &mut Prng) {
        use Flaw as F;
        let flaws = [
            F::V2Keys,
            F::Alarm,
            F::NoWal,
            F::NoMembers,
            F::Corrupt,
            F::Corrupt,
            F::OtherCluster,
            F::OtherMembers,
            F::NotRestored,
        ];
        let flaw = *self.flaw.insert(prng.one_of(&flaws));
        self.data.iter_mut().for_each(|it| it.is_restored = flaw == F::NotRestored);
        let at: usize = prng.one_of(&[0, 1, 2]);
        let data = &mut self.data[at];
        match flaw {
            F::V2Keys => data.has_v2_keys = true,
            F::Alarm => data.has_corrupt_alarm = true,
            F::NoWal => data.ids = None,
            F::NoMembers => data.members = None,
            F::Corrupt => {
                data.state.hash = u64::MAX;
                data.state.checksum = u64::MAX;
            }
            F::OtherCluster => data.ids = Some((OTHER_CLUSTER, MemberId(at as u64 + 1))),
            F::OtherMembers => data.members = Some(with_infos(&initial_members(5))),
            F::NotRestored => data.is_restored = false,
        }
    }

    /// Whether an adoption would lose nothing.
    pub(super) fn is_adoptable(&self) -> bool {
        self.flaw.is_none() && self.applied >= self.acknowledged
    }
}
