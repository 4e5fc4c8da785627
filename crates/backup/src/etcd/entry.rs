//! Classifies the entries of etcd's log by their effect.
//!
//! Invariant: an entry counts as a write unless it is known to be something else.

use kvraft_base::MemberId;
use serde::Deserialize;

use crate::protobuf::{Field, bytes_field, field, fields, numbers_and_bytes};

const KIND_CONF_CHANGE: u64 = 1;

/// Field numbers of `etcdserverpb.InternalRaftRequest`.
const ID: u64 = 1;
const V2: u64 = 2;
const ALARM: u64 = 10;
const LEASE_CHECKPOINT: u64 = 11;
const HEADER: u64 = 100;
const MEMBER_ATTRIBUTES: u64 = 1301;
/// A range, a login, and the queries for the status of authentication, users and roles.
const READS: [u64; 7] = [3, 1012, 1013, 1102, 1106, 1107, 1202];
/// etcd's cluster version and its downgrade.
const BOOKKEEPING: [u64; 2] = [1300, 1302];

#[derive(Debug)]
pub(super) enum Effect {
    /// May change keys, leases, accounts or alarms.
    Write,
    Membership(MemberId, Change),
    /// Sets a member's name and client URLs.
    Publish(MemberId, Box<Member>),
    V2(V2Write),
}

#[derive(Debug)]
pub(super) enum Change {
    Add(Box<Member>),
    Promote,
    Remove,
    /// Replaces the peer URLs.
    Update(Vec<String>),
}

/// A client's write through the v2 API.
#[derive(Debug)]
pub(super) enum V2Write {
    Put(String),
    Delete(String),
    DeleteRecursively(String),
}

/// A member, or a part of one, as etcd encodes it in JSON.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) name: String,
    #[serde(rename = "peerURLs")]
    pub(super) peer_urls: Option<Vec<String>>,
    #[serde(rename = "clientURLs")]
    pub(super) client_urls: Option<Vec<String>>,
    pub(super) is_learner: bool,
    is_promote: bool,
}

impl Effect {
    /// Returns `None` for an entry whose loss a client cannot observe.
    pub(super) fn decode(kind: u64, payload: &[u8]) -> Option<Self> {
        if kind == KIND_CONF_CHANGE {
            return Some(decode_change(payload).unwrap_or(Self::Write));
        }
        let mut request = None;
        let read = fields(payload, |number, field| {
            if request.is_none() && ![ID, HEADER].contains(&number) {
                request = Some((number, field));
            }
        });
        if read.is_err() {
            request = None;
        }
        match request {
            // A new leader's first entry.
            None if payload.is_empty() => None,
            // A bare v2 request has its method in this field.
            Some((V2, Field::Bytes(it))) if it.iter().all(u8::is_ascii_uppercase) => {
                decode_v2(payload)
            }
            Some((V2, Field::Bytes(nested))) => decode_v2(nested),
            Some((ALARM, Field::Bytes(alarm))) if !is_set(alarm, 1) => None,
            Some((LEASE_CHECKPOINT, Field::Bytes(request))) if !renews_lease(request) => None,
            Some((MEMBER_ATTRIBUTES, Field::Bytes(request))) => decode_attributes(request),
            Some((number, _)) if READS.contains(&number) || BOOKKEEPING.contains(&number) => None,
            _ => Some(Self::Write),
        }
    }
}

/// Whether a `LeaseCheckpointRequest` clears a remaining time, as after a keep-alive. The loss of
/// any other checkpoint only extends a lease.
fn renews_lease(request: &[u8]) -> bool {
    let mut renews = false;
    let read = fields(request, |_, field| {
        renews |= !matches!(field, Field::Bytes(checkpoint) if is_set(checkpoint, 2));
    });
    renews || read.is_err()
}

/// Reads a `raftpb.ConfChange`.
fn decode_change(bytes: &[u8]) -> Option<Effect> {
    const ADD_VOTER: u64 = 0;
    const REMOVE: u64 = 1;
    const UPDATE: u64 = 2;
    const ADD_LEARNER: u64 = 3;
    let ([_, kind, id], context) = numbers_and_bytes(bytes, 4)?;
    let change = match (kind, serde_json::from_slice::<Box<Member>>(context)) {
        (ADD_VOTER, Ok(member)) if member.is_promote => Change::Promote,
        (ADD_VOTER | ADD_LEARNER, Ok(member)) => Change::Add(member),
        (UPDATE, Ok(member)) => Change::Update(member.peer_urls.unwrap_or_default()),
        (REMOVE, _) => Change::Remove,
        _ => return None,
    };
    Some(Effect::Membership(MemberId(id), change))
}

/// Reads a `membershippb.ClusterMemberAttrSetRequest`.
fn decode_attributes(bytes: &[u8]) -> Option<Effect> {
    let ([id, ..], attributes) = numbers_and_bytes(bytes, 2)?;
    let mut member = Box::<Member>::default();
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let read = fields(attributes, |number, field| match (number, field) {
        (1, Field::Bytes(name)) => member.name = text(name),
        (2, Field::Bytes(url)) => member.client_urls.get_or_insert_default().push(text(url)),
        _ => {}
    });
    read.ok().map(|()| Effect::Publish(MemberId(id), member))
}

/// Reads an `etcdserverpb.Request`, which never changes the data in the database.
fn decode_v2(bytes: &[u8]) -> Option<Effect> {
    let path = String::from_utf8_lossy(bytes_field(bytes, 3)?);
    if let Some(id) = path.strip_prefix("/0/members/").and_then(|it| it.strip_suffix("/attributes"))
    {
        let member = serde_json::from_slice(bytes_field(bytes, 4)?).ok()?;
        return Some(Effect::Publish(parse_id(id)?, member));
    }
    let is_directory = is_set(bytes, 5);
    let is_recursive = is_set(bytes, 12);
    let is_conditional = is_set(bytes, 6) || is_set(bytes, 7);
    let key = client_key(&path)?;
    Some(Effect::V2(match bytes_field(bytes, 2)? {
        b"PUT" | b"POST" if !is_directory => V2Write::Put(key),
        b"DELETE" if is_conditional => return None,
        b"DELETE" if is_recursive => V2Write::DeleteRecursively(key),
        b"DELETE" => V2Write::Delete(key),
        _ => return None,
    }))
}

fn is_set(message: &[u8], number: u64) -> bool {
    !matches!(field(message, number), None | Some(Field::Number(0) | Field::Bytes([])))
}

pub(super) fn parse_id(hex: &str) -> Option<MemberId> {
    u64::from_str_radix(hex, 16).ok().map(MemberId)
}

/// The client's key for a path in the v2 store, which has members under `/0` and keys under `/1`.
pub(super) fn client_key(path: &str) -> Option<String> {
    path.strip_prefix("/1").filter(|key| key.starts_with('/')).map(ToOwned::to_owned)
}
