//! Access checks that a lagging follower delegates to its leader.
//!
//! A login or keep-alive needs no keys, only the current users and roles. The follower sends the
//! user that its client claims to be. The leader returns that user's credentials, and its verdict.
//! The follower verifies the password or token itself, so neither leaves it.
//!
//! This adds a round trip to each such call, but catching up can take longer than a lease lasts.
//!
//! Invariants:
//! - a response reflects every change that was committed before its request was first sent;
//! - its credentials and its verdict belong to one auth status, unless the verdict is a denial.
//!
//! Frame format, little-endian: kind (1), request id (8), and the fields of [`AccessRequest`] or
//! [`AccessResponse`]. Earlier builds drop these frames, and the follower then has to catch up.
//!
//! A follower lags while it receives a snapshot, or once a committed entry has stayed unapplied for
//! a quarter of an election timeout. If it has caught up at least once since its start, it also
//! asks for the leader's auth revision. Once it has applied that, it serves watches and
//! serializable reads again. Writes and linearizable reads still wait until it has caught up.

use bytes::Bytes;
use kvraft_base::{DecodeError, LeaseId, Reader, Writer};
use kvraft_kv::{
    Action, Answer, AuthQuery, AuthStatus, Login, Password, Query, RequestError, Requester,
};

// No [`Frame`](crate::messages::Frame) starts with these bytes.
const KIND_REQUEST: u8 = 0xf8;
const KIND_RESPONSE: u8 = 0xf9;

/// The longest user name in a request, so that clients can neither delay heartbeats nor fill the
/// leader's memory with large frames. A user with a longer name waits until the follower has
/// caught up.
const USER_SIZE_BYTES_MAX: usize = 256;

/// A follower's request to check a user. The default asks only for the auth status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessRequest {
    /// The identity that the client claims. It is not verified yet.
    pub by: Requester,
    /// The lease to keep alive, or `None` for a call that is open to every user.
    pub lease: Option<LeaseId>,
}

/// The leader's response to an [`AccessRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccessResponse {
    /// The credentials against which the follower must verify its client.
    pub login: Login,
    /// The verdict for a client that passes this verification.
    pub verdict: Result<(), RequestError>,
}

/// A frame of a delegated check, with the id that matches a response to its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessFrame {
    /// From the follower. It may be repeated.
    Request(u64, AccessRequest),
    /// From the leader.
    Response(u64, AccessResponse),
}

impl AccessRequest {
    /// Whether the request is small enough to be sent.
    #[must_use]
    pub fn fits_frame(&self) -> bool {
        self.by.user.len() <= USER_SIZE_BYTES_MAX
    }

    /// The action to check.
    #[must_use]
    pub fn action(&self) -> Action {
        self.lease.map_or(Action::Any, |lease| Action::KeepAlive { lease })
    }

    /// The leader's first query, which must be linearizable.
    #[must_use]
    pub fn login_query(&self) -> Query {
        let query = Box::new(Query::Auth(AuthQuery::Login { name: self.by.user.clone() }));
        Query::OnBehalfOf { by: Requester::server(), query }
    }

    /// The leader's second query, which begins after the first has returned.
    #[must_use]
    pub fn access_query(&self) -> Query {
        let query = Box::new(Query::CheckAccess(self.action()));
        Query::OnBehalfOf { by: self.by.clone(), query }
    }
}

impl AccessResponse {
    /// Combines the results of the leader's queries. Returns `None` if users or roles have changed
    /// between them, because the name may then belong to another user. The follower asks again.
    #[must_use]
    pub fn new(login: Login, access: Result<Answer, RequestError>) -> Option<Self> {
        let verdict = match access {
            Ok(Answer::Allowed { status, .. }) if status == login.status => Ok(()),
            Ok(_) => return None,
            Err(error) => Err(error),
        };
        Some(Self { login, verdict })
    }

