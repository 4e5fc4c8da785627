//! The checked load: puts of new keys, and linearizable gets of the latest acknowledged key.
//!
//! Requests are sent at a fixed pace, whether or not earlier ones have completed, as independent
//! clients would send them. They rotate over the members, and fail over as in etcd's Go client.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::future::join_all;
use kvraft_base::Prng;
use kvraft_history::{
    Action, Answer, History, OpName, Operation, Outcome, Searched, Seen, Shown, search,
};
use kvraft_proto::etcdserverpb::{PutRequest, RangeRequest, ResponseHeader, kv_client::KvClient};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status, transport::Channel};

use crate::{cluster::call, table::Load};

/// All keys are in `PREFIX..PREFIX_END`.
const PREFIX: &str = "load/";
const PREFIX_END: &str = "load0";

/// The size of a page of the final read. gRPC limits a response to 4 MiB.
const PAGE_SIZE_BYTES: usize = 2_000_000;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

const SEARCH_STEP_COUNT_MAX: u64 = 1_000_000;

/// The results of the requests that count towards a row's figures.
#[derive(Default)]
pub(crate) struct Tally {
    /// The latency of each successful request.
    pub(crate) latencies: Vec<Duration>,
    pub(crate) put_latency_min: Option<Duration>,
    /// The number of failed requests, by error message.
    pub(crate) errors: BTreeMap<String, usize>,
}

pub(crate) struct Workload {
    load: Load,
    /// Incompressible bytes. A value is its key followed by these.
    padding: Vec<u8>,
    origin: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Holds the digests of values instead of the values.
    history: History,
    operation_count: u64,
    acknowledged: Vec<Bytes>,
    /// The acknowledged keys that were not read yet. If there is none, a get reads an unused key,
    /// because the search is exponential in the number of concurrent operations on one key.
    unread: Vec<Bytes>,
    tally: Tally,
}

impl Workload {
    pub(crate) fn new(load: Load) -> Self {
        let mut padding = vec![0; load.value_size_bytes - key(0).len()];
        Prng::new(0).fill(&mut padding);
        Self { load, padding, origin: Instant::now(), state: Mutex::default() }
    }

    /// Sends requests for `duration`, and waits for their results.
    pub(crate) async fn run(&self, members: &[Channel], duration: Duration) {
        let start = Instant::now();
        let times = (0..).map(|step| self.load.interval * step).take_while(|at| *at < duration);
        let steps = times.enumerate().map(|(step, at)| async move {
            sleep_until(start + at).await;
            // The previous put went to member `step - 1`, so another member serves its key.
            let first = if self.load.is_via_leader { 0 } else { step };
            tokio::join!(self.put(members, first), self.get(members, step + 1));
        });
        join_all(steps).await;
    }

    /// Like [`Self::run`], but the requests are only checked, and not counted.
    pub(crate) async fn run_uncounted(&self, members: &[Channel], duration: Duration) {
        let tally = self.take_tally();
        self.run(members, duration).await;
        self.state.lock().tally = tally;
    }

    pub(crate) fn take_tally(&self) -> Tally {
        std::mem::take(&mut self.state.lock().tally)
    }

    pub(crate) fn history(&self) -> String {
        self.state.lock().history.to_jsonl()
    }

    pub(crate) fn check_linearizable(&self) -> Result<(), String> {
        match search(&self.state.lock().history, SEARCH_STEP_COUNT_MAX) {
            Searched::Linearizable => Ok(()),
            other => Err(format!("the history is {other}")),
        }
    }

    /// Returns the acknowledged keys that a member lacks, or has with a wrong value.
    pub(crate) async fn find_lost(&self, mut member: KvClient<Channel>) -> Result<Vec<Bytes>> {
        let limit = i64::try_from(PAGE_SIZE_BYTES / self.load.value_size_bytes)?;
        let mut key = Bytes::from(PREFIX);
        let mut found = BTreeMap::new();
        loop {
            let range_end = PREFIX_END.into();
            let request = RangeRequest { key, range_end, limit, ..RangeRequest::default() };
            let page = call(member.range(request)).await?;
            found.extend(page.kvs.iter().map(|kv| (kv.key.to_vec(), self.digest(&kv.value))));
            if !page.more {
                return Ok(self.missing_from(&found));
            }
            key = [&page.kvs.last().context("a page is empty")?.key[..], &[0]].concat().into();
        }
    }

    fn missing_from(&self, found: &BTreeMap<Vec<u8>, Bytes>) -> Vec<Bytes> {
        let keys = &self.state.lock().acknowledged;
        keys.iter().filter(|key| found.get(&key[..]) != Some(key)).cloned().collect()
    }

    /// Returns the key at the start of an intact value.
    fn digest(&self, value: &[u8]) -> Bytes {
        Bytes::copy_from_slice(value.strip_suffix(&self.padding[..]).unwrap_or(b"damaged"))
    }

