//! Looks up a member by id, name or address.

use anyhow::{Result, bail};
use kvraft_client::{diagnosis::without_scheme, proto::etcdserverpb::Member};

/// Finds the member with this hexadecimal id, name or peer address, or else with this decimal id or
/// client address.
///
/// # Errors
/// Fails if no member or several members match. The error lists the candidates.
pub(crate) fn find<'a>(members: &'a [Member], wanted: &str) -> Result<&'a Member> {
    let digits = wanted.strip_prefix("0x").unwrap_or(wanted);
    let id = u64::from_str_radix(digits, 16).ok();
    let address = without_scheme(wanted);
    let is_match = |member: &&Member| {
        let mut addresses = member.peer_ur_ls.iter();
        Some(member.id) == id
            || (!wanted.is_empty() && member.name == wanted)
            || addresses.any(|url| without_scheme(url) == address)
    };
    let mut found: Vec<&Member> = members.iter().filter(is_match).collect();
    if found.is_empty() {
        // JSON has decimal ids. A short one could be the hexadecimal id of a removed member, and
        // repeating that removal must not remove another.
        let id = wanted.parse().ok().filter(|id| *id > u64::from(u32::MAX));
        found.extend(members.iter().filter(|member| {
            let mut addresses = member.client_ur_ls.iter();
            Some(member.id) == id || addresses.any(|url| without_scheme(url) == address)
        }));
    }
    match found[..] {
        [one] => Ok(one),
        [] => bail!(
            "no member has {wanted:?} as its id (in hexadecimal), name or peer address; the \
             members are {}",
            names(members.iter())
        ),
        _ => bail!(
            "{wanted:?} is ambiguous: it matches {}; pass the id with 0x in front",
            names(found.into_iter())
        ),
    }
}

/// Formats members as `1 (a), 2 (b)`. A member has no name until its server starts.
fn names<'a>(members: impl Iterator<Item = &'a Member>) -> String {
    let name = |member: &Member| match (member.name.as_str(), member.peer_ur_ls.first()) {
        ("", Some(url)) => format!("{:x} ({}, not started)", member.id, without_scheme(url)),
        ("", None) => format!("{:x}", member.id),
        (name, _) => format!("{:x} ({name})", member.id),
    };
    members.map(name).collect::<Vec<_>>().join(", ")
}
