//! A watch hub connected to a state machine.

use kvraft_base::Instant;

use crate::{
    Answer, ChangesRequest, Event, EventPiece, PairBatch, Query, ReadCursor, RequestError,
    WatchHub, WatchIn, WatchOptions, WatchOut, WatchRequest, WatchResponse, WorkBudget,
    decode_events,
    tests::harness::{Machine, put},
};

/// Responses, each with its stream.
pub(super) type Responses = Vec<(u64, WatchResponse)>;

/// The work budget for reading one page, enough for about 15 changes.
pub(super) const PAGE_SIZE_BYTES: usize = 3000;

#[derive(Debug, Default)]
pub(super) struct Fixture {
    pub(super) machine: Machine,
    pub(super) hub: WatchHub,
    pub(super) now: Instant,
    /// The hub's pending requests for changes, at most one per feed.
    pub(super) requests: Vec<ChangesRequest>,
    pub(super) evicted: Vec<u64>,
    /// The number of changes read so far.
    pub(super) read_count: usize,
}

pub(super) fn watch_key(key: &'static str) -> WatchRequest {
    WatchRequest { key: key.into(), ..WatchRequest::default() }
}

impl Fixture {
    pub(super) fn new(options: WatchOptions) -> Self {
        Self { hub: WatchHub::new(options), ..Self::default() }
    }

    pub(super) fn put(&mut self, key: &str) {
        self.machine.request(put(key, ""));
    }

    /// The input that creates a watcher at the store's current revision.
    pub(super) fn create(&self, stream: u64, request: WatchRequest) -> WatchIn {
        WatchIn::Create { stream, request, revision: self.machine.kv.revision() }
    }

    /// Steps the hub once.
    pub(super) fn step(&mut self, inputs: impl IntoIterator<Item = WatchIn>) -> Responses {
        let mut out = Vec::new();
        let mut responses = Vec::new();
        self.hub.step(self.now, &mut inputs.into_iter().collect(), &mut out);
        for output in out {
            match output {
                WatchOut::ReadChanges(request) => {
                    let keep_from = request.keep_from.unwrap_or(i64::MAX);
                    self.machine.kv.keep_changes_from(keep_from, Instant::ZERO);
                    self.requests.retain(|other| other.feed != request.feed);
                    self.requests.push(request);
                }
                WatchOut::Respond { stream, response } => responses.push((stream, response)),
                WatchOut::Evict(stream, _) => self.evicted.push(stream),
            }
        }
        responses
    }

    /// Reads one page for each pending request that has changes.
    pub(super) fn read(&mut self, page_size_bytes: usize) -> Vec<WatchIn> {
        let Machine { kv, memory, .. } = &self.machine;
        let mut pages = Vec::new();
        self.requests.retain(|request| {
            let mut budget = WorkBudget::of_bytes(page_size_bytes);
            let Some(page) = kv.changes(memory, request, &mut budget).unwrap() else { return true };
            self.read_count += page.found.as_ref().map_or(0, |page| page.changes.len());
            pages.push(WatchIn::Changes(page));
            false
        });
        pages
    }

    /// Decodes a response's events. Deferred ones are read in pieces, as a server does.
    pub(super) fn events_of(&self, response: &WatchResponse) -> Vec<Event> {
        self.try_events_of(response).unwrap()
    }

    pub(super) fn try_events_of(
        &self,
        response: &WatchResponse,
    ) -> Result<Vec<Event>, RequestError> {
        let mut encoded = response.events.to_vec();
        let mut deferred = response.deferred.clone();
        while let Some(piece) = deferred.as_mut().and_then(|it| it.next_piece()) {
            match piece {
                EventPiece::Loaded(events) => encoded.extend(events),
                EventPiece::Unread(batch) => encoded.extend(self.read_in_slices(batch)?),
            }
        }
        assert_eq!(encoded.len(), response.events_size_bytes());
        Ok(decode_events(&encoded.into()).unwrap())
    }

    fn read_in_slices(&self, batch: PairBatch) -> Result<Vec<u8>, RequestError> {
        let Machine { kv, memory, .. } = &self.machine;
        let mut reading = ReadCursor::new(Query::Pairs(batch));
        loop {
            let mut budget = WorkBudget::of_bytes(PAGE_SIZE_BYTES / 10);
            if let Some(answer) = kv.read_within(memory, &mut reading, &mut budget).unwrap() {
                let Answer::Pairs(rows) = answer? else { panic!("no pairs") };
                return Ok(rows.concat());
            }
        }
    }

    /// Reads the pending pages and passes them to the hub.
    pub(super) fn serve(&mut self, page_size_bytes: usize) -> Responses {
        let pages = self.read(page_size_bytes);
        self.step(pages)
    }
}
