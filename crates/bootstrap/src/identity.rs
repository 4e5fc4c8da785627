//! Resolves a server's identity from its settings and its data directory, which must agree.

use std::path::Path;

use anyhow::anyhow;
use kvraft_base::without_scheme;
use kvraft_server::{ConfigError, ConfigFile, IdSalt, MemberEntry, StartError, derived_id};
use kvraft_store::Identity;

use crate::{Error, Flags, Origin};

/// Whether a new server would get its membership from the coordinator.
pub(super) fn uses_coordinator(file: &ConfigFile, flags: &Flags) -> bool {
    let is_listed = !file.members.is_empty();
    file.join.is_empty() && (flags.has_coord || file.coord.is_some() && !is_listed)
}

/// Whether a start with data requires the stored cluster id to match the configured id or token.
/// Otherwise the stored id overrides them.
pub(super) fn checks_cluster_at_restart(file: &ConfigFile, flags: &Flags) -> bool {
    !flags.is_from_etcd && (flags.has_cluster || file.join.is_empty())
}

/// Fills in unconfigured ids from the data directory, or with placeholders until the cluster
/// assigns them.
pub(super) fn complete(file: &mut ConfigFile, flags: &Flags, identity: Option<&Identity>) {
    let is_joining = !file.join.is_empty();
    if let Some(identity) = identity {
        follow_recovery(file, identity);
        if file.auto_rejoin {
            follow_replacement(file, flags, identity);
        }
    }
    match identity {
        Some(identity) if !flags.uses_defaults => {
            if is_joining && flags.member.is_none() {
                replace_placeholder_id(file, identity.member.0);
                take_ids(file, flags, identity);
            }
            take_missing_ids(file, identity);
        }
        None if !flags.uses_defaults => {
            if is_joining || uses_coordinator(file, flags) {
                set_placeholder_id(file);
            }
        }
        Some(identity) if flags.member.is_some() && !flags.has_members => {
            take_cluster(file, flags, identity);
        }
        _ if flags.member.is_some() || flags.has_members => {}
        _ => {
            let id = identity.map_or(1, |identity| identity.member.0);
            if let Some(identity) = identity {
                take_ids(file, flags, identity);
            } else if is_joining {
                file.member.get_or_insert(id);
            }
            if is_joining || id != 1 {
                // Discard the default member list: it only fits a standalone server with id 1.
                file.members.clear();
            }
        }
    }
}

/// Whether the directory's cluster began with this server as its only voter, as it does after a
/// recovery or a restore. The server's id may then be one that an earlier cluster has assigned.
fn is_first_voter(identity: &Identity) -> bool {
    identity.members.voters() == [identity.member]
}

/// Takes the id of a recovered or restored cluster, whose salt is not that of the member's id. The
/// token and the name must still match, so that another server's data directory is rejected.
fn follow_recovery(file: &mut ConfigFile, identity: &Identity) {
    let stored = identity.members.info(identity.member).map_or("", |info| &info.name);
    let has_name = stored.is_empty() || file.name.as_ref().is_none_or(|name| name == stored);
    let has_token = IdSalt::of_cluster(file, identity.cluster).is_some();
    if is_first_voter(identity) && has_name && has_token {
        file.cluster.get_or_insert(identity.cluster.0);
    }
}

/// Overrides the configured member id with the stored one if `auto-rejoin` has replaced this
/// server's member. The stored member must have this server's peer address, and a configured
/// cluster id or token still applies, so that another server's data directory is rejected.
fn follow_replacement(file: &mut ConfigFile, flags: &Flags, identity: &Identity) {
    let id = identity.member.0;
    let Some(at) = file.members.iter().position(|member| file.is_own(member)) else { return };
    let stored = identity.members.info(identity.member).map_or(&[][..], |it| &it.peer_addresses);
    let is_stored = |own: &str| stored.iter().any(|it| without_scheme(it) == own.trim());
    let has_stored = |list: &String| list.split(',').any(is_stored);
    let has_own_address =
        has_stored(&file.members[at].peer) || flags.advertise_peer.as_ref().is_some_and(has_stored);
    let may_be_replacement = identity.founding_members().is_none() || is_first_voter(identity);
    if may_be_replacement && has_own_address {
        let own = MemberEntry { id: Some(id), ..file.members.remove(at) };
        file.members.retain(|member| member.id != Some(id));
        file.members.push(own);
        file.member = Some(id);
        if file.cluster_token.is_none() {
            file.cluster.get_or_insert(identity.cluster.0);
        }
    }
}

