//! Streams a range of any size in parts, at one revision and with one part in memory at a time.

use bytes::Bytes;
use futures::stream;
use kvraft_base::Revision;
use kvraft_kv::{
    Answer, PART_SIZE_BYTES, Query, RangeRequest, RangeResponse, Requester, SortOrder, SortTarget,
};
use kvraft_proto::etcdserverpb as pb;
use tonic::{Status, codegen::BoxStream};

use super::{Service, convert, errors, expect_reply};
use crate::runtime::request_memory::Urgency;

/// The key count of the first part, before record sizes are known.
const FIRST_COUNT: i64 = 10;
/// Maximum key count of a part.
const COUNT_MAX: i64 = 10_000;

/// A `RangeStream` call in progress, which reads the remaining keys one part at a time.
struct Parts {
    service: Service,
    /// The authenticated client, set after the first part.
    client: Requester,
    /// The request for the next part.
    range: RangeRequest,
    /// The number of keys still to return. `None` means unlimited.
    left: Option<i64>,
    /// The key count of the whole range, once known.
    count: i64,
    revision: Revision,
}

impl Service {
    pub(super) fn stream_range(
        &self,
        request: tonic::Request<pb::RangeRequest>,
    ) -> Result<BoxStream<pb::RangeStreamResponse>, Status> {
        self.check_member()?;
        let range = convert::range_request(request.into_inner()).map_err(errors::refused)?;
        range.check().map_err(errors::refused)?;
        check_order(&range)?;
        let left = Some(range.limit).filter(|limit| *limit > 0);
        let parts = Parts {
            service: self.clone(),
            client: Requester::default(),
            range,
            left,
            count: -1,
            revision: Revision(0),
        };
        let responses = stream::try_unfold(Some(parts), |parts| async {
            let Some(mut parts) = parts else { return Ok(None) };
            let (part, is_last) = parts.next().await?;
            Ok(Some((part, (!is_last).then_some(parts))))
        });
        Ok(Box::pin(responses))
    }
}

/// Rejects options that would need the whole range before the first key is sent.
fn check_order(range: &RangeRequest) -> Result<(), Status> {
    let is_by_key = range.sort_target == SortTarget::Key && range.sort_order != SortOrder::Descend;
    if !is_by_key {
        let text = "RangeStream does not support custom sort orders";
        return Err(Status::unimplemented(text));
    }
    let filters = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    if filters.iter().any(|filter| filter.0 != 0) {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

impl Parts {
    /// The next part, and whether it is the last.
    async fn next(&mut self) -> Result<(pb::RangeStreamResponse, bool), Status> {
        let is_first = self.count < 0;
        let wanted = self.range.limit;
        let limit = if is_first { FIRST_COUNT } else { wanted };
        self.range.limit = self.left.map_or(limit, |left| left.min(limit));
        let range = self.range.clone();
        let answer = if is_first {
            let linearizable = !range.serializable;
            self.service.read_keys(Query::Range(range), linearizable).await?
        } else {
            // The token may expire mid-stream, and the client cannot send a new one.
            let client = self.service.revalidate(self.client.clone()).await?;
            let by = Requester { auth_revision: u64::MAX, ..client };
            let page = Box::new(Query::RangePage(range));
            self.service.read_keys_as(Some(by), page, false).await?
        };
        expect_reply!(Answer::Range(mut found) = answer);
        self.service.load_range(&mut found).await?;
        if is_first {
            self.client = self.service.identity(Urgency::Ordinary).await?;
            (self.count, self.revision) = (found.count, found.revision);
            // Later parts read the same revision.
            let is_newest = self.range.revision.0 <= 0;
            self.range.revision = if is_newest { found.revision } else { self.range.revision };
        }
        self.left = self.left.map(|left| left - count_of(&found));
        let is_last = !found.more || self.left == Some(0) || self.range.count_only;
        let mut response = pb::RangeResponse::default();
        if is_last {
            response.header = self.service.header(self.revision);
            response.more = found.more && !self.range.count_only;
            response.count = self.count;
        } else {
            self.advance_past(&found);
        }
        response.kvs = found.kvs.into_iter().map(convert::key_value).collect();
        Ok((pb::RangeStreamResponse { range_response: Some(response) }, is_last))
    }

    /// Starts the next part after the last key, with a key limit that yields about
    /// [`PART_SIZE_BYTES`].
    fn advance_past(&mut self, found: &RangeResponse) {
        let last = found.kvs.last().expect("a part that has a successor is not empty");
        self.range.key = Bytes::from([last.key.as_ref(), b"\0"].concat());
        let size: usize = found.kvs.iter().map(|kv| kv.key.len() + kv.value.len() + 32).sum();
        let fitting = count_of(found) * PART_SIZE_BYTES as i64 / size.max(1) as i64;
        self.range.limit = fitting.clamp(1, COUNT_MAX);
    }
}

fn count_of(found: &RangeResponse) -> i64 {
    found.kvs.len() as i64
}
