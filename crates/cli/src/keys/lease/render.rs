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

/// The response to a lease command.
#[derive(Clone, Debug)]
pub(super) enum LeaseReply {
    Granted(LeaseGrantResponse),
    /// Includes the requested id.
    Revoked(i64, LeaseRevokeResponse),
    KeptAlive(LeaseKeepAliveResponse),
    /// The flag selects whether to print the keys.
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
            Self::TimeToLive(answer, has_keys) => return time_to_live(answer, *has_keys),
            Self::List(answer) => {
                let mut text = format!("found {} leases", answer.leases.len());
                for lease in &answer.leases {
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
            Self::Granted(answer) => {
                let fields = json!({ "ID": answer.id, "TTL": answer.ttl, "Error": answer.error });
                (answer.header, fields)
            }
            Self::Revoked(_, answer) => {
                return json_line(&json!({ "header": header(answer.header) }));
            }
            Self::KeptAlive(answer) => {
                (answer.header, json!({ "ID": answer.id, "TTL": answer.ttl }))
            }
            Self::TimeToLive(answer, _) => {
                let keys: Vec<_> = answer.keys.iter().map(|key| STANDARD.encode(key)).collect();
                let keys = if keys.is_empty() { Value::Null } else { keys.into() };
                let fields = json!({
                    "id": answer.id,
                    "ttl": answer.ttl,
                    "granted-ttl": answer.granted_ttl,
                    "keys": keys,
                });
                (answer.header, fields)
            }
            Self::List(answer) => {
                let leases = answer.leases.iter().map(|lease| json!({ "id": lease.id }));
                (answer.header, json!({ "leases": leases.collect::<Vec<_>>() }))
            }
        };
        json_line(&Answer { header: header(of), fields })
    }
}

/// A JSON reply with the header's fields inlined.
#[derive(serde::Serialize)]
struct Answer {
    #[serde(flatten)]
    header: Json,
    #[serde(flatten)]
    fields: Value,
}

fn time_to_live(answer: &LeaseTimeToLiveResponse, has_keys: bool) -> Vec<u8> {
    let LeaseTimeToLiveResponse { id, ttl, granted_ttl, keys, .. } = answer;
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
    fn answers_are_printed_as_etcdctl_does() {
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
            let said: Value = serde_json::from_str(&text(&reply, WriteOut::Json)).unwrap();
            assert_eq!(said, expected);
        }
    }
}