/// In this server's entry of the member list, replaces the placeholder id with the `id` that the
/// cluster assigned, so that the entry's advertised addresses still apply.
fn replace_placeholder_id(file: &mut ConfigFile, id: u64) {
    let Some(placeholder) =
        file.member.filter(|placeholder| *placeholder != id && !is_listed(file))
    else {
        return;
    };
    file.members.retain(|member| member.id != Some(id));
    file.members
        .iter_mut()
        .filter(|own| own.id == Some(placeholder))
        .for_each(|own| own.id = Some(id));
}

fn take_ids(file: &mut ConfigFile, flags: &Flags, identity: &Identity) {
    file.member = Some(identity.member.0);
    take_cluster(file, flags, identity);
}

fn take_cluster(file: &mut ConfigFile, flags: &Flags, identity: &Identity) {
    // A token was checked when the server joined, and need not yield the cluster's id.
    let has_joined = !file.join.is_empty() && identity.founding_members().is_none();
    if !flags.has_cluster || (has_joined && file.cluster.is_none()) {
        file.cluster = Some(identity.cluster.0);
    }
}

/// Copies the member and cluster ids from the data directory if the configuration omits them, as it
/// may for a server that joined an existing cluster.
fn take_missing_ids(file: &mut ConfigFile, identity: &Identity) {
    let id = identity.member.0;
    let has_joined = identity.founding_members().is_none();
    let is_expected = has_joined || file.cluster == Some(identity.cluster.0);
    if !is_listed(file) {
        file.member.get_or_insert(id);
    } else if is_expected
        && file.member.is_none_or(|given| given == id)
        && !is_id_of_other_member(file, id)
    {
        set_own_id(file, id);
    }
    if file.cluster_token.is_none() {
        file.cluster.get_or_insert(identity.cluster.0);
    }
}

/// Gives this server a placeholder id, unique in the list, until the cluster assigns one.
fn set_placeholder_id(file: &mut ConfigFile) {
    let is_placeholder = file.member.is_none();
    let id = *file.member.get_or_insert(1);
    if is_placeholder || is_listed(file) {
        set_own_id(file, id);
    }
}

fn is_listed(file: &ConfigFile) -> bool {
    file.members.iter().any(|member| Some(&member.name) == file.name.as_ref())
}

/// Whether the member list assigns `id` to a server with another name. A data directory with that
/// id then belongs to the other server.
fn is_id_of_other_member(file: &ConfigFile, id: u64) -> bool {
    let token = file.cluster_token.as_deref();
    let has_id = |other: &MemberEntry| match other.id {
        Some(stated) => stated == id,
        None => token.is_some_and(|it| IdSalt::between(derived_id(it, &other.name), id).is_some()),
    };
    let mut others = file.members.iter().filter(|member| Some(&member.name) != file.name.as_ref());
    others.any(has_id)
}

/// Sets this server's id in the initial member list. A server that replaces an initial member
/// reuses its name, but has a different id than the listed one.
fn set_own_id(file: &mut ConfigFile, id: u64) {
    let ConfigFile { name, members, .. } = file;
    members.retain(|member| Some(&member.name) == name.as_ref() || member.id != Some(id));
    let own = members.iter_mut().filter(|member| Some(&member.name) == name.as_ref());
    own.for_each(|own| own.id = Some(id));
}

