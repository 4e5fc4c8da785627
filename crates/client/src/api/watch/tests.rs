//! Tests of how watches resume after a lost stream, against mock servers.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvraft_proto::{
    etcdserverpb::{watch_request::RequestUnion, watch_server::WatchServer, *},
    mvccpb::{Event, KeyValue},
};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::{Code, Request, Response, Status, Streaming, codegen::BoxStream, transport::Server};

use crate::{
    api::watch::Watch,
    connection::client::Client,
    error::Error,
    tests::{RpcResult, serve},
};

/// The responses on one stream, which then ends unless `stays_open` is set.
#[derive(Debug, Default)]
struct Script {
    responses: Vec<Result<WatchResponse, Status>>,
    /// The revisions to return for progress requests.
    replies: Vec<i64>,
    stays_open: bool,
}

/// Mock servers with one script per stream. Records the received requests.
#[derive(Clone, Debug, Default)]
struct Fake {
    scripts: Arc<Mutex<VecDeque<Script>>>,
    received: Arc<Mutex<Vec<WatchCreateRequest>>>,
    /// Notified when a stream ends, for any reason.
    ended: Arc<Notify>,
}

struct Ending(Arc<Notify>);

impl Drop for Ending {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Fake {
    /// Starts two mock servers and a client, with one script per watch stream. Each stream begins
    /// with a `created` response, and the last stream stays open.
    fn client(
        scripts: impl IntoIterator<Item = Vec<Result<WatchResponse, Status>>>,
    ) -> (Self, Client) {
        let mut scripts: VecDeque<_> = scripts
            .into_iter()
            .map(|responses| Script { responses, ..Script::default() })
            .collect();
        if let Some(last) = scripts.back_mut() {
            last.stays_open = true;
        }
        let fake = Self { scripts: Arc::new(Mutex::new(scripts)), ..Self::default() };
        let client = Client::builder().endpoints([fake.start(), fake.start()]).build().unwrap();
        (fake, client)
    }

    fn start(&self) -> String {
        serve(Server::builder().add_service(WatchServer::new(self.clone())))
    }

