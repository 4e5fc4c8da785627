//! Helpers for tools that report on a cluster, or on a failed connection to it.

pub use kvraft_base::{without_credentials, without_scheme};

/// The server's error for an unauthenticated request.
pub const USER_NAME_EMPTY: &str = "etcdserver: user name is empty";

/// The reason why a discovered address is not used.
pub const OTHER_CLUSTER: &str =
    "the server at this address belongs to another cluster, or has never connected to this one";

/// Suggests a fix if `cause` shows that the server is reachable but the connection failed.
#[must_use]
pub fn connection_hint(cause: &str) -> Option<&'static str> {
    if cause.contains("is signed by the unknown authority") {
        return Some("Pass the CA that signed the server's certificate with --cacert.");
    }
    if cause.contains(" expired on ") {
        return Some("Replace the certificate file on the server: no restart is needed.");
    }
    let cause = cause.to_lowercase();
    let is_closed = |text: &&str| cause.contains(*text);
    ["connection closed", "connection reset", "broken pipe"].iter().any(is_closed).then_some(
        "The connection was closed: is this the client port, and does the address need https://?",
    )
}

/// Removes `USER:PASSWORD@` from each URL in a message.
#[must_use]
pub fn remove_url_credentials(message: &str) -> String {
    let mut parts = message.split("://");
    let mut cleaned = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (address, rest) = part.split_at(part.find(char::is_whitespace).unwrap_or(part.len()));
        cleaned.extend(["://", &without_credentials(address), rest]);
    }
    cleaned
}

#[cfg(test)]
mod tests {
    use super::remove_url_credentials;

    #[test]
    fn credentials_are_removed_from_each_url_of_a_message() {
        let message = "not 'http://a:b@one:1,https://c:d@two:2': see me@example";
        let expected = "not 'http://one:1,https://two:2': see me@example";
        assert_eq!(remove_url_credentials(message), expected);
    }
}