/// Returns the salt that is mixed into cluster and member ids, so that clusters with the same token
/// and names get different ids. An existing server recovers it from `stored`, the identity in its
/// data directory. A new cluster computes it from the initial peer addresses.
pub(super) fn salt(
    file: &ConfigFile,
    flags: &Flags,
    origin: &Origin,
    stored: Option<&Identity>,
) -> IdSalt {
    match (origin, stored) {
        (_, Some(stored)) => IdSalt::of_directory(file, stored),
        (Origin::Settings, None) => {
            let mut file = file.clone();
            // A single-server member list holds the listen address, which is often 0.0.0.0 on every
            // machine. Use the advertised address instead, so that separate clusters get different
            // ids.
            if let ([own], Some(advertised)) = (&mut file.members[..], &flags.advertise_peer) {
                own.peer.clone_from(advertised);
            }
            IdSalt::of_new_cluster(&file)
        }
        (_, None) => IdSalt::default(),
    }
}

/// Whether the settings fail to identify this server.
pub(super) fn is_unknown(error: &ConfigError) -> bool {
    matches!(error, ConfigError::WhoAmI | ConfigError::NoSuchName { .. })
}

/// Adds context to a configuration error. If the server's identity could not be determined, points
/// to an unreadable or empty data directory as the likely cause.
pub(super) fn explain(
    error: ConfigError,
    config: Option<&Path>,
    data_dir: &Path,
    identity: Result<Option<Identity>, StartError>,
) -> Error {
    let is_unknown = is_unknown(&error);
    let missing = match identity {
        Err(unreadable) if is_unknown => return Error::in_data_dir(unreadable, data_dir),
        Ok(None) if is_unknown => {
            format!(". Data directory {} is empty: is a volume not mounted?", data_dir.display())
        }
        _ => String::new(),
    };
    let path = config.map(|path| format!("{}: ", path.display())).unwrap_or_default();
    Error::Settings(anyhow!("{path}{error}{missing}"))
}

#[cfg(test)]
mod tests {
    use kvraft_base::{ClusterId, MemberId, MemberInfo, MembersDraft};
    use kvraft_server::RealDisk;

    use super::*;
    use crate::Bootstrap;

    /// The directory belongs to member 4, which has replaced member 1 at the address `a:1`.
    #[test]
    fn replacement_overrides_the_configured_id_only_at_its_own_address() {
        let folder = tempfile::tempdir().unwrap();
        let member = MemberId(4);
        let info = MemberInfo { peer_addresses: vec!["a:1".into()], ..MemberInfo::default() };
        let draft = MembersDraft {
            voters: [MemberId(2)].into(),
            learners: [(member, false)].into(),
            id_max: member,
            infos: [(member, info)].into(),
            ..MembersDraft::default()
        };
        let members = draft.finish().unwrap();
        let identity = Identity { cluster: ClusterId(9), member, members, directory: 1 };
        kvraft_store::format(&RealDisk::open(folder.path()).unwrap(), &identity).unwrap();
        for (settings, is_accepted) in [
            ("member = 1\nauto-rejoin = true", true),
            ("member = 1\nname = 'a'\nauto-rejoin = true", true),
            ("member = 2\nauto-rejoin = true", false),
            ("member = 1\ncluster = 9\nauto-rejoin = true", true),
            ("member = 1\ncluster = 8\nauto-rejoin = true", false),
            ("member = 1\ncluster-token = 'other'\nauto-rejoin = true", false),
            ("member = 1", false),
        ] {
            let text = format!(
                "{settings}\ndata-dir = '{}'\nlisten-client = '127.0.0.1:1'\n\
                 listen-peer = '127.0.0.1:2'\n\
                 members = [{{ id = 1, name = 'a', peer = 'a:1' }}, {{ id = 2, peer = 'b:1' }}]",
                folder.path().display()
            );
            let bootstrap = Bootstrap::new(ConfigFile::parse(&text).unwrap()).unwrap();
            assert_eq!(
                bootstrap.resolve().unwrap().check_data_dir().is_ok(),
                is_accepted,
                "{settings}"
            );
        }
    }
}
