//! Records a sequence of requests from a text, with a minimal store in place of a cluster.
//!
//! Steps are separated by `;` and are 10 ms apart. Most start with the name of a process, and
//! [`Script::step`] lists them. A key that ends with `/` is a prefix, and lease 0 is no lease.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_proto::{
    etcdserverpb::{
        self as pb,
        compare::{CompareResult, CompareTarget},
        request_op::Request as Operation,
        response_op::Response as OperationResult,
    },
    mvccpb::{Event, KeyValue, event::EventType},
};

pub(super) use crate::report::transcript::requests;
use crate::{
    findings::{
        clients::{Process, ProcessId, Role},
        keys::KeyRange,
        log::{CutOff, Log, LogEnd, Sender, Watch, WatchEnd},
    },
    proxy::{
        recorder::Recorder,
        summary::{Request, Response},
    },
};

#[derive(Default)]
struct Script {
    recorder: Recorder,
    now: Duration,
    revision: i64,
    store: BTreeMap<Bytes, KeyValue>,
    history: Vec<Event>,
    expired: Vec<i64>,
    processes: BTreeMap<String, ProcessId>,
    /// The request that `stall` has recorded, and that `land` applies.
    stalled: Option<(usize, Request)>,
}

/// Returns the log of `text`, whose program then runs for 30 more seconds unless it has `stop`.
pub(super) fn record(text: &str) -> Log {
    let mut script = Script { revision: 1, ..Script::default() };
    for step in text.split(';').map(str::trim).filter(|step| !step.is_empty()) {
        script.now += Duration::from_millis(10);
        script.step(&step.split_whitespace().collect::<Vec<_>>());
    }
    let rest = Duration::from_secs(if text.ends_with("stop") { 0 } else { 30 });
    Log { end: script.now + rest, ..script.recorder.log }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn range(key: &str) -> KeyRange {
    let end =
        if key.ends_with('/') { kvraft_client::prefix_end(key.as_bytes()) } else { Bytes::new() };
    KeyRange { start: bytes(key), end }
}

fn number(text: &str) -> i64 {
    text.parse().unwrap()
}

fn put(key: &str, value: &str, lease: i64) -> Operation {
    let put = pb::PutRequest { key: bytes(key), value: bytes(value), lease, ..Default::default() };
    Operation::RequestPut(put)
}

fn guarded(key: &str, target: CompareTarget, result: CompareResult, put: Operation) -> Operation {
    let key = bytes(key);
    let target = target.into();
    let result = result.into();
    let compare = vec![pb::Compare { key, target, result, ..Default::default() }];
    let success = vec![pb::RequestOp { request: Some(put) }];
    Operation::RequestTxn(pb::TxnRequest { compare, success, failure: Vec::new() })
}

fn request(words: &[&str]) -> Request {
    use {CompareResult::*, CompareTarget::*};
    Request::Kv(match *words {
        ["put", key, value] => put(key, value, 0),
        ["put", key, value, lease] => put(key, value, number(lease)),
        ["swap", key, value] => guarded(key, Mod, Equal, put(key, value, 0)),
        ["claim", key, lease] => guarded(key, Create, Equal, put(key, "", number(lease))),
        ["if-exists", lock, key, value] => guarded(lock, Create, Greater, put(key, value, 0)),
        ["get", key, ref limit @ ..] => {
            let KeyRange { start, end } = range(key);
            let limit = limit.first().map_or(0, |it| number(it));
            Operation::RequestRange(pb::RangeRequest {
                key: start,
                range_end: end,
                limit,
                ..Default::default()
            })
        }
        ["delete", key] => Operation::RequestDeleteRange(pb::DeleteRangeRequest {
            key: bytes(key),
            ..Default::default()
        }),
        ["lock", lease] => return Request::Acquire(bytes("lock"), number(lease)),
        ["revoke", lease] => return Request::Revoke(number(lease)),
        _ => panic!("unknown step {words:?}"),
    })
}

impl Script {
    fn step(&mut self, words: &[&str]) {
        let now = self.now;
        match *words {
            ["wait", milliseconds] => {
                self.now += Duration::from_millis(milliseconds.parse().unwrap())
            }
            ["outage", milliseconds] => {
                self.step(&["wait", milliseconds]);
                self.recorder.log.outages.push(now..self.now);
            }
            ["cut-off"] => {
                let cut_off =
                    CutOff { server: 1, revision: self.revision, period: now..Duration::MAX };
                self.recorder.log.cut_offs.push(cut_off);
            }
            ["reconnect"] => self.recorder.log.cut_offs[0].period.end = now,
            ["require-leader"] => self.recorder.log.watches[0].requires_leader = true,
            ["stop"] => {}
            ["succeed"] => self.recorder.log.ending = LogEnd::Succeeded,
            ["fail"] => self.recorder.log.ending = LogEnd::Failed,
            ["change", key] => self.write(bytes(key), Some((Bytes::new(), 0))),
            ["compact"] => drop(self.recorder.log.compactions.insert(self.revision)),
            ["expire", lease] => self.expire(number(lease)),
            ["land"] => {
                let (index, request) = self.stalled.take().unwrap();
                self.recorder.call(index).unwrap().is_delayed_past_expiry = true;
                self.answer(index, &request, false);
            }
            [parent, verb @ ("runs" | "forks"), name] => {
                let role = if verb == "runs" { Role::Tool } else { Role::Subshell };
                let parent = Some(self.process(parent));
                self.add_process(name, role, parent);
            }
            [name, ref rest @ ..] => {
                // `a@2` is process `a` on a second connection.
                let (name, connection) = name.split_once('@').unwrap_or((name, "1"));
                let process = self.process(name);
                let pid = self.recorder.log.processes.get(process).pid;
                let connection = u64::from(pid) * 10 + connection.parse::<u64>().unwrap();
                self.act(Sender { process, connection, server: 1 }, rest);
            }
            [] => {}
        }
    }

    fn process(&mut self, name: &str) -> ProcessId {
        let known = self.processes.get(name).copied();
        known.unwrap_or_else(|| self.add_process(name, Role::Program, None))
    }

    fn add_process(&mut self, name: &str, role: Role, parent: Option<ProcessId>) -> ProcessId {
        let pid = u32::try_from(self.processes.len()).unwrap() + 1;
        // `a'` is another process of the command `a`.
        let process =
            Process { pid, name: name.replace('\'', ""), role, parent, ..Process::default() };
        let id = self.recorder.add_process(self.now, process).unwrap();
        self.processes.insert(name.to_owned(), id);
        id
    }

    fn act(&mut self, sender: Sender, words: &[&str]) {
        let now = self.now;
        match *words {
            ["exit"] => self.recorder.exit(now, sender.process),
            ["close"] => self.recorder.close(now, sender.connection),
            ["grant", lease, ttl] => {
                self.recorder.grant(now, sender.process, number(lease), number(ttl))
            }
            ["unanswered-renew", lease] => {
                self.recorder.request_renewal(now, sender, number(lease))
            }
            ["renew", lease] => {
                self.recorder.request_renewal(now, sender, number(lease));
                self.recorder.renew(
                    now,
                    number(lease),
                    (!self.expired.contains(&number(lease))).into(),
                );
            }
            ["watch", key, ref start @ ..] => {
                self.watch(sender, key, start.first().map_or(0, |it| number(it)))
            }
            [end @ ("broken" | "cancel")] => {
                let index = self.recorder.log.watches.iter().rposition(|it| it.sender == sender);
                let end = if end == "broken" { WatchEnd::Broken } else { WatchEnd::Cancelled };
                self.recorder.end_watch(now, index.unwrap(), end);
            }
            ["stale", key, revision] => {
                self.act(sender, &["get", key]);
                let call = self.recorder.log.calls.last_mut().unwrap();
                call.reads[0].is_serializable = true;
                call.reply.as_mut().unwrap().revision = number(revision);
            }
            ["failed", ref words @ ..] => {
                self.recorder.add_call(now, sender, request(words).summarize(None));
            }
            [mode @ ("lost" | "stall"), ref words @ ..] => {
                let request = request(words);
                let index = self.recorder.add_call(now, sender, request.summarize(None));
                match mode {
                    "lost" => self.answer(index, &request, true),
                    _ => self.stalled = Some((index, request)),
                }
            }
            _ => {
                let request = request(words);
                let index = self.recorder.add_call(now, sender, request.summarize(None));
                self.answer(index, &request, false);
            }
        }
    }

    fn watch(&mut self, sender: Sender, key: &str, start_revision: i64) {
        let sent_at = self.now;
        let created = Some((self.now, self.revision));
        let watch = Watch {
            sender,
            sent_at,
            range: range(key),
            start_revision,
            created,
            ..Watch::default()
        };
        let index = self.recorder.add_watch(watch);
        let compacted = self.recorder.log.compactions.last().copied().unwrap_or(0);
        if (1..compacted).contains(&start_revision) {
            self.recorder.end_watch(self.now, index, WatchEnd::Compacted(compacted));
        }
        for event in self.history.clone() {
            self.offer(index, &event);
        }
    }

    fn offer(&mut self, index: usize, event: &Event) {
        let watch = &self.recorder.log.watches[index];
        let pair = event.kv.as_ref().unwrap();
        let has_started = watch.first_revision().unwrap() <= pair.mod_revision;
        let is_served = watch.ended.is_none() && self.recorder.log.cut_offs.is_empty();
        if is_served && has_started && watch.range.contains(&pair.key) {
            self.recorder.deliver(self.now, index, std::slice::from_ref(event));
        }
    }

    fn write(&mut self, key: Bytes, content: Option<(Bytes, i64)>) {
        self.revision += 1;
        let kind = if content.is_some() { EventType::Put } else { EventType::Delete };
        let (value, lease) = content.unwrap_or_default();
        let pair =
            KeyValue { key, value, lease, mod_revision: self.revision, ..Default::default() };
        match kind {
            EventType::Put => self.store.insert(pair.key.clone(), pair.clone()),
            EventType::Delete => self.store.remove(&pair.key),
        };
        let event = Event { r#type: kind.into(), kv: Some(pair), prev_kv: None };
        self.recorder.observe(self.now, std::slice::from_ref(&event));
        (0..self.recorder.log.watches.len()).for_each(|index| self.offer(index, &event));
        self.history.push(event);
    }

    fn expire(&mut self, lease: i64) {
        self.expired.push(lease);
        let pairs = self.store.values().filter(|pair| pair.lease == lease);
        for key in pairs.map(|pair| pair.key.clone()).collect::<Vec<_>>() {
            self.write(key, None);
        }
    }

    fn apply(&mut self, operation: &Operation) -> Option<OperationResult> {
        match operation {
            Operation::RequestPut(put) => {
                self.write(put.key.clone(), Some((put.value.clone(), put.lease)));
                None
            }
            Operation::RequestRange(get) => {
                let range = KeyRange::new(&get.key, &get.range_end);
                let mut kvs: Vec<_> =
                    self.store.values().filter(|it| range.contains(&it.key)).cloned().collect();
                let limit =
                    usize::try_from(get.limit).ok().filter(|it| *it > 0).unwrap_or(usize::MAX);
                let more = kvs.len() > limit;
                kvs.truncate(limit);
                Some(OperationResult::ResponseRange(pb::RangeResponse {
                    kvs,
                    more,
                    ..Default::default()
                }))
            }
            Operation::RequestDeleteRange(delete) => {
                let exists = self.store.contains_key(&delete.key);
                exists.then(|| self.write(delete.key.clone(), None));
                let response =
                    pb::DeleteRangeResponse { deleted: exists.into(), ..Default::default() };
                Some(OperationResult::ResponseDeleteRange(response))
            }
            Operation::RequestTxn(txn) => {
                let compare = &txn.compare[0];
                let needs_key = compare.result() == CompareResult::Greater;
                let succeeded = compare.target() == CompareTarget::Mod
                    || needs_key == self.store.contains_key(&compare.key);
                succeeded.then(|| self.apply(txn.success[0].request.as_ref().unwrap()));
                Some(OperationResult::ResponseTxn(pb::TxnResponse {
                    succeeded,
                    ..Default::default()
                }))
            }
        }
    }

    fn answer(&mut self, index: usize, request: &Request, is_lost: bool) {
        let mut result = None;
        match request {
            Request::Kv(operation) => result = self.apply(operation),
            Request::Acquire(_, lease) => {
                result = self.apply(&put(&format!("lock/{lease:x}"), "", *lease))
            }
            Request::Revoke(lease) => self.expire(*lease),
            Request::Grant | Request::Release(_) => {}
        }
        let mut call =
            request.summarize(Some(&Response { revision: self.revision, result, granted: None }));
        let reply = call.reply.as_mut().unwrap();
        reply.at = self.now + Duration::from_millis(1);
        reply.is_lost = is_lost;
        self.recorder.answer(self.now, index, call);
        self.recorder.show(1, self.revision);
    }
}
