//! Formats lease responses like etcdctl.

use std::fmt::Write as _;

use anyhow::Result;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use kvraft_client::proto::etcdserverpb::{
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse,
    LeaseTimeToLiveResponse,
};
use serde_json::{Value, json};

use crate::{
    common::json::{Json, header},
    output::{WriteOut, json_line},
};

#[derive(Clone, Debug)]
pub(super) enum LeaseReply {
    Granted(LeaseGrantResponse),
    /// The `i64` is the id of the revoked lease.
    Revoked(i64, LeaseRevokeResponse),
    KeptAlive(LeaseKeepAliveResponse),
    /// The `bool` is true if the keys attached to the lease should be printed.
    TimeToLive(LeaseTimeToLiveResponse, bool),
    List(LeaseLeasesResponse),
}

impl LeaseReply {
    /// Renders the reply, with a trailing newline.
    pub(super) fn render(&self, write_out: WriteOut) -> Result<Vec<u8>> {
        match write_out {
            WriteOut::Simple => Ok(self.simple()),
            WriteOut::Json => self.json(),
        }
    }

    fn simple(&self) -> Vec<u8> {
        let line = match self {
            Self::Granted(LeaseGrantResponse { id, ttl, .. }) => {
                format!("lease {id:016x} granted with TTL({ttl}s)")
            }
            Self::Revoked(id, _) => format!("lease {id:016x} revoked"),
            Self::KeptAlive(LeaseKeepAliveResponse { id, ttl, .. }) => {
                format!("lease {id:016x} keepalived with TTL({ttl})")
            }
            Self::TimeToLive(response, has_keys) => return time_to_live(response, *has_keys),
            Self::List(response) => {
                let mut text = format!("found {} leases", response.leases.len());
                for lease in &response.leases {
                    // Writing to a String cannot fail.
                    let _ = write!(text, "\n{:016x}", lease.id);
                }
                text
            }
        };
        (line + "\n").into_bytes()
    }

    fn json(&self) -> Result<Vec<u8>> {
        let (of, fields) = match self {
            Self::Granted(response) => {
                let fields =
                    json!({ "ID": response.id, "TTL": response.ttl, "Error": response.error });
                (response.header, fields)
            }
            Self::Revoked(_, response) => {
                return json_line(&json!({ "header": header(response.header) }));
            }
            Self::KeptAlive(response) => {
                (response.header, json!({ "ID": response.id, "TTL": response.ttl }))
            }
            Self::TimeToLive(response, _) => {
                let keys: Vec<_> = response.keys.iter().map(|key| STANDARD.encode(key)).collect();
                let keys = if keys.is_empty() { Value::Null } else { keys.into() };
                let fields = json!({
                    "id": response.id,
                    "ttl": response.ttl,
                    "granted-ttl": response.granted_ttl,
                    "keys": keys,
                });
                (response.header, fields)
            }
            Self::List(response) => {
                let leases = response.leases.iter().map(|lease| json!({ "id": lease.id }));
                (response.header, json!({ "leases": leases.collect::<Vec<_>>() }))
            }
        };
        json_line(&JsonReply { header: header(of), fields })
    }
}

/// A JSON reply with the header's fields inlined.
#[derive(serde::Serialize)]
struct JsonReply {
    #[serde(flatten)]
    header: Json,
    #[serde(flatten)]
    fields: Value,
}

fn time_to_live(response: &LeaseTimeToLiveResponse, has_keys: bool) -> Vec<u8> {
    let LeaseTimeToLiveResponse { id, ttl, granted_ttl, keys, .. } = response;
    if (*granted_ttl, *ttl) == (0, -1) {
        return format!("lease {id:016x} already expired\n").into_bytes();
    }
    let mut text = format!("lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)");
    if !has_keys {
        return (text + "\n").into_bytes();
    }
    text.push_str(", attached keys([");
    [text.as_bytes(), &keys.join(&b' '), b"])\n"].concat()
}

#[cfg(test)]
mod tests {
    use kvraft_client::proto::etcdserverpb::{LeaseStatus, ResponseHeader};

    use super::*;

    const ID: i64 = 0x2040_a28f_8bbf_ff05;

    fn header() -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id: 9, member_id: 8, revision: 3, raft_term: 2 })
    }

    fn text(reply: &LeaseReply, write_out: WriteOut) -> String {
        String::from_utf8(reply.render(write_out).unwrap()).unwrap()
    }

    /// Both formats, compared with what etcdctl 3.4 printed.
    #[test]
    fn responses_match_etcdctl() {
        let ttl = LeaseTimeToLiveResponse {
            header: header(),
            id: ID,
            ttl: 29,
            granted_ttl: 30,
            keys: vec!["a".into(), "c d".into()],
        };
        let gone = LeaseTimeToLiveResponse { ttl: -1, id: ID, ..Default::default() };
        let grant = LeaseGrantResponse { header: header(), id: ID, ttl: 100, error: String::new() };
        let list = LeaseLeasesResponse { header: header(), leases: vec![LeaseStatus { id: ID }] };
        let simple = [
            (LeaseReply::Granted(grant.clone()), "lease 2040a28f8bbfff05 granted with TTL(100s)\n"),
            (
                LeaseReply::TimeToLive(ttl.clone(), true),
                "lease 2040a28f8bbfff05 granted with TTL(30s), remaining(29s), attached keys([a c d])\n",
            ),
            (LeaseReply::TimeToLive(gone, false), "lease 2040a28f8bbfff05 already expired\n"),
            (LeaseReply::List(list.clone()), "found 1 leases\n2040a28f8bbfff05\n"),
        ];
        for (reply, expected) in simple {
            assert_eq!(text(&reply, WriteOut::Simple), expected);
        }
        let json = [
            (LeaseReply::Granted(grant), r#""ID":2324036145131814661,"TTL":100,"Error":"""#),
            (
                LeaseReply::TimeToLive(ttl, true),
                r#""id":2324036145131814661,"ttl":29,"granted-ttl":30,"keys":["YQ==","YyBk"]"#,
            ),
            (LeaseReply::List(list), r#""leases":[{"id":2324036145131814661}]"#),
        ];
        for (reply, fields) in json {
            let expected = format!(
                "{{\"cluster_id\":9,\"member_id\":8,\"revision\":3,\"raft_term\":2,{fields}}}"
            );
            let expected: Value = serde_json::from_str(&expected).unwrap();
            let printed: Value = serde_json::from_str(&text(&reply, WriteOut::Json)).unwrap();
            assert_eq!(printed, expected);
        }
    }
}
