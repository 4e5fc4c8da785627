//! Resolves a server's identity from its settings and its data directory, which must agree.

use std::path::Path;

use anyhow::{Error, Result, anyhow, bail};
use kvraft_base::id_text;
use kvraft_server::{
    ConfigError, ConfigFile, IdSalt, MemberEntry, ServerConfig, StartError, derived_id,
};
use kvraft_store::Identity;

use super::{ServerArgs, in_data_dir};

/// Whether a new server would get its membership from the coordinator.
pub(super) fn is_gathered(file: &ConfigFile, args: &ServerArgs) -> bool {
    let is_listed = !file.members.is_empty();
    file.join.is_empty() && (args.coord.is_some() || file.coord.is_some() && !is_listed)
}

/// Fills in unconfigured ids from the data directory, or with placeholders until the cluster
/// assigns them.
pub(super) fn complete(file: &mut ConfigFile, args: &ServerArgs, identity: Option<&Identity>) {
    let is_joining = !file.join.is_empty();
    match identity {
        Some(identity) if args.config.is_some() => {
            if is_joining && args.member.is_none() {
                move_own(file, identity.member.0);
                take_ids(file, args, identity);
            }
            take_missing_ids(file, identity);
        }
        None if args.config.is_some() => {
            if is_joining || is_gathered(file, args) {
                expect_id(file);
            }
        }
        Some(identity) if args.member.is_some() && args.initial_cluster.is_empty() => {
            take_cluster(file, args, identity);
        }
        _ if args.member.is_some() || !args.initial_cluster.is_empty() => {}
        _ => {
            let id = identity.map_or(1, |identity| identity.member.0);
            if let Some(identity) = identity {
                take_ids(file, args, identity);
            } else if is_joining {
                file.member.get_or_insert(id);
            }
            if is_joining || id != 1 {
                // The default member list is for a single server.
                file.members.clear();
            }
        }
    }
}

/// Moves this server's advertised addresses from the file's placeholder id to the id that the
/// cluster assigned.
fn move_own(file: &mut ConfigFile, id: u64) {
    let Some(guess) = file.member.filter(|guess| *guess != id && !is_listed(file)) else { return };
    file.members.retain(|member| member.id != Some(id));
    file.members.iter_mut().filter(|own| own.id == Some(guess)).for_each(|own| own.id = Some(id));
}

fn take_ids(file: &mut ConfigFile, args: &ServerArgs, identity: &Identity) {
    file.member = Some(identity.member.0);
    take_cluster(file, args, identity);
}

fn take_cluster(file: &mut ConfigFile, args: &ServerArgs, identity: &Identity) {
    if args.cluster_id.is_none() && args.initial_cluster_token.is_none() {
        file.cluster = Some(identity.cluster.0);
    }
}

/// Fills in the ids that the cluster assigned to a joined server, which its file may omit.
fn take_missing_ids(file: &mut ConfigFile, identity: &Identity) {
    let id = identity.member.0;
    let has_joined = identity.founding_members().is_none();
    let is_expected = has_joined || file.cluster == Some(identity.cluster.0);
    if !is_listed(file) {
        file.member.get_or_insert(id);
    } else if is_expected && file.member.is_none_or(|given| given == id) && !is_anothers(file, id) {
        list_own(file, id);
    }
    if file.cluster_token.is_none() {
        file.cluster.get_or_insert(identity.cluster.0);
    }
}

/// Gives this server a placeholder id, unique in the list, until the cluster assigns one.
fn expect_id(file: &mut ConfigFile) {
    let is_guess = file.member.is_none();
    let id = *file.member.get_or_insert(1);
    if is_guess || is_listed(file) {
        list_own(file, id);
    }
}

fn is_listed(file: &ConfigFile) -> bool {
    file.members.iter().any(|member| Some(&member.name) == file.name.as_ref())
}

/// Whether the list assigns this id to another server, which then owns the data directory.
fn is_anothers(file: &ConfigFile, id: u64) -> bool {
    let token = file.cluster_token.as_deref();
    let has_id = |other: &MemberEntry| match other.id {
        Some(stated) => stated == id,
        None => token.is_some_and(|it| IdSalt::between(derived_id(it, &other.name), id).is_some()),
    };
    let mut others = file.members.iter().filter(|member| Some(&member.name) != file.name.as_ref());
    others.any(has_id)
}

