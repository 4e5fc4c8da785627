//! Keys and values in the API, and reading them with or without a quorum.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use kvraft_client::{
    Client, Error,
    proto::etcdserverpb::{RangeRequest, RangeResponse},
};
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