    async fn put(&self, members: &[Channel], first: usize) {
        let key = key(self.state.lock().operation_count);
        let (name, start) = self.invoke(Action::Put { key: key.clone(), value: key.clone() });
        let value = [&key[..], &self.padding].concat().into();
        let request = PutRequest { key: key.clone(), value, ..PutRequest::default() };
        let put = async |mut member: KvClient<Channel>| member.put(request.clone()).await;
        let response = call(fail_over(members, first, was_not_sent, put)).await.context("put");
        let latency = start.elapsed();
        if self.complete(name, latency, response.map(|it| seen(it.header, Answer::Put))) {
            let State { acknowledged, unread, tally, .. } = &mut *self.state.lock();
            acknowledged.push(key.clone());
            unread.push(key);
            tally.put_latency_min = Some(tally.put_latency_min.unwrap_or(latency).min(latency));
        }
    }

    async fn get(&self, members: &[Channel], first: usize) {
        let key = {
            let mut state = self.state.lock();
            state.unread.pop().unwrap_or_else(|| key(state.operation_count))
        };
        let (name, start) = self.invoke(Action::Range { key: key.clone(), end: None });
        let request = RangeRequest { key, ..RangeRequest::default() };
        let get = async |mut member: KvClient<Channel>| member.range(request.clone()).await;
        let response = call(fail_over(members, first, |_| true, get)).await;
        let response = response.context("get").map(|range| {
            let shown = range.kvs.iter().map(|kv| Shown {
                key: Bytes::copy_from_slice(&kv.key),
                value: self.digest(&kv.value),
                create: kv.create_revision,
                modified: kv.mod_revision,
                version: kv.version,
            });
            seen(range.header, Answer::Range(shown.collect()))
        });
        self.complete(name, start.elapsed(), response);
    }

    fn invoke(&self, action: Action) -> (OpName, Instant) {
        let mut state = self.state.lock();
        state.operation_count += 1;
        // Operations overlap, so each is its own client.
        let name = OpName { client: state.operation_count, op: 1 };
        state.history.invoke(self.now(), name, Operation::One(action));
        (name, Instant::now())
    }

    /// Records a result, and returns whether it is a success.
    fn complete(&self, name: OpName, latency: Duration, response: Result<Seen>) -> bool {
        let State { history, tally, .. } = &mut *self.state.lock();
        let is_success = response.is_ok();
        let outcome = match response {
            Ok(seen) => {
                tally.latencies.push(latency);
                Outcome::Ok(seen)
            }
            Err(error) => {
                *tally.errors.entry(format!("{error:#}")).or_default() += 1;
                Outcome::Unknown(format!("{error:#}"))
            }
        };
        history.complete(self.now(), name, outcome);
        is_success
    }

    fn now(&self) -> kvraft_base::Instant {
        kvraft_base::Instant(u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }
}

/// Sends a request to one member after another, while they are unavailable and a retry is safe.
async fn fail_over<T>(
    members: &[Channel],
    mut index: usize,
    is_safe: fn(&Status) -> bool,
    send: impl AsyncFn(KvClient<Channel>) -> Result<T, Status>,
) -> Result<T, Status> {
    loop {
        match send(KvClient::new(members[index % members.len()].clone())).await {
            Err(status) if status.code() == Code::Unavailable && is_safe(&status) => index += 1,
            result => return result,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Whether etcd's Go client would send a write to another member after this error.
fn was_not_sent(status: &Status) -> bool {
    ["there is no connection available", "tcp connect error"].contains(&status.message())
}

fn key(number: u64) -> Bytes {
    format!("{PREFIX}{number:06}").into()
}

fn seen(header: Option<ResponseHeader>, answer: Answer) -> Seen {
    Seen { revision: header.map_or(0, |it| it.revision), succeeded: true, answers: vec![answer] }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Row;

    #[test]
    fn missing_swapped_and_damaged_values_are_lost() {
        let workload = Workload::new(Row(&[]).load());
        workload.state.lock().acknowledged = (0..4).map(key).collect();
        let value = |number| [&key(number)[..], &workload.padding].concat();
        let stored = [(0, value(0)), (1, value(0)), (2, value(2)[..5000].to_vec())];
        let found = stored.map(|(number, value)| (key(number).to_vec(), workload.digest(&value)));
        assert_eq!(workload.missing_from(&found.into()), [key(1), key(2), key(3)]);
    }

    #[test]
    fn read_that_misses_an_acknowledged_put_is_reported() {
        let workload = Workload::new(Row(&[]).load());
        let header = Some(ResponseHeader { revision: 2, ..ResponseHeader::default() });
        let (put, _) = workload.invoke(Action::Put { key: key(0), value: key(0) });
        workload.complete(put, Duration::ZERO, Ok(seen(header, Answer::Put)));
        assert_eq!(workload.check_linearizable(), Ok(()));
        let (get, _) = workload.invoke(Action::Range { key: key(0), end: None });
        workload.complete(get, Duration::ZERO, Ok(seen(header, Answer::Range(Vec::new()))));
        assert!(workload.check_linearizable().is_err());
    }
}
