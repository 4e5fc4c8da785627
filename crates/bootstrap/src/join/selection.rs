//! Selects the member list of the intended cluster from the answers of the given peers.
//!
//! One of the configured peer addresses may now belong to another cluster. That cluster is
//! recognizable because its member list contains few of the other configured addresses.

use kvraft_client::{diagnosis::without_scheme, proto::etcdserverpb::MemberListResponse};
use kvraft_server::Introduction;

/// Finds the cluster whose members match `peers` best, and returns its newest member list. Returns
/// `None` if some peers have not answered and even the best answer is doubtful: it lists neither
/// this server nor most of `peers`. `own` holds this server's comma-separated addresses.
pub(super) fn select(
    answers: Vec<Introduction>,
    peers: &[String],
    own: &str,
) -> Option<MemberListResponse> {
    let overlap = |answer: &Introduction| peers.iter().filter(|it| lists(answer, it)).count();
    let lists_own = |answer: &Introduction| own.split(',').any(|it| lists(answer, it));
    let cluster = |answer: &Introduction| answer.list.header.map(|header| header.cluster_id);
    let best = answers.iter().max_by_key(|answer| (overlap(answer), lists_own(answer)))?;
    let best_overlap = overlap(best);
    let best_cluster = cluster(best);
    // If no member list contains any of `peers`, assume that those addresses are aliases, such as a
    // load balancer, and not that the wrong cluster answered.
    let is_doubtful = best_overlap > 0 && best_overlap * 2 <= peers.len() && !lists_own(best);
    if is_doubtful && answers.len() < peers.len() {
        return None;
    }
    let is_same = |answer: &Introduction| {
        cluster(answer) == best_cluster && (best_overlap == 0 || overlap(answer) * 2 > best_overlap)
    };
    answers.into_iter().filter(is_same).max_by_key(|answer| answer.index).map(|answer| answer.list)
}

fn lists(answer: &Introduction, address: &str) -> bool {
    let mut urls = answer.list.members.iter().flat_map(|member| &member.peer_ur_ls);
    urls.any(|url| without_scheme(url) == address)
}

#[cfg(test)]
mod tests {
    use kvraft_base::Index;
    use kvraft_client::proto::etcdserverpb::{Member, ResponseHeader};

    use super::*;

    /// Each letter of `addresses` is one member's address.
    fn answer(cluster_id: u64, index: u64, addresses: &str) -> Introduction {
        let member = |it: char| Member { peer_ur_ls: vec![it.to_string()], ..Member::default() };
        let header = Some(ResponseHeader { cluster_id, ..ResponseHeader::default() });
        let list = MemberListResponse { header, members: addresses.chars().map(member).collect() };
        Introduction { index: Index(index), list }
    }

    #[test]
    fn other_cluster_at_a_reused_address_is_ignored() {
        let peers = ["a", "b"].map(str::to_owned);
        let older = answer(1, 5, "ab");
        let newer = answer(1, 6, "abc");
        let selected = select(vec![newer.clone(), older.clone()], &peers, "c");
        assert_eq!(selected, Some(newer.list));
        for foreign in [answer(2, 99, "axy"), answer(1, 99, "axy")] {
            assert_eq!(select(vec![foreign.clone()], &peers, "c"), None);
            assert_eq!(select(vec![older.clone(), foreign], &peers, "c").unwrap(), older.list);
        }
    }

    #[test]
    fn outdated_peers_and_aliases_select_the_cluster() {
        let peers = ["a", "b"].map(str::to_owned);
        for addresses in ["ac", "xy"] {
            let only = answer(1, 5, addresses);
            assert_eq!(select(vec![only.clone()], &peers, "c"), Some(only.list));
        }
    }
}
