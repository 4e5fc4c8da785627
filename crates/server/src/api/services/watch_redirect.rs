//! Ends the watch stream of etcd's Go client on an unavailable server, so that the client resumes
//! it on another.
//!
//! Invariants:
//! - the stream gets no response that etcd would not send;
//! - it ends only if its [`Watchers`] resume without a loss or a repeat, or if the disk is full,
//!   which would end an etcd process. Otherwise it stays, as in etcd.

use bytes::Bytes;
use futures::future::BoxFuture;
use kvraft_kv::{WatchRequest, WatchResponse, decode_events};
use kvraft_replica::{
    Stall, Unavailability,
    policy::redirect::{Resumption, Stream, Watchers},
};
use prost::encoding::decode_varint;
use tonic::{Status, codegen::http::HeaderMap};

use super::{
    Service,
    metadata::api_version,
    redirect::{StreamRedirect, stream_error},
};
use crate::api::auth::{Tokens, token};

/// Bounds the memory of the watchers that test a resumption.
const REPLAY_COUNT_MAX: usize = 1000;

enum Stage {
    /// The future completes when the stream is due for a redirect.
    Serving(BoxFuture<'static, Unavailability>),
    /// The future returns whether a resumed watcher would get an event from before its creation.
    Replaying(BoxFuture<'static, bool>),
    /// Only a further response can make the resumption harmless. A full disk ends the stream.
    Staying,
}

pub(super) struct WatchRedirect {
    service: Service,
    stream: StreamRedirect,
    api_version: (u32, u32),
    token: Option<Bytes>,
    watchers: Watchers,
    stage: Stage,
}

impl WatchRedirect {
    /// Returns `None` unless the stream belongs to etcd's Go client.
    pub(super) fn new(service: &Service, headers: &HeaderMap) -> Option<Self> {
        let stream = StreamRedirect::new(service, Stream::Watch, headers)?;
        let api_version = api_version(headers);
        Some(Self {
            service: service.clone(),
            stage: Stage::Serving(Box::pin(stream.clone().due())),
            stream,
            api_version,
            token: token(headers),
            watchers: Watchers::new(api_version),
        })
    }

    pub(super) fn stream(&self) -> &StreamRedirect {
        &self.stream
    }

    pub(super) fn on_request(&mut self, request: &WatchRequest) {
        self.watchers.on_request(request);
    }

    pub(super) fn on_response(&mut self, response: &WatchResponse) {
        self.watchers.on_response(response, last_revision(&response.events));
        match self.stage {
            Stage::Staying => self.restart(),
            Stage::Replaying(_) if response.created => self.restart(),
            Stage::Serving(_) | Stage::Replaying(_) => {}
        }
    }

    fn restart(&mut self) {
        self.stage = Stage::Serving(Box::pin(self.stream.clone().due()));
    }

    /// Waits until the stream must end, and returns its error. Cancel-safe.
    pub(super) async fn reached(&mut self) -> Status {
        loop {
            match &mut self.stage {
                Stage::Serving(due) => {
                    let cause = due.await;
                    if cause == Unavailability::Stalled(Stall::DiskFull) {
                        return stream_error(cause);
                    }
                    self.stage = match self.resumption() {
                        Resumption::Harmful => Stage::Staying,
                        Resumption::HarmlessUnless(replays) => {
                            Stage::Replaying(Box::pin(has_events(self.service.clone(), replays)))
                        }
                    };
                }
                Stage::Replaying(replaying) => {
                    let is_harmful = replaying.await || self.resumption() == Resumption::Harmful;
                    match self.stream.cause() {
                        _ if is_harmful => self.stage = Stage::Staying,
                        Some(cause) => return stream_error(cause),
                        None => self.restart(),
                    }
                }
                Stage::Staying => {
                    let is_full = |stall| stall == Stall::DiskFull;
                    let stall = self.service.status_cache().wait_until_stalled(is_full).await;
                    return stream_error(Unavailability::Stalled(stall));
                }
            }
        }
    }

    fn resumption(&self) -> Resumption {
        let will_be_authenticated = match (&self.token, &*self.service.0.tokens) {
            (None, _) => true,
            // From 3.6 on, a program can supply a token instead of a password.
            (Some(token), Tokens::Jwt(jwt)) => {
                self.api_version == (3, 5) || jwt.read(token).is_some()
            }
            // Earlier clients reopen a stream with their old token, which may have expired.
            (Some(_), Tokens::Simple(_)) => self.api_version >= (3, 5),
        };
        if !will_be_authenticated {
            return Resumption::Harmful;
        }
        self.watchers.resumption(self.service.published_status().compacted)
    }
}

/// Whether one of the watchers has an event, or is cancelled, up to this server's revision.
async fn has_events(service: Service, replays: Vec<WatchRequest>) -> bool {
    for replays in replays.chunks(REPLAY_COUNT_MAX) {
        let mut watch = service.0.driver.watch();
        let revision = service.published_status().revision;
        for request in replays {
            watch.create(WatchRequest { progress_notify: false, ..request.clone() }, revision);
        }
        watch.ask_progress(revision);
        loop {
            let Ok(response) = watch.next().await else { return true };
            if response.canceled || response.events_size_bytes() > 0 {
                return true;
            }
            if !response.created {
                break;
            }
        }
    }
    false
}

/// The revision of the last of the encoded `events`. Decodes only that one.
fn last_revision(events: &Bytes) -> Option<i64> {
    let mut last = events.as_ref();
    loop {
        let mut rest = last;
        let _tag = decode_varint(&mut rest).ok()?;
        let size = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
        match rest.get(size..)? {
            [] => break,
            further => last = further,
        }
    }
    let event = decode_events(&events.slice_ref(last)).ok()?.pop()?;
    Some(event.kv.mod_revision.0)
}
