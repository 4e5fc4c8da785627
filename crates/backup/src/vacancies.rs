//! Reserves a place in a recovered or restored cluster for each server of the old one.
//!
//! A *vacancy* is an unnamed learner at a former member's peer address, as `kvraft member add`
//! creates it. An empty server at that address takes it through the peer port, and so needs no
//! user's credentials. Only the operator who has the data directory decides who may return.
//!
//! Invariants:
//! - the new cluster has one voter, so it serves even if no other server returns;
//! - a vacancy has an id that the old cluster never used, so no vote or acknowledgement of an old
//!   member counts for it;
//! - no two members have a peer address in common.

use kvraft_base::{
    MemberId, MemberInfo, Members, MembersDraft, MembersError, limits, without_scheme,
};

/// A server that may return to the new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vacancy {
    /// Its peer addresses.
    pub addresses: Vec<String>,
    /// Whether it becomes a voter once it has caught up.
    pub promote: bool,
}

impl Vacancy {
    /// The vacancies for all `members` except `own`, voters first.
    #[must_use]
    pub fn for_others(members: &Members, own: MemberId) -> Vec<Self> {
        let vacancy = |id| {
            let addresses = members.info(id)?.peer_addresses.clone();
            let promote = members.learner(id).is_none_or(|learner| learner.promote);
            Some(Self { addresses, promote })
        };
        let others = members.ids().into_iter().filter(|id| *id != own);
        let mut vacancies: Vec<_> = others.filter_map(vacancy).collect();
        vacancies.sort_by_key(|vacancy| !vacancy.promote);
        vacancies
    }
}

/// The configuration in which `own` is the only voter. The vacancies get ids above `id_max`. One is
/// omitted if its address is taken, or if a cluster cannot have that many members of its role.
///
/// # Errors
/// [`MembersError`] if a name or an address is too long.
pub fn members_with_vacancies(
    own: MemberId,
    info: Option<MemberInfo>,
    id_max: MemberId,
    vacancies: &[Vacancy],
) -> Result<Members, MembersError> {
    let draft = MembersDraft {
        voters: [own].into(),
        id_max: id_max.max(own),
        infos: info.map(|info| (own, info)).into_iter().collect(),
        ..MembersDraft::default()
    };
    let mut members = draft.finish()?;
    for Vacancy { addresses, promote } in vacancies {
        let mut draft = members.draft();
        let mut taken = draft.infos.values().flat_map(|info| &info.peer_addresses);
        let is_taken = taken.any(|taken| {
            addresses.iter().any(|address| without_scheme(address) == without_scheme(taken))
        });
        let voter_count = 1 + draft.learners.values().filter(|promote| **promote).count();
        let has_room = draft.learners.len() < limits::LEARNERS_MAX
            && (!promote || voter_count < limits::VOTERS_MAX);
        let id = members.next_distinct_id();
        if addresses.is_empty() || is_taken || !has_room || id <= members.id_max() {
            continue;
        }
        let info = MemberInfo { peer_addresses: addresses.clone(), ..MemberInfo::default() };
        draft.learners.insert(id, *promote);
        draft.infos.insert(id, info);
        draft.id_max = id;
        members = draft.finish()?;
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vacancies_have_unused_ids_and_distinct_addresses_and_respect_the_limits() {
        let vacancy = |address: &str, promote| Vacancy { addresses: vec![address.into()], promote };
        let own = MemberInfo { peer_addresses: vec!["a:1".into()], ..MemberInfo::default() };
        let mut wanted = vec![vacancy("https://a:1", true), vacancy("b:1", true)];
        wanted.extend([vacancy("b:1", true), Vacancy { addresses: Vec::new(), promote: true }]);
        wanted.extend((0..20).map(|at| vacancy(&format!("c:{at}"), at < 10)));
        let members = members_with_vacancies(MemberId(2), Some(own), MemberId(5), &wanted).unwrap();
        assert_eq!(members.voters(), [MemberId(2)]);
        assert!(members.learners().iter().all(|learner| learner.id > MemberId(5)));
        let mut expected = vec![vacancy("b:1", true)];
        expected.extend([0, 1, 2, 3, 4, 10, 11].map(|at| vacancy(&format!("c:{at}"), at < 10)));
        assert_eq!(Vacancy::for_others(&members, MemberId(2)), expected);
    }
}
