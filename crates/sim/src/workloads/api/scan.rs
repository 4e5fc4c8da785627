//! A `RangeStream` call, whose parts the production code chooses.

use kvraft_kv::{KeyValue, RangeRequest, RangeResponse, RangeStream};

use crate::{
    checks::RangeStreamed,
    world::{CallRequest, World},
};

#[derive(Clone, Debug)]
pub(super) struct Scan {
    request: RangeRequest,
    stream: RangeStream,
    received: Vec<KeyValue>,
}

impl Scan {
    pub(super) fn new(request: RangeRequest, part_size_bytes: usize) -> Self {
        Self {
            stream: RangeStream::new(request.clone(), part_size_bytes),
            request,
            received: Vec::new(),
        }
    }

    pub(super) fn next_request(&self) -> CallRequest {
        let (query, linearizable) = self.stream.next_query();
        CallRequest::Read { query, linearizable }
    }

    /// Returns the request for the next part, or reports the whole response.
    pub(super) fn on_part(&mut self, world: &World, part: RangeResponse) -> Option<CallRequest> {
        let rows: Vec<_> = part.kvs.iter().map(KeyValue::encode).collect();
        let end = self.stream.on_part(&part, &rows).expect("the rows are encoded pairs");
        self.received.extend(part.kvs);
        let Some(end) = end else { return Some(self.next_request()) };
        let kvs = std::mem::take(&mut self.received);
        world.report(&RangeStreamed(self.request.clone(), RangeResponse { kvs, ..end }));
        None
    }
}
