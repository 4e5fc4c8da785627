//! Selects the ports and the data directory of a server that gets its members from a coordinator.
//!
//! Such servers run in one folder, and may differ only in their number. A restarted server finds
//! its directory among `kvraft-data-NUMBER` by the stored identity, and listens where it did before.
//!
//! Invariant: a server never selects a directory whose identity is another member's, or one that
//! an operator has named, such as the outdated copy `kvraft-data-2.bak`.

use std::{
    fs::{self, File},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};
use kvraft_client::diagnosis::without_scheme;
use kvraft_server::{LOCK_FILE, UnlockOnDrop, read_identity};

use super::ServerArgs;
use crate::common::local_cluster::BASE_PORT_DEFAULT;

/// The number of port pairs to try, and the highest number of a server.
pub(super) const PAIR_COUNT_MAX: u16 = 64;

const DIRECTORY_PREFIX: &str = "kvraft-data-";

/// A server's data directory, and its addresses for clients and for peers.
struct Place {
    directory: PathBuf,
    addresses: [SocketAddr; 2],
}

/// Fills in the flags that were not given, with data directories in `folder`. The returned listeners
/// keep other starting servers from taking the ports until this one binds them.
pub(super) fn apply(args: &mut ServerArgs, folder: &Path) -> Result<Vec<TcpListener>> {
    let has_only_coord = args.coord.is_some() && args.config.config.is_none();
    if !args.join.is_empty() || !(has_only_coord || args.config.config_dir.is_some()) {
        return Ok(Vec::new());
    }
    args.member = args.number.map(u64::from).or(args.member);
    let (place, reserved) = if args.listen_client.is_some() || args.listen_peer.is_some() {
        (usual_place(args, folder)?, Vec::new())
    } else if let Some(found) = find_stored(args, folder)? {
        found
    } else {
        select_new(args, folder)?
    };
    let [client, peer] = place.addresses;
    args.listen_client.get_or_insert(client);
    args.listen_peer.get_or_insert(peer);
    args.data_dir.get_or_insert(place.directory);
    Ok(reserved)
}

/// The place that follows from the flags alone.
fn usual_place(args: &ServerArgs, folder: &Path) -> Result<Place> {
    let addresses = pair(args, args.number.map_or(0, |number| number - 1));
    let addresses = addresses.context("the ports would exceed 65535: lower --base-port")?;
    let client_port = args.listen_client.unwrap_or(addresses[0]).port();
    let directory = directory_of(folder, args.number.unwrap_or(client_port));
    Ok(Place { directory, addresses })
}

fn select_new(args: &ServerArgs, folder: &Path) -> Result<(Place, Vec<TcpListener>)> {
    if let Some(number) = args.number {
        let place = usual_place(args, folder)?;
        let Some(reserved) = reserve(place.addresses) else {
            let [client, peer] = place.addresses.map(|address| address.port());
            bail!(
                "port {client} or {peer} is in use: server {number} or another cluster may be \
                 running; stop it, or choose other ports with --base-port"
            );
        };
        return Ok((place, reserved));
    }
    for addresses in (0..PAIR_COUNT_MAX).filter_map(|index| pair(args, index)) {
        let directory = directory_of(folder, addresses[0].port());
        let is_taken = args.data_dir.is_none() && matches!(read_identity(&directory), Ok(Some(_)));
        if !is_taken && let Some(reserved) = reserve(addresses) {
            return Ok((Place { directory, addresses }, reserved));
        }
    }
    let first = args.base_port.unwrap_or(BASE_PORT_DEFAULT);
    bail!("no free ports from {first} up: set --listen-client and --listen-peer")
}

/// Finds this server's directory. Without an id, it is the first that no server is using.
fn find_stored(args: &ServerArgs, folder: &Path) -> Result<Option<(Place, Vec<TcpListener>)>> {
    let directories = args.data_dir.clone().map_or_else(|| directories_in(folder), |own| vec![own]);
    let stored = directories.into_iter().filter_map(|directory| stored_place(args, directory));
    let mut found = Vec::new();
    for place in stored {
        let is_identified = args.member.is_some() || args.data_dir.is_some();
        match reserve(place.addresses) {
            Some(reserved) if !is_identified => return Ok(Some((place, reserved))),
            Some(reserved) => found.push((place, reserved)),
            // Another program has the port, which the start reports.
            None if is_identified && !is_locked(&place.directory) => {
                found.push((place, Vec::new()))
            }
            // A server of another cluster may have the same id.
            None => {}
        }
    }
    if let [(one, _), (other, _), ..] = &found[..] {
        bail!(
            "{} and {} both belong to a member with this id: select one with --data-dir",
            one.directory.display(),
            other.directory.display()
        );
    }
    Ok(found.pop())
}

fn directories_in(folder: &Path) -> Vec<PathBuf> {
    // The start reports a folder that cannot be used.
    let Ok(entries) = fs::read_dir(folder.join(".")) else { return Vec::new() };
    let mut suffixes: Vec<u16> = entries.flatten().filter_map(|it| suffix_of(&it.path())).collect();
    suffixes.sort_unstable();
    suffixes.dedup();
    suffixes.into_iter().map(|suffix| directory_of(folder, suffix)).collect()
}

/// The server's number or client port in the name of a directory.
fn suffix_of(directory: &Path) -> Option<u16> {
    let name = directory.file_name()?.to_str()?;
    name.strip_prefix(DIRECTORY_PREFIX)?.parse().ok()
}

/// Returns where the server in `directory` listened, if it is the one that `args` describe.
fn stored_place(args: &ServerArgs, directory: PathBuf) -> Option<Place> {
    let identity = read_identity(&directory).ok()??;
    let info = identity.members.info(identity.member)?;
    let is_own = match (args.member, &args.name) {
        (Some(member), _) => member == identity.member.0,
        (None, Some(name)) => *name == info.name || info.name.is_empty(),
        (None, None) => true,
    };
    if !is_own {
        return None;
    }
    // The identity has the advertised addresses, which may be a proxy's.
    let addresses = if args.advertise_client.is_some() || args.advertise_peer.is_some() {
        // A smaller suffix is a server's number.
        let port = suffix_of(&directory).filter(|suffix| *suffix > PAIR_COUNT_MAX)?;
        pair_from(port)?
    } else {
        let first = |addresses: &[String]| without_scheme(addresses.first()?).parse().ok();
        [first(&info.client_addresses)?, first(&info.peer_addresses)?]
    };
    Some(Place { directory, addresses })
}

fn directory_of(folder: &Path, suffix: u16) -> PathBuf {
    folder.join(format!("{DIRECTORY_PREFIX}{suffix}"))
}

/// The pair of addresses with this index, counted from the base port.
fn pair(args: &ServerArgs, index: u16) -> Option<[SocketAddr; 2]> {
    pair_from(args.base_port.unwrap_or(BASE_PORT_DEFAULT).checked_add(2 * index)?)
}

fn pair_from(client_port: u16) -> Option<[SocketAddr; 2]> {
    let ports = [client_port, client_port.checked_add(1)?];
    Some(ports.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port))))
}

fn reserve(addresses: [SocketAddr; 2]) -> Option<Vec<TcpListener>> {
    addresses.into_iter().map(|address| TcpListener::bind(address).ok()).collect()
}

fn is_locked(directory: &Path) -> bool {
    File::open(directory.join(LOCK_FILE))
        .is_ok_and(|file| UnlockOnDrop(file).try_lock_shared().is_err())
}

#[cfg(test)]
mod tests;