/// Sets this server's id in the list of founders. A replacement has a founder's name but a
/// different id.
fn list_own(file: &mut ConfigFile, id: u64) {
    let ConfigFile { name, members, .. } = file;
    members.retain(|member| Some(&member.name) == name.as_ref() || member.id != Some(id));
    let own = members.iter_mut().filter(|member| Some(&member.name) == name.as_ref());
    own.for_each(|own| own.id = Some(id));
}

/// Explains a configuration error. An unknown identity may be due to an unreadable or empty data
/// directory.
pub(super) fn explain(
    error: ConfigError,
    config: Option<&Path>,
    data_dir: &Path,
    identity: Result<Option<Identity>, StartError>,
) -> Error {
    let is_unknown = matches!(error, ConfigError::WhoAmI | ConfigError::NoSuchName { .. });
    let missing = match identity {
        Err(unreadable) if is_unknown => return in_data_dir(unreadable, data_dir),
        Ok(None) if is_unknown => {
            format!(". Data directory {} is empty: is a volume not mounted?", data_dir.display())
        }
        _ => String::new(),
    };
    match config {
        Some(path) => anyhow!("{}: {error}{missing}", path.display()),
        None => anyhow!("{error}{missing}"),
    }
}

/// Rejects a data directory whose ids differ from the settings. Returns whether it has data.
pub(super) fn refuse_other(config: &ServerConfig) -> Result<bool> {
    let ServerConfig { member, cluster, data_dir, .. } = config;
    let identity =
        kvraft_server::read_identity(data_dir).map_err(|error| in_data_dir(error, data_dir))?;
    let Some(found) = identity else { return Ok(false) };
    if (found.member, found.cluster) != (*member, *cluster) {
        bail!(
            "data directory {} is of member {} of cluster {}, and the settings say member {} of \
             cluster {}. If it is the right directory, it knows the ids and the members: leave out \
             member, cluster, cluster-token and members, or the flags --member, --cluster-id, \
             --initial-cluster-token and --initial-cluster",
            data_dir.display(),
            id_text(found.member.0),
            id_text(found.cluster.0),
            id_text(member.0),
            id_text(cluster.0)
        );
    }
    Ok(true)
}

