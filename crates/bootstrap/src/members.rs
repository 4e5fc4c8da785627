//! Ids and member lists, as written in `--initial-cluster`.

use kvraft_base::{Address, without_credentials, without_scheme};
use kvraft_server::{MemberEntry, UnixUrl};

/// Parses `ID=HOST:PORT` or `NAME=HOST:PORT`.
///
/// # Errors
/// A message that shows the expected syntax.
pub fn parse_member(text: &str) -> Result<MemberEntry, String> {
    let (key, peer) = text.split_once('=').ok_or("expected ID=HOST:PORT or NAME=HOST:PORT")?;
    let (id, name) = match key.parse::<i64>() {
        Ok(_) => (Some(parse_id(key)?), String::new()),
        Err(_) if key.is_empty() => return Err("a member needs an id or a name".to_owned()),
        Err(_) => (None, key.to_owned()),
    };
    if let Ok(url) = peer.parse::<UnixUrl>() {
        return Ok(MemberEntry { id, name, peer: url.into(), client: String::new() });
    }
    let peer = without_credentials(peer);
    let peer = without_scheme(&peer);
    if Address::new(peer).host_and_port().is_none() {
        return Err(format!("{peer:?} is not HOST:PORT"));
    }
    Ok(MemberEntry { id, name, peer: peer.to_owned(), client: String::new() })
}

/// Parses a positive id. A `0x` prefix selects hexadecimal, in which commands print ids. A long
/// id that contains a letter needs no prefix.
///
/// # Errors
/// A message that shows the expected syntax.
pub fn parse_id(text: &str) -> Result<u64, String> {
    let id = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        // A short word, such as `b`, is more likely a name.
        None if text.len() >= 12 && text.contains(char::is_alphabetic) => {
            u64::from_str_radix(text, 16)
        }
        None => text.parse(),
    };
    id.ok().filter(|id| *id != 0).ok_or_else(|| {
        "an id must be a positive number, in decimal or with 0x in hexadecimal".to_owned()
    })
}

/// Returns a random id that is nonzero and fits TOML's signed integers.
#[must_use]
pub fn new_cluster_id() -> u64 {
    (kvraft_server::random_u64() >> 1).max(1)
}

#[cfg(test)]
mod tests {
    use kvraft_server::group_members;

    use super::*;

    #[test]
    fn numbers_are_ids_unless_own_name_is_numeric() {
        let members = ["1=a:1", "2=b:1"].map(|member| parse_member(member).unwrap());
        let of = |name| group_members(&members, name).into_iter().map(|it| (it.id, it.name));
        let id = |id, name: &str| (id, name.to_owned());
        assert!(of(Some("a")).chain(of(None)).all(|(id, name)| id.is_some() && name.is_empty()));
        assert!(of(Some("1")).eq([id(None, "1"), id(None, "2")]));
    }

    #[test]
    fn repeated_name_is_one_member_with_several_addresses() {
        let members = ["a=a:1", "b=b:1", "a=unix:/s"].map(|member| parse_member(member).unwrap());
        let peers = group_members(&members, None).into_iter().map(|member| member.peer);
        assert!(peers.eq(["a:1,unix:///s", "b:1"]));
    }
}