    fn starts(&self) -> Vec<i64> {
        self.received.lock().iter().map(|request| request.start_revision).collect()
    }
}

#[tonic::async_trait]
impl watch_server::Watch for Fake {
    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> RpcResult<BoxStream<WatchResponse>> {
        assert_eq!(request.metadata().get("hasleader").unwrap(), "true");
        let mut requests = request.into_inner();
        let Some(RequestUnion::CreateRequest(create)) =
            requests.message().await?.unwrap().request_union
        else {
            panic!("the first request creates the watch")
        };
        self.received.lock().push(create);
        let script = self.scripts.lock().pop_front().unwrap();
        let responses = stream::iter(script.responses);
        // Move the request stream into the response stream, so that it stays open as long as the
        // watch.
        let ending = Ending(Arc::clone(&self.ended));
        let state = (requests, script.replies.into_iter(), ending);
        let rest =
            stream::try_unfold(state, move |(mut requests, mut replies, ending)| async move {
                let next = replies.next();
                if next.is_none() && !script.stays_open {
                    return Ok(None);
                }
                let received = requests.message().await?.and_then(|request| request.request_union);
                Ok(match (received, next) {
                    (Some(RequestUnion::ProgressRequest(_)), Some(revision)) => {
                        let next = WatchResponse { watch_id: -1, ..progress(revision) };
                        Some((next, (requests, replies, ending)))
                    }
                    _ => None,
                })
            });
        Ok(Response::new(responses.chain(rest).boxed()))
    }
}

fn created(revision: i64) -> Result<WatchResponse, Status> {
    Ok(WatchResponse { created: true, ..progress(revision) })
}

fn progress(revision: i64) -> WatchResponse {
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    WatchResponse { header, ..WatchResponse::default() }
}

/// A response with one put per revision. Its header has a later revision, as on a busy etcd.
fn events(revisions: &[i64]) -> Result<WatchResponse, Status> {
    let event = |revision: &i64| {
        let kv = KeyValue { mod_revision: *revision, ..KeyValue::default() };
        Event { kv: Some(kv), ..Event::default() }
    };
    Ok(WatchResponse { events: revisions.iter().map(event).collect(), ..progress(1_000) })
}

/// Returns the revisions of the events in the next response. Empty for a progress notification.
async fn next(watch: &mut Watch) -> Vec<i64> {
    let response = watch.try_next().await.unwrap().unwrap();
    response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect()
}

/// A lost stream resumes after the last event, even if the next server repeats some events.
#[tokio::test]
async fn watch_resumes_after_last_event() {
    let (fake, client) = Fake::client([
        vec![created(9), events(&[10, 11])],
        vec![created(9), events(&[11, 11, 12]), Err(Status::unavailable("etcdserver: no leader"))],
        vec![created(15), events(&[13])],
    ]);
    let mut watch = client.watch("k").without_deletes().open().await.unwrap();
    assert_eq!(next(&mut watch).await, [10, 11]);
    assert_eq!(next(&mut watch).await, [12]);
    assert_eq!(next(&mut watch).await, [13]);
    assert_eq!(fake.starts(), [0, 12, 13]);
    assert!(fake.received.lock()[2].filters().eq([watch_create_request::FilterType::Nodelete]));
}

#[tokio::test]
async fn history_that_ends_early_is_an_error() {
    let (_fake, client) = Fake::client([vec![created(9), events(&[2])], vec![]]);
    let puts = client.past_puts("a".into(), "b".into(), 1..=9, 0).collect::<Vec<_>>().await;
    let [Ok(_), Err(Error::Unavailable { endpoint, .. })] = &puts[..] else { panic!("{puts:?}") };
    assert_eq!(endpoint, client.preferred());
}

/// Dropping a watch cancels it on the server, which would otherwise leak it.
#[tokio::test]
async fn a_dropped_watch_ends_at_the_server() {
    let (fake, client) = Fake::client([vec![created(9)]]);
    drop(client.watch("k").open().await.unwrap());
    tokio::time::timeout(Duration::from_secs(20), fake.ended.notified()).await.unwrap();
}

/// If the stream is lost before the first event, the watch resumes from the revision at which it
/// was created.
#[tokio::test]
async fn watch_from_now_keeps_its_start_revision() {
    let (fake, client) = Fake::client([vec![created(9)], vec![created(20), events(&[10])]]);
    let mut watch = client.watch("k").open().await.unwrap();
    assert_eq!(next(&mut watch).await, [10]);
    assert_eq!(fake.starts(), [0, 10]);
}

/// Progress advances the resume revision, and never moves it back. Callers see progress only if
/// they enabled it.
#[tokio::test]
async fn progress_advances_resume_revision() {
    let script = || {
        [
            vec![created(9), Ok(progress(50))],
            vec![created(9), Ok(progress(40))],
            vec![created(9), events(&[60])],
        ]
    };
    let (fake, client) = Fake::client(script());
    let mut watch = client.watch("k").open().await.unwrap();
    assert_eq!(next(&mut watch).await, [60]);
    assert_eq!(fake.starts(), [0, 51, 51]);

    let (_fake, client) = Fake::client(script());
    let mut watch = client.watch("k").progress().open().await.unwrap();
    assert!(next(&mut watch).await.is_empty());
    assert_eq!(next(&mut watch).await, [60]);
}

/// An idle watch requests progress and resumes from there. It resumes after the second-to-last
/// progress response, because old etcd versions may send the last one before pending events.
#[tokio::test]
async fn idle_watch_requests_progress() {
    let (fake, client) = Fake::client([vec![created(9)], vec![created(90), events(&[61])]]);
    fake.scripts.lock()[0].replies = vec![50, 60, 70];
    let mut watch = client.watch("k").progress();
    watch.progress_interval = Duration::from_millis(1);
    let mut watch = watch.open().await.unwrap();
    assert_eq!(next(&mut watch).await, [61]);
    assert_eq!(fake.starts(), [0, 61]);
}

/// Compaction ends a watch, and the error reports the first available revision.
#[tokio::test]
async fn compaction_ends_a_watch() {
    let compacted = WatchResponse { canceled: true, compact_revision: 30, ..progress(0) };
    let (_fake, client) = Fake::client([vec![created(40), Ok(compacted)]]);
    let mut watch = client.watch("k").start_revision(7).open().await.unwrap();
    let error = watch.try_next().await.unwrap_err();
    assert!(matches!(error, Error::Compacted { revision: 30 }), "{error}");
    assert!(watch.try_next().await.unwrap().is_none());
}

/// A rejection ends a watch, whether immediate or later, in a response or as the stream's status.
#[tokio::test]
async fn a_refusal_ends_a_watch() {
    let reason = "mvcc: watcher range is empty";
    let refused = WatchResponse {
        created: true,
        canceled: true,
        cancel_reason: reason.to_owned(),
        ..progress(9)
    };
    let (fake, client) = Fake::client([vec![Ok(refused)]]);
    let error = client.watch("k").range_end("a").open().await.unwrap_err();
    assert_eq!(error.to_string(), reason);
    assert_eq!(fake.starts().len(), 1, "a rejected watch must not be retried");

    let denied = Status::permission_denied("etcdserver: permission denied");
    let (_fake, client) = Fake::client([vec![created(9), Err(denied)]]);
    let mut watch = client.watch("k").open().await.unwrap();
    let error = watch.try_next().await.unwrap_err();
    assert!(matches!(error, Error::Refused { code: Code::PermissionDenied, .. }), "{error}");
}
