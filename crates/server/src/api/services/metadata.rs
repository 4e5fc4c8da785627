//! The metadata that applies to every method: `hasleader`, `grpc-timeout`, `kvraft-identity`, and
//! the kind of client.

use std::time::Duration;

use kvraft_proto::{METADATA_CLIENT, METADATA_IDENTITY};
use kvraft_replica::policy::redirect::{Client, NewStream, Stream};
use tonic::codegen::http::{HeaderMap, HeaderName, header::USER_AGENT};

use super::streams::{KEEP_ALIVE_PATH, WATCH_PATH};
use crate::api::{auth::token, message::find_header};

// Static, so that the header names are not parsed on every call.
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
static API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
static IDENTITY: HeaderName = HeaderName::from_static(METADATA_IDENTITY);
static SESSION_CLIENT: HeaderName = HeaderName::from_static(METADATA_CLIENT);

/// The margin added to a client's timeout on the server.
const CLIENT_TIMEOUT_MARGIN: Duration = Duration::from_millis(100);

/// Whether the client requires this server to have a leader.
pub(crate) fn needs_leader(headers: &HeaderMap) -> bool {
    find_header(headers, &HAS_LEADER).is_some_and(|value| value == "true")
}

/// Identifies the client by its user agent, or by its session.
pub(crate) fn client_of(headers: &HeaderMap) -> Client {
    let agent = find_header(headers, &USER_AGENT).and_then(|agent| agent.to_str().ok());
    match agent.unwrap_or_default() {
        agent if agent.starts_with("kvraft") || agent.starts_with("Patroni/") => Client::Failover,
        agent if agent.contains("grpc-go/") && find_header(headers, &API_VERSION).is_some() => {
            Client::Go
        }
        // A session makes a retry safe, and exists for that purpose.
        _ if find_header(headers, &SESSION_CLIENT).is_some() => Client::Failover,
        _ => Client::Other,
    }
}

/// The major and minor release of etcd's Go client. An unknown one counts as the oldest.
pub(super) fn api_version(headers: &HeaderMap) -> (u32, u32) {
    let parse = || {
        let (major, minor) = find_header(headers, &API_VERSION)?.to_str().ok()?.split_once('.')?;
        major.parse().ok().zip(minor.parse().ok())
    };
    parse().unwrap_or_default()
}

/// Whether the Go client's keep-alive stream belongs to `KeepAlive`, which requires a leader and
/// sets no deadline. `KeepAliveOnce` rarely does both.
pub(super) fn is_lasting_keep_alive(headers: &HeaderMap) -> bool {
    needs_leader(headers) && timeout_of(headers).is_none()
}

/// Whether a keep-alive stream may be redirected before its server reports "no leader". The Go
/// client's `KeepAlive` opens a new stream after any error.
///
/// A client with a token logs in for each stream. Many such logins at once could outlast a short
/// lease, and a refused one hides the loss of the leader from the client's sessions.
pub(super) fn is_redirectable_keep_alive(headers: &HeaderMap) -> bool {
    client_of(headers) == Client::Go && is_lasting_keep_alive(headers) && token(headers).is_none()
}

/// Returns `None` unless the call is a watch or keep-alive stream of the Go client.
pub(super) fn new_go_stream(path: &str, headers: &HeaderMap) -> Option<NewStream> {
    let kind = match path {
        WATCH_PATH => Stream::Watch,
        KEEP_ALIVE_PATH => Stream::KeepAlive,
        _ => return None,
    };
    (client_of(headers) == Client::Go).then(|| NewStream {
        kind,
        needs_leader: needs_leader(headers),
        has_token: token(headers).is_some(),
        is_lasting_keep_alive: kind == Stream::KeepAlive && is_lasting_keep_alive(headers),
    })
}

/// Whether the client asks this server to identify its cluster.
pub(crate) fn wants_identity(headers: &HeaderMap) -> bool {
    find_header(headers, &IDENTITY).is_some()
}

/// Returns the client's timeout plus a margin, so that the client times out first, as with etcd.
/// After a server error, some clients would retry a request that may have taken effect.
pub(crate) fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    let text = find_header(headers, &GRPC_TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    // The protocol allows at most 8 digits.
    if digits.len() > 8 {
        return None;
    }
    let count: u32 = digits.parse().ok()?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * count + CLIENT_TIMEOUT_MARGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_with_a_session_changes_members() {
        let mut headers = HeaderMap::new();
        headers.insert(USER_AGENT, "tonic/0.14.2".parse().unwrap());
        assert_eq!(client_of(&headers), Client::Other);
        headers.insert(METADATA_CLIENT, "1".parse().unwrap());
        assert_eq!(client_of(&headers), Client::Failover);
    }

    #[test]
    fn grpc_timeout_is_parsed() {
        for (text, expected) in [
            ("5S", Some(5000)),
            ("100m", Some(100)),
            ("2000u", Some(2)),
            ("1n", Some(0)),
            ("99999999H", Some(99_999_999 * 3_600_000)),
            ("", None),
            ("S", None),
            ("5", None),
            ("123456789S", None),
            ("5\u{e9}", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.as_bytes().try_into().unwrap());
            let expected = expected.map(|time: u128| time + CLIENT_TIMEOUT_MARGIN.as_millis());
            assert_eq!(timeout_of(&headers).map(|time| time.as_millis()), expected, "{text:?}");
        }
    }
}
