//! Helpers for tools that report on a cluster, or on a failed connection to it.

/// The server's error for an unauthenticated request.
pub const USER_NAME_EMPTY: &str = "etcdserver: user name is empty";

/// Suggests a fix if `cause` shows that the server is reachable but the connection failed.
#[must_use]
pub fn connection_hint(cause: &str) -> Option<&'static str> {
    if cause.contains("is signed by the unknown authority") {
        return Some("Name the CA that signed the server's certificate, with --cacert.");
    }
    if cause.contains(" expired on ") {
        return Some("Replace the file of that certificate at the server: no restart is needed.");
    }
    let cause = cause.to_lowercase();
    let is_closed = |text: &&str| cause.contains(*text);
    ["connection closed", "connection reset", "broken pipe"].iter().any(is_closed).then_some(
        "Something ends the connection: is this the port for clients, and does it need https:// \
         before the address?",
    )
}

/// `host:port` of `http://host:port`. The URL of a Unix socket is kept whole.
#[must_use]
pub fn without_scheme(url: &str) -> &str {
    url.split_once("://")
        .filter(|(scheme, _)| !scheme.starts_with("unix"))
        .map_or(url, |(_, rest)| rest)
        .trim_end_matches('/')
}
