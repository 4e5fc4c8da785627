//! One event that concerns the wanted keys, and its row in the output.

use anyhow::Result;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use kvraft_base::Escaped;
use serde_json::{Value, json};

use crate::admin::who::{deletion_text, format_time};

/// The fields are in the order of sorting, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::admin) struct Event {
    pub(super) time_ms: u64,
    /// 0 if it is unknown.
    pub(super) revision: i64,
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    pub(super) action: Action,
    /// Whether the request's outcome is unknown.
    pub(super) is_uncertain: bool,
    pub(super) server: String,
    pub(super) cluster: String,
    pub(super) client: String,
    pub(super) user: String,
    /// The common name in the client's certificate.
    pub(super) certificate: String,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    /// `lease` is empty for none, and `None` if the key keeps its lease.
    Put {
        lease: Option<String>,
    },
    Delete,
    LeaseEnd {
        lease: String,
        is_expiry: bool,
    },
    /// `reveals` is as in the log, and `revision` is 0 for the current one.
    Read {
        method: String,
        reveals: String,
        revision: i64,
    },
}

impl Event {
    pub(in crate::admin) fn row(&self) -> Result<[String; 6]> {
        Ok([
            format_time(self.time_ms)?,
            if self.revision > 0 { self.revision.to_string() } else { "-".to_owned() },
            self.action_text(),
            Escaped(&self.key).to_string(),
            escaped(&self.client),
            self.user_text(),
        ])
    }

    pub(in crate::admin) fn to_json(&self) -> Result<Value> {
        let mut object = json!({
            "time": format_time(self.time_ms)?,
            "revision": self.revision,
            "isDelete": matches!(self.action, Action::Delete | Action::LeaseEnd { .. }),
            "key": STANDARD.encode(&self.key),
            "rangeEnd": STANDARD.encode(&self.range_end),
            "client": self.client,
            "user": self.user,
            "certificate": self.certificate,
            "cluster": self.cluster,
        });
        match &self.action {
            Action::Put { lease: Some(lease) } if !lease.is_empty() => {
                object["lease"] = lease.as_str().into();
            }
            Action::Put { .. } | Action::Delete => {}
            Action::LeaseEnd { lease, is_expiry } => {
                object["lease"] = lease.as_str().into();
                object["cause"] = if *is_expiry { "expiry" } else { "revocation" }.into();
            }
            Action::Read { method, reveals, revision } => {
                object["method"] = method.as_str().into();
                object["reveals"] = reveals.as_str().into();
                object["readRevision"] = (*revision).into();
            }
        }
        Ok(object)
    }

    /// The warning for a request with an unknown outcome.
    pub(super) fn describe_uncertain(&self) -> Result<String> {
        let [time, _, action, key, client, user] = self.row()?;
        let user = if user.is_empty() { user } else { format!(" as {user}") };
        Ok(format!("outcome unknown, and not shown: {action} {key} at {time} from {client}{user}"))
    }

    fn action_text(&self) -> String {
        match &self.action {
            Action::Put { .. } => "put".to_owned(),
            Action::Delete => deletion_text(&self.key, &self.range_end),
            Action::LeaseEnd { lease, is_expiry } => {
                let verb = if *is_expiry { "expired" } else { "revoked" };
                format!("delete: lease {} {verb}", escaped(lease))
            }
            Action::Read { method, reveals, revision } => {
                let verb = match (method.as_str(), reveals.as_str()) {
                    ("Maintenance/Snapshot", _) => "snapshot",
                    ("Watch/Watch", _) => "watch values",
                    (_, "values") => "read values",
                    (_, "keys") => "list keys",
                    (_, "count") => "count keys",
                    (_, "comparison") => "compare",
                    _ => "read",
                };
                let mut text = verb.to_owned();
                if !self.range_end.is_empty() && method != "Maintenance/Snapshot" {
                    text += " in a range";
                }
                if *revision > 0 {
                    text += &format!(" as of revision {revision}");
                }
                text
            }
        }
    }

    fn user_text(&self) -> String {
        let user = escaped(&self.user);
        if self.certificate.is_empty() || self.certificate == self.user {
            return user;
        }
        format!("{user} (certificate {})", escaped(&self.certificate)).trim_start().to_owned()
    }
}

fn escaped(text: &str) -> String {
    Escaped(text.as_bytes()).to_string()
}
