//! Finds starting points for a user who may not list the whole tree.

use anyhow::Result;
use kvraft_client::{Client, prefix_end, proto::authpb::permission::Type};
use serde::Serialize;

use crate::data::{Base64, KeyRange};

/// Keys that one of the user's roles may read.
#[derive(PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Grant {
    Key(Base64),
    Prefix(Base64),
    Range(KeyRange),
}

pub(crate) async fn readable(client: &Client, user: Option<&str>) -> Result<Vec<Grant>> {
    let mut grants = Vec::new();
    let Some(user) = user else { return Ok(grants) };
    for role in client.auth().user_get(user).await?.roles {
        for permission in client.auth().role_get(role).await?.perm {
            if permission.perm_type() == Type::Write {
                continue;
            }
            let start = Base64(permission.key);
            let grant = match permission.range_end {
                end if end.is_empty() => Grant::Key(start),
                end if end == prefix_end(&start.0) => Grant::Prefix(start),
                end => Grant::Range(KeyRange { start, end: Base64(end) }),
            };
            if !grants.contains(&grant) {
                grants.push(grant);
            }
        }
    }
    Ok(grants)
}
