//! Watchers of all keys. They use plain gRPC, because a client library could hide a duplicate.
//!
//! Every write of the test changes one key, so a watcher must receive exactly one event for each
//! revision from 2 on.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kvraft_base::Prng;
use kvraft_client::Client;
use kvraft_proto::{
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
    mvccpb::event::EventType,
};
use tokio::time::{sleep, timeout};

use super::{Evidence, RETRY_INTERVAL};
use crate::cluster::probe::only_endpoint;

/// The revision of the first write to an empty store.
const FIRST_REVISION: i64 = 2;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(300);
/// The minimum and maximum lifetime of a watch stream. Streams are closed on purpose, so that
/// resuming a watch is tested even without faults.
const STREAM_TIME: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(3));

/// The change of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) revision: i64,
    pub(super) key: Bytes,
    /// `None` for a deletion.
    pub(super) value: Option<Bytes>,
}

/// The events that one watcher has received.
#[derive(Clone, Debug, Default)]
pub(super) struct WatchLog {
    /// Consecutive revisions, each with the time of its arrival.
    pub(super) changes: Vec<(Change, Duration)>,
    /// Describes the first response that violated a watch guarantee. No later events are recorded.
    pub(super) error: Option<String>,
}

impl WatchLog {
    /// Whether the watcher is still waiting for `revision`.
    pub(super) fn is_behind(&self, revision: i64) -> bool {
        self.error.is_none() && self.next_revision() <= revision
    }

    fn next_revision(&self) -> i64 {
        self.changes.last().map_or(FIRST_REVISION, |(change, _)| change.revision + 1)
    }

    fn add(&mut self, response: WatchResponse, now: Duration) -> Result<(), String> {
        let progress = response.header.map_or(0, |it| it.revision);
        let next = self.next_revision();
        if response.compact_revision != 0 {
            return Err("was cancelled as compacted, but no client has compacted".to_owned());
        }
        let is_progress = response.events.is_empty() && !response.created && !response.canceled;
        if is_progress && progress >= next {
            return Err(format!("received progress up to {progress} before revision {next}"));
        }
        for event in response.events {
            let is_put = event.r#type() == EventType::Put;
            let kv = event.kv.unwrap_or_default();
            let next = self.next_revision();
            if kv.mod_revision != next {
                return Err(format!("received revision {} instead of {next}", kv.mod_revision));
            }
            let change = Change { revision: next, key: kv.key, value: is_put.then_some(kv.value) };
            self.changes.push((change, now));
        }
        Ok(())
    }
}

/// Watches the server at `index` until it sends a wrong response.
pub(super) async fn watch(server: Client, index: usize, mut prng: Prng, evidence: Arc<Evidence>) {
    loop {
        let lifetime = prng.duration(STREAM_TIME.0, STREAM_TIME.1);
        if let Ok(Err(error)) = timeout(lifetime, follow(&server, index, &evidence)).await {
            evidence.watches[index].lock().error = Some(error);
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Reads one stream to its end. Only a wrong response is an error.
async fn follow(server: &Client, index: usize, evidence: &Evidence) -> Result<(), String> {
    let log = &evidence.watches[index];
    let create = RequestUnion::CreateRequest(WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: log.lock().next_revision(),
        ..WatchCreateRequest::default()
    });
    let progress = stream::repeat(()).then(|()| sleep(PROGRESS_INTERVAL));
    let progress = progress.map(|()| RequestUnion::ProgressRequest(WatchProgressRequest {}));
    let requests = stream::iter([create]).chain(progress);
    let requests = requests.map(|it| WatchRequest { request_union: Some(it) });
    let mut client = WatchClient::new(server.channel(only_endpoint(server)));
    let Ok(mut responses) = client.watch(requests).await else { return Ok(()) };
    while let Ok(Some(response)) = responses.get_mut().message().await {
        log.lock().add(response, evidence.timeline.now())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kvraft_proto::{
        etcdserverpb::ResponseHeader,
        mvccpb::{Event, KeyValue},
    };

    use super::*;

    #[test]
    fn gaps_duplicates_and_early_progress_are_rejected() {
        let add = |revision: i64, events: &[i64]| {
            let event = |revision: &i64| Event {
                kv: Some(KeyValue { mod_revision: *revision, ..KeyValue::default() }),
                ..Event::default()
            };
            let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
            let events = events.iter().map(event).collect();
            let response = WatchResponse { header, events, ..WatchResponse::default() };
            WatchLog::default().add(response, Duration::ZERO)
        };
        assert_eq!((add(9, &[2, 3]), add(1, &[])), (Ok(()), Ok(())));
        assert_eq!(add(9, &[2, 4]).unwrap_err(), "received revision 4 instead of 3");
        assert_eq!(add(9, &[2, 2]).unwrap_err(), "received revision 2 instead of 3");
        assert_eq!(add(2, &[]).unwrap_err(), "received progress up to 2 before revision 2");
    }
}
