//! Rewords the cluster's errors for the page, with their cause and their fix.

use kvraft_client::{Code, Error, diagnosis::USER_NAME_EMPTY};
use serde::Serialize;

/// The response to a request that has failed.
#[derive(Serialize)]
pub(crate) struct Failure {
    error: String,
    kind: Kind,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "camelCase")]
enum Kind {
    /// The user has no access, so the page removes what it has read before.
    Denied,
    /// The write may still take effect.
    Unconfirmed,
    Other,
}

const LOGIN: &str = "authentication is enabled: log in with `kvraft ui --user NAME`";
const DENIED: &str =
    "permission denied: your roles do not allow this. Ask an administrator for it.";
const LOGIN_FAILED: &str =
    "the user or its password is no longer valid: log in again with `kvraft ui --user NAME`";
pub(crate) const TOO_LARGE: &str =
    "the key and its value exceed the servers' setting max-request-bytes: shorten the value";
const NO_SPACE: &str = "the cluster is out of space: follow the findings on the Cluster tab";
const COMPACTED: &str = "this version has been compacted";

/// Parts of the servers' messages, and their replacements.
const REWORDINGS: [(&str, &str, Kind); 7] = [
    (USER_NAME_EMPTY, LOGIN, Kind::Denied),
    ("authentication failed", LOGIN_FAILED, Kind::Denied),
    ("key is not provided", "the key is empty: enter its name", Kind::Other),
    ("request is too large", TOO_LARGE, Kind::Other),
    ("larger than max", TOO_LARGE, Kind::Other),
    ("database space exceeded", NO_SPACE, Kind::Other),
    ("required revision has been compacted", COMPACTED, Kind::Other),
];

impl Failure {
    pub(crate) fn new(error: &anyhow::Error) -> Self {
        let text = format!("{error:#}");
        let rewording = REWORDINGS.iter().find(|(part, ..)| text.contains(part));
        let text = rewording.map_or_else(|| text.replace("etcdserver: ", ""), |it| it.1.to_owned());
        match error.downcast_ref() {
            Some(Error::Refused { code: Code::PermissionDenied, .. }) => {
                Self { error: DENIED.to_owned(), kind: Kind::Denied }
            }
            Some(Error::Unknown { endpoint, cause }) => {
                let cause = cause.replace("etcdserver: ", "");
                let error = if rewording.is_some() { text } else { format!("{endpoint}: {cause}") };
                Self { error, kind: Kind::Unconfirmed }
            }
            _ => Self { error: text, kind: rewording.map_or(Kind::Other, |it| it.2) },
        }
    }
}
