//! `--advertise-peer` and `--advertise-client`.

use kvraft_server::{LISTEN_OFF, MemberConfig, ServerConfig, UnixUrl};

use crate::common::connection::{parse_client_address, parse_member_address};

/// Parses `HOST:PORT,…`, and drops `http://` and `https://`.
pub(super) fn parse_peers(text: &str) -> Result<String, String> {
    parse_list(text, parse_member_address)
}

/// Parses `HOST:PORT,…`, and keeps the schemes.
pub(super) fn parse_clients(text: &str) -> Result<String, String> {
    parse_list(text, parse_client_address)
}

fn parse_list(text: &str, parse: fn(&str) -> Result<String, String>) -> Result<String, String> {
    let parse = |it: &str| it.parse::<UnixUrl>().map(String::from).or_else(|_| parse(it.trim()));
    Ok(text.split(',').map(parse).collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Writes the advertised addresses into this server's entry of the member list.
pub(super) fn apply(config: &mut ServerConfig, peer: Option<String>, client: Option<String>) {
    let (me, listen) = (config.member, config.listen_client);
    // The member list restores this server's own scheme.
    let own_scheme = if config.client_tls.is_server_secure() { "https://" } else { "http://" };
    let client = client.map(|urls| {
        let urls = urls.split(',').map(|url| url.strip_prefix(own_scheme).unwrap_or(url));
        urls.collect::<Vec<_>>().join(",")
    });
    if !config.members.iter().any(|member| member.id == me) && (peer.is_some() || client.is_some())
    {
        config.members.push(MemberConfig {
            id: me,
            name: config.name.clone(),
            peer: config.listen_peer.to_string(),
            client: String::new(),
        });
    }
    let Some(own) = config.members.iter_mut().find(|member| member.id == me) else { return };
    if own.peer == LISTEN_OFF.to_string() {
        let sockets = config.listen_peer_unix.iter().map(UnixUrl::to_string);
        own.peer = sockets.collect::<Vec<_>>().join(",");
    }
    own.peer = peer.unwrap_or_else(|| own.peer.clone());
    own.client = client.unwrap_or_else(|| own.client.clone());
    if own.client.is_empty() && !listen.ip().is_unspecified() && listen.port() != 0 {
        own.client = listen.to_string();
    }
}