    fn encode(&self, writer: &mut Writer) {
        let Login { status, token_key, user } = &self.login;
        writer.bool(status.enabled).u64(status.revision).bytes(token_key).bool(user.is_some());
        if let Some((password, since)) = user {
            writer.bytes(&password.hash).bool(password.none).u64(*since);
        }
        writer.bool(self.verdict.is_ok());
        if let Err(error) = &self.verdict {
            error.encode(writer);
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let status =
            AuthStatus { enabled: reader.bool("enabled")?, revision: reader.u64("auth revision")? };
        let token_key = reader.bytes("token key")?;
        let mut user = None;
        if reader.bool("user exists")? {
            let password = Password { hash: reader.bytes("hash")?, none: reader.bool("no hash")? };
            user = Some((password, reader.u64("since")?));
        }
        let is_allowed = reader.bool("allowed")?;
        let verdict = if is_allowed { Ok(()) } else { Err(RequestError::decode(reader)?) };
        Ok(Self { login: Login { status, token_key, user }, verdict })
    }
}

impl AccessFrame {
    /// Whether a peer's frame is for [`Self::decode`].
    #[must_use]
    pub fn is_kind_of(frame: &[u8]) -> bool {
        matches!(frame.first(), Some(&(KIND_REQUEST | KIND_RESPONSE)))
    }

    /// Encodes the frame for the transport.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        match self {
            Self::Request(id, AccessRequest { by, lease }) => {
                writer.u8(KIND_REQUEST).u64(*id).bytes(&by.user).u64(by.auth_revision);
                writer.bool(lease.is_some()).i64(lease.unwrap_or(LeaseId::NONE).0);
            }
            Self::Response(id, response) => response.encode(writer.u8(KIND_RESPONSE).u64(*id)),
        }
        writer.finish()
    }

    /// Decodes a frame.
    ///
    /// # Errors
    /// [`DecodeError`] if the frame is malformed.
    pub fn decode(frame: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(frame);
        let kind = reader.u8("frame kind")?;
        let id = reader.u64("request id")?;
        let frame = match kind {
            KIND_REQUEST => {
                let user = reader.bytes("user")?;
                let by = Requester { user, auth_revision: reader.u64("auth revision")? };
                let has_lease = reader.bool("has lease")?;
                let lease = LeaseId(reader.i64("lease")?);
                Self::Request(id, AccessRequest { by, lease: has_lease.then_some(lease) })
            }
            KIND_RESPONSE => Self::Response(id, AccessResponse::decode(&mut reader)?),
            _ => return Err(DecodeError::Unknown { what: "frame kind", value: kind.into() }),
        };
        reader.finish()?;
        Ok(frame)
    }
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;

    use super::*;

    fn login(revision: u64) -> Login {
        let password = Password { hash: "hash".into(), none: false };
        let status = AuthStatus { enabled: true, revision };
        Login { status, token_key: "key".into(), user: Some((password, 2)) }
    }

    #[test]
    fn frames_round_trip_and_mutations_do_not_panic() {
        let by = Requester { user: "u".into(), auth_revision: 3 };
        let denial = AccessResponse {
            login: Login { user: None, ..login(3) },
            verdict: Err(RequestError::PermissionDenied),
        };
        let frames = [
            AccessFrame::Request(1, AccessRequest::default()),
            AccessFrame::Request(2, AccessRequest { by, lease: Some(LeaseId::NONE) }),
            AccessFrame::Response(3, AccessResponse { login: login(3), verdict: Ok(()) }),
            AccessFrame::Response(4, denial),
        ];
        for frame in &frames {
            assert_eq!(&AccessFrame::decode(frame.encode()).unwrap(), frame);
            assert!(crate::messages::Frame::decode(frame.encode()).is_err());
        }
        read_mutated(&frames.map(|frame| frame.encode()), 10_000, |bytes| {
            if let Ok(frame) = AccessFrame::decode(Bytes::copy_from_slice(bytes)) {
                assert_eq!(AccessFrame::decode(frame.encode()), Ok(frame));
            }
        });
    }

    #[test]
    fn permission_from_another_auth_revision_yields_no_response() {
        let allowed = |revision| {
            Ok(Answer::Allowed { status: login(revision).status, watchable: Vec::new() })
        };
        assert_eq!(AccessResponse::new(login(3), allowed(3)).unwrap().verdict, Ok(()));
        assert_eq!(AccessResponse::new(login(3), allowed(4)), None);
    }
}
