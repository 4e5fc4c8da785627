//! Describes partitions as the text of bands. The viewer's picture of the cluster parses that text,
//! so every recorder must use this module.

use std::collections::{BTreeMap, BTreeSet};

/// Describes blocked links, given as the numbers of their sender and receiver, while naming as few
/// servers as possible. Returns the text of each named server's band.
#[must_use]
pub fn describe_cuts(mut blocked: BTreeSet<(u64, u64)>) -> BTreeMap<u64, String> {
    let mut described = BTreeMap::new();
    while let Some(server) = most_affected(&blocked) {
        let to = blocked.iter().filter(|(from, _)| *from == server).map(|(_, to)| *to);
        let from = blocked.iter().filter(|(_, to)| *to == server).map(|(from, _)| *from);
        described.insert(server, describe_cut(&to.collect(), &from.collect()));
        blocked.retain(|(from, to)| *from != server && *to != server);
    }
    described
}

/// The server with the most blocked links. Among several, it is the one with the lowest number.
fn most_affected(blocked: &BTreeSet<(u64, u64)>) -> Option<u64> {
    let mut link_counts = BTreeMap::<u64, usize>::new();
    for server in blocked.iter().flat_map(|(from, to)| [*from, *to]) {
        *link_counts.entry(server).or_default() += 1;
    }
    link_counts.into_iter().rev().max_by_key(|(_, count)| *count).map(|(server, _)| server)
}

fn describe_cut(to: &BTreeSet<u64>, from: &BTreeSet<u64>) -> String {
    let mut parts = Vec::new();
    let both = to & from;
    let groups = [
        ("cut off from", both.clone()),
        ("cannot reach", to - &both),
        ("receives nothing from", from - &both),
    ];
    for (verb, group) in groups.into_iter().filter(|(_, group)| !group.is_empty()) {
        let names: Vec<_> = group.iter().map(|server| format!("s{server}")).collect();
        parts.push(format!("{verb} {}", names.join(" ")));
    }
    parts.join(", ")
}
