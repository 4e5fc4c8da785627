//! Keys and values in the API, and reading them with or without a quorum.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use kvraft_client::{
    Client, Error,
    proto::etcdserverpb::{RangeRequest, RangeResponse},
};
use kvraft_keyspace::prefix_bounds;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Arbitrary bytes, which are base64 in JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Base64(pub(crate) Bytes);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?);
        bytes.map(|bytes| Self(bytes.into())).map_err(de::Error::custom)
    }
}

/// A lease id, which is hexadecimal in JSON, the format that command-line tools accept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseId(pub(crate) i64);

impl Serialize for LeaseId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:016x}", self.0))
    }
}

impl<'de> Deserialize<'de> for LeaseId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let id = u64::from_str_radix(&String::deserialize(deserializer)?, 16);
        id.map(|id| Self(id.cast_signed())).map_err(de::Error::custom)
    }
}

/// A range of keys. As in etcd's API, `end` is excluded, and `\0` means that there is no end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyRange {
    pub(crate) start: Base64,
    pub(crate) end: Base64,
}

/// The keys that a listing or a search reads.
#[derive(Deserialize)]
pub(crate) struct Scope {
    pub(crate) prefix: Base64,
    /// Excludes the keys outside this range, which the user may not read.
    pub(crate) range: Option<KeyRange>,
    /// The `next` of the previous response.
    pub(crate) from: Option<Base64>,
}

impl Scope {
    /// Returns the `key` and the `range_end` of a request. Check them with [`is_before`].
    pub(crate) fn bounds(&self) -> (Bytes, Bytes) {
        let (mut start, mut end) = prefix_bounds(&self.prefix.0);
        if let Some(Base64(from)) = &self.from {
            start = start.max(from.clone());
        }
        if let Some(range) = &self.range {
            start = start.max(range.start.0.clone());
            if range.end.0 != "\0" && is_before(&range.end.0, &end) {
                end = range.end.0.clone();
            }
        }
        (start, end)
    }
}

/// Whether `key` comes before the end of a range.
pub(crate) fn is_before(key: &[u8], range_end: &[u8]) -> bool {
    range_end == b"\0" || key < range_end
}

/// A series of reads that all see the revision of the first.
pub(crate) struct Reader<'a> {
    client: &'a Client,
    /// 0 before the first read.
    pub(crate) revision: i64,
    /// Whether no quorum has confirmed that `revision` is the latest.
    pub(crate) is_stale: bool,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Self { client, revision: 0, is_stale: false }
    }

    /// Reads at the request's revision if it has one, and otherwise at the revision of the first
    /// read. The first read is linearizable, and falls back to a server's local state if the
    /// cluster is unavailable.
    pub(crate) async fn range(
        &mut self,
        mut request: RangeRequest,
    ) -> Result<RangeResponse, Error> {
        if self.revision > 0 {
            if request.revision == 0 {
                request.revision = self.revision;
            }
            let local = RangeRequest { serializable: true, ..request.clone() };
            return match self.client.range(local).await {
                // The client has failed over to a server that lacks this revision, so retry with
                // the original request instead of a forced serializable one.
                Err(Error::Refused { message, .. }) if message.contains("future revision") => {
                    self.client.range(request).await
                }
                result => result,
            };
        }
        let response = match self.client.range(request.clone()).await {
            Err(Error::Unavailable { .. }) => {
                self.is_stale = true;
                self.client.range(RangeRequest { serializable: true, ..request }).await?
            }
            result => result?,
        };
        self.revision = response.header.as_ref().map_or(0, |header| header.revision);
        Ok(response)
    }
}