/// Describes the server that would start with `config`, or fails if it could not start. `is_told`
/// means that the membership comes from a cluster or coordinator.
pub(super) fn check(config: &ServerConfig, is_told: bool) -> Result<String> {
    kvraft_server::check_tls(config)?;
    kvraft_server::check_tokens(config)?;
    let has_data = refuse_other(config)?;
    if !has_data && !is_told {
        config.first_members()?;
    }
    let state = if has_data { "has data" } else { "is new" };
    let (member, cluster) = (id_text(config.member.0), id_text(config.cluster.0));
    let who = match has_data || !is_told {
        true => format!("member {member} of cluster {cluster}"),
        false => "a new member, whose id the cluster will choose".to_owned(),
    };
    let clients = kvraft_server::describe_listen(config.listen_client, &config.listen_client_unix);
    let peers = kvraft_server::describe_listen(config.listen_peer, &config.listen_peer_unix);
    Ok(format!(
        "the configuration is right: {who}, clients at {clients}, peers at {peers}; data directory \
         {} {state}\n",
        config.data_dir.display()
    ))
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use clap::Parser as _;
    use kvraft_base::{ClusterId, MemberId, Members, MembersDraft};
    use kvraft_server::RealDisk;

    use super::{
        super::{Origin, resolve},
        *,
    };

    #[derive(clap::Parser, Debug)]
    struct Line {
        #[command(flatten)]
        args: ServerArgs,
    }

    /// A directory with settings, and the data of member 5 of cluster 77.
    struct Place(PathBuf);

    impl Place {
        fn new(name: &str) -> Self {
            Self::of(name, MemberId(5), &Members::new([MemberId(1), MemberId(5)]).unwrap())
        }

        /// The data of a member that joined after the founding.
        fn joined(name: &str) -> Self {
            let (voters, learners) = ([MemberId(1)].into(), [(MemberId(5), false)].into());
            let draft =
                MembersDraft { voters, learners, id_max: MemberId(5), ..MembersDraft::default() };
            Self::of(name, MemberId(5), &draft.finish().unwrap())
        }

        fn of(name: &str, member: MemberId, members: &Members) -> Self {
            let folder = format!("kvraft-identity-{name}-{}", std::process::id());
            let folder = std::env::temp_dir().join(folder);
            let data = folder.join("data");
            let cluster = ClusterId(77);
            let identity = Identity { cluster, member, members: members.clone(), directory: 1 };
            fs::create_dir_all(&data).unwrap();
            kvraft_store::format(&RealDisk::open(&data).unwrap(), &identity).unwrap();
            Self(folder)
        }

        /// Resolves these settings as `kvraft server --config` does.
        fn settings(&self, text: &str) -> Result<ServerConfig> {
            self.settings_and(text, &[])
        }

        fn settings_and(&self, text: &str, flags: &[&str]) -> Result<ServerConfig> {
            self.resolve(text, flags).map(|(config, _)| config)
        }

        fn resolve(&self, text: &str, flags: &[&str]) -> Result<(ServerConfig, Origin)> {
            let path = self.0.join("server.toml");
            let places = "listen-client = '127.0.0.1:2379'\nlisten-peer = '127.0.0.1:2380'\n";
            fs::write(&path, format!("data-dir = 'data'\n{places}{text}")).unwrap();
            let line = ["server", "--config", path.to_str().unwrap()];
            let line = line.iter().chain(flags);
            resolve(Line::parse_from(line).args)
        }
    }

    impl Drop for Place {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(&self.0));
        }
    }

    /// A server that has joined starts again with the settings that it joined with.
    #[test]
    fn ids_that_are_not_set_come_from_the_data() {
        let place = Place::new("missing");
        for text in ["name = 'd'", "", "member = 5", "cluster = 77"] {
            let config = place.settings(text).unwrap();
            assert_eq!((config.member, config.cluster), (MemberId(5), ClusterId(77)), "{text}");
            assert!(refuse_other(&config).unwrap());
        }
    }

    /// Without a member list, a coordinator given by flag or file supplies the membership.
    #[test]
    fn a_coordinator_is_asked_where_no_list_is() {
        let place = Place::new("gathered");
        let data = place.0.join("data");
        let coord = "coord = '127.0.0.1:1'\n";
        let flags = ["server", "--coord", "127.0.0.1:1", "--member", "5", "--data-dir"];
        let flags = [&flags[..], &[data.to_str().unwrap()]].concat();
        let by_flags = || resolve(Line::parse_from(&flags).args).unwrap();
        let (again, origin) = by_flags();
        assert!(refuse_other(&again).unwrap() && origin == Origin::Data, "it starts again");
        assert!(refuse_other(&place.settings(&format!("{coord}member = 5")).unwrap()).unwrap());
        fs::remove_dir_all(&data).unwrap();
        let by_coordinator = |id: Option<u64>| Origin::Coordinator { wanted: id.map(MemberId) };
        assert_eq!(by_flags().1, by_coordinator(Some(5)));
        let list = "member = 2\nmembers = [{ id = 2, peer = '127.0.0.1:2380' }]";
        for (text, origin) in [
            ("", by_coordinator(None)),
            ("name = 'a'", by_coordinator(None)),
            ("member = 2", by_coordinator(Some(2))),
            (list, Origin::Settings),
        ] {
            let (config, found) = place.resolve(&format!("{coord}{text}"), &[]).unwrap();
            assert_eq!(found, origin, "{text}");
            assert!(check(&config, origin != Origin::Settings).is_ok(), "{text}");
        }
        let joins = place.resolve(coord, &["--join", "127.0.0.1:2"]).unwrap();
        assert!(matches!(joins.1, Origin::Cluster(_)));
    }

    /// The check rejects whatever a start would reject.
    #[test]
    fn settings_that_cannot_start_are_found() {
        let place = Place::new("check");
        let token = "auth-token = 'jwt,pub-key=none.pem,priv-key=none.pem,sign-method=RS256'";
        let error = check(&place.settings(token).unwrap(), false).unwrap_err().to_string();
        assert!(error.contains("none.pem"), "{error}");
        fs::remove_dir_all(place.0.join("data")).unwrap();
        let config =
            place.settings("member = 2\nmembers = [{ id = 1, peer = '127.0.0.1:2380' }]").unwrap();
        let error = check(&config, false).unwrap_err().to_string();
        assert!(error.contains("this server's id, 2, is not among them"), "{error}");
        assert!(check(&config, true).unwrap().contains("is new"));
    }

    /// Explicit ids must match the data, and the error says which settings to omit.
    #[test]
    fn other_ids_are_refused() {
        let place = Place::new("other");
        let packaged = "member = 1\nmembers = [{ id = 1, peer = '127.0.0.1:2380' }]";
        let named = "name = 'a'\nmembers = [{ id = 1, name = 'a', peer = '127.0.0.1:2380' }]";
        for text in [packaged, named, "cluster = 1", "cluster-token = 'other'"] {
            let error = refuse_other(&place.settings(text).unwrap()).unwrap_err().to_string();
            let advice = "leave out member, cluster, cluster-token and members";
            assert!(error.contains(advice), "{text}: {error}");
        }
        assert!(refuse_other(&place.settings("name = 'a'").unwrap()).unwrap());
    }

    /// A replacement server reuses its predecessor's name and settings. It joins and restarts with
    /// an id that is not in the list.
    #[test]
    fn the_list_of_the_founders_does_not_name_who_joins() {
        let place = Place::joined("replaced");
        let list = "members = [{ id = 1, name = 'a', peer = 'a:1' }, \
                    { id = 3, name = 'c', peer = 'c:1' }]";
        let text = format!("name = 'c'\n{list}");
        let join = ["--join", "127.0.0.1:1"];
        for flags in [&[][..], &join] {
            let config = place.settings_and(&text, flags).unwrap();
            assert!(refuse_other(&config).unwrap());
            assert_eq!(config.own_info().peer_addresses, ["c:1"]);
        }
        // Another member's directory is rejected.
        let others = text.replace("id = 1", "id = 5");
        assert!(refuse_other(&place.settings(&others).unwrap()).is_err());
        fs::remove_dir_all(place.0.join("data")).unwrap();
        for (name, peer) in [("c", "c:1"), ("d", "127.0.0.1:2380")] {
            let config = place.settings_and(&format!("name = '{name}'\n{list}"), &join).unwrap();
            let own = config.own_info();
            assert_eq!((own.name, own.peer_addresses), (name.to_owned(), vec![peer.to_owned()]));
        }
    }

    /// A service's file keeps its `join` setting after the server has data.
    #[test]
    fn a_file_may_say_where_to_join() {
        let place = Place::joined("join");
        let packaged = "member = 1\nmembers = [{ id = 1, peer = '127.0.0.1:2380' }]";
        for text in ["", "name = 'd'", packaged] {
            let text = format!("join = ['127.0.0.1:1']\n{text}");
            let (config, origin) = place.resolve(&text, &[]).unwrap();
            assert!(refuse_other(&config).unwrap() && origin == Origin::Data, "{text}");
        }
        let text = "join = ['127.0.0.1:1']\nmember = 1\n\
                    members = [{ id = 1, peer = '127.0.0.1:2380', client = 'pub:9' }]";
        let (config, _) = place.resolve(text, &[]).unwrap();
        assert_eq!(config.own_info().client_addresses, ["pub:9"]);
        fs::remove_dir_all(place.0.join("data")).unwrap();
        let text = "join = ['127.0.0.1:1']\nlearner = true";
        let (_, Origin::Cluster(cluster)) = place.resolve(text, &[]).unwrap() else { panic!() };
        assert!(cluster.endpoints == ["127.0.0.1:1"] && cluster.as_learner);
        let founds = place.resolve(text, &["--member", "1", "--initial-cluster", "1=a:1"]).unwrap();
        assert_eq!(founds.1, Origin::Settings);
    }

    /// If the identity should come from the data directory, the error reports what is wrong with
    /// it.
    #[test]
    fn data_that_is_missing_is_named() {
        let place = Place::joined("unmounted");
        let error = |text| format!("{:#}", place.settings(text).unwrap_err());
        fs::write(place.0.join("data/identity"), "damaged").unwrap();
        let unreadable = error("name = 'd'");
        assert!(unreadable.starts_with("data directory "), "{unreadable}");
        fs::remove_dir_all(place.0.join("data")).unwrap();
        for text in ["", "name = 'd'"] {
            let missing = error(text);
            assert!(missing.contains("is empty: is a volume not mounted?"), "{missing}");
        }
    }

    /// Follows the advice of `kvraft recover`: the same flags, plus the new cluster id.
    #[test]
    fn a_recovered_server_starts_with_its_flags_and_the_new_id() {
        let own = derived_id("prod", "b");
        let members = Members::new([MemberId(own)]).unwrap();
        let place = Place::of("recovered", MemberId(own), &members);
        let data = place.0.join("data");
        let line = "server --name b --initial-cluster-token prod --initial-cluster a=a:1,b=b:1 \
                    --cluster-id 0x4d --data-dir";
        let line = line.split(' ').chain([data.to_str().unwrap()]);
        let (config, _) = resolve(Line::parse_from(line).args).unwrap();
        assert!(refuse_other(&config).unwrap());
    }
}
