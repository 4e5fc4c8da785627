//! The addresses that a server advertises to peers and clients.

use kvraft_server::{LISTEN_OFF, MemberConfig, ServerConfig, UnixUrl};

use crate::Flags;

/// Writes the advertised addresses into this server's entry of the member list.
pub(super) fn apply(mut config: ServerConfig, flags: &Flags) -> ServerConfig {
    let peer = flags.advertise_peer.clone();
    let me = config.member;
    let listen = config.listen_client;
    // Strip the scheme if it matches this server's TLS setting. It is added back when members are
    // listed.
    let own_scheme = if config.client_tls.is_server_secure() { "https://" } else { "http://" };
    let client = flags.advertise_client.as_ref().map(|urls| {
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
    let Some(own) = config.members.iter_mut().find(|member| member.id == me) else { return config };
    if own.peer == LISTEN_OFF.to_string() {
        let sockets = config.listen_peer_unix.iter().map(UnixUrl::to_string);
        own.peer = sockets.collect::<Vec<_>>().join(",");
    }
    own.peer = peer.unwrap_or_else(|| own.peer.clone());
    own.client = client.unwrap_or_else(|| own.client.clone());
    if own.client.is_empty() && !listen.ip().is_unspecified() && listen.port() != 0 {
        own.client = listen.to_string();
    }
    config
}
