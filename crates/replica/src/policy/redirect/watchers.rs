//! Predicts how etcd's Go client would resume the watchers of a stream that ends now.
//!
//! | last response of a watcher | the client resumes at |
//! |---|---|
//! | created, with a start revision | that revision |
//! | created, without one | the header's revision, whose events precede the watcher |
//! | events | the last event's revision + 1 |
//! | progress notification | the header's revision + 1; up to release 3.5.7, that revision itself |
//! | a fragment other than the last | the same revision as before it |

use std::collections::{BTreeMap, VecDeque};

use kvraft_kv::{WatchRequest, WatchResponse};

/// The `watch_id` of a progress notification for a whole stream.
const ALL_WATCHERS: i64 = -1;

#[derive(Debug)]
struct Watcher {
    /// The lowest revision at which the client may resume.
    resume_revision: i64,
    /// An event before this revision would be a repeat, or precede the watcher.
    first_new_revision: i64,
    /// The request of a watcher without a start revision, until its first event.
    request: Option<Box<WatchRequest>>,
}

/// The effect of ending a stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Resumption {
    /// A watcher would be cancelled, or get an event twice.
    Harmful,
    /// Harmless, if none of these watchers has an event.
    HarmlessUnless(Vec<WatchRequest>),
}

/// The watchers of one stream, as its client knows them.
#[derive(Debug)]
pub struct Watchers {
    resumes_after_progress: bool,
    /// The watchers that are requested but not yet created, in order.
    creating: VecDeque<WatchRequest>,
    created: BTreeMap<i64, Watcher>,
}

impl Watchers {
    /// `api_version` is the client's major and minor release.
    #[must_use]
    pub fn new(api_version: (u32, u32)) -> Self {
        let resumes_after_progress = api_version >= (3, 6);
        Self { resumes_after_progress, creating: VecDeque::new(), created: BTreeMap::new() }
    }

    pub fn on_request(&mut self, request: &WatchRequest) {
        self.creating.push_back(request.clone());
    }

    /// Records a response that is sent. `last_event` is the revision of its last event, unless its
    /// events are deferred.
    pub fn on_response(&mut self, response: &WatchResponse, last_event: Option<i64>) {
        let WatchResponse { watch_id, revision, .. } = *response;
        if response.created
            && let Some(request) = self.creating.pop_front()
            && !response.canceled
        {
            self.created.insert(watch_id, Watcher::new(request, revision));
        }
        if response.canceled {
            self.created.remove(&watch_id);
        }
        if response.created || response.canceled || response.fragment {
            return;
        }
        let resume_revision = revision + i64::from(self.resumes_after_progress);
        if watch_id == ALL_WATCHERS {
            self.created.values_mut().for_each(|it| it.resume_revision = resume_revision);
            return;
        }
        let has_events = !response.events.is_empty() || response.deferred.is_some();
        for watch_id in response.also.iter().chain([&watch_id]) {
            match self.created.get_mut(watch_id) {
                Some(watcher) if has_events => watcher.on_events(revision, last_event),
                Some(watcher) => watcher.resume_revision = resume_revision,
                None => {}
            }
        }
    }

    /// Predicts the resumption on a member whose history begins at `compacted`.
    #[must_use]
    pub fn resumption(&self, compacted: i64) -> Resumption {
        let mut replays = Vec::new();
        for Watcher { resume_revision, first_new_revision, request } in self.created.values() {
            if *resume_revision < compacted {
                return Resumption::Harmful;
            }
            if resume_revision < first_new_revision {
                let Some(request) = request else { return Resumption::Harmful };
                let start_revision = *resume_revision;
                replays.push(WatchRequest { start_revision, ..WatchRequest::clone(request) });
            }
        }
        Resumption::HarmlessUnless(replays)
    }
}

impl Watcher {
    fn new(request: WatchRequest, revision: i64) -> Self {
        match request.start_revision {
            0 => Self {
                resume_revision: revision,
                first_new_revision: revision + 1,
                request: Some(Box::new(WatchRequest { watch_id: 0, prev_kv: false, ..request })),
            },
            start => Self { resume_revision: start, first_new_revision: start, request: None },
        }
    }

    fn on_events(&mut self, header_revision: i64, last_event: Option<i64>) {
        self.request = None;
        self.first_new_revision = last_event.unwrap_or(header_revision) + 1;
        self.resume_revision = self.first_new_revision;
    }
}
