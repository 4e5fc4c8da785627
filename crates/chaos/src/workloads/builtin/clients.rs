//! Clients that read and write a few keys, and record a history.
//!
//! Invariant: every written value is unique, so a watch event identifies its operation.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, Prng};
use kvraft_client::{Client, Error};
use kvraft_history::{
    Action, Answer, Condition, OpName, Operand, Operation, Outcome, Relation, Seen, Shown,
};
use kvraft_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest,
    compare::{CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Evidence;
use crate::encoding::nanos;

const KEYS: [&str; 3] = ["k0", "k1", "k2"];
const PAUSE_MAX: Duration = Duration::from_millis(60);

pub(super) struct TestClient {
    /// The id of the next operation.
    name: OpName,
    client: Client,
    pub(super) prng: Prng,
    pub(super) evidence: Arc<Evidence>,
    /// The last revision that this client has read of each key.
    revisions: BTreeMap<Bytes, i64>,
}

impl TestClient {
    pub(super) fn new(number: u64, client: Client, prng: &Prng, evidence: Arc<Evidence>) -> Self {
        let name = OpName { client: number, op: 1 };
        let prng = prng.fork(&format!("client {number}"));
        Self { name, client, prng, evidence, revisions: BTreeMap::new() }
    }

    pub(super) fn connection(&self) -> &Client {
        &self.client
    }

    /// Returns a unique value for the next operation to write.
    pub(super) fn unique_value(&self) -> String {
        format!("c{}v{}", self.name.client, self.name.op)
    }

    /// Sends random operations until `stop`.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let key = Bytes::from(self.prng.one_of(&KEYS));
            // Ignore the result, which is already recorded in the history.
            drop(match self.prng.below(10) {
                0..3 => self.put(key, 0).await,
                3..5 => self.swap(key).await,
                5..9 => self.get(key, false).await,
                _ => self.get(key, true).await,
            });
            sleep(self.prng.duration(Duration::ZERO, PAUSE_MAX)).await;
        }
    }

    pub(super) async fn write(&mut self) -> Result<i64, Error> {
        self.put(KEYS[0].into(), 0).await
    }

    /// Reads every key, and returns the last revision.
    pub(super) async fn read_all(&mut self) -> Result<i64, Error> {
        let mut revision = 0;
        for key in KEYS {
            revision = self.get(key.into(), false).await?;
        }
        Ok(revision)
    }

    pub(super) async fn put(&mut self, key: Bytes, lease: i64) -> Result<i64, Error> {
        let value = Bytes::from(self.unique_value());
        self.invoke(Operation::One(Action::Put { key: key.clone(), value: value.clone() }));
        let response = self.client.put_with(PutRequest { key, value, lease, ..Default::default() });
        let response = response.await;
        self.complete(response.map(|it| seen(it.header, true, vec![Answer::Put])))
    }

    async fn get(&mut self, key: Bytes, serializable: bool) -> Result<i64, Error> {
        let action = Action::Range { key: key.clone(), end: None };
        self.invoke(if serializable { Operation::Serializable } else { Operation::One }(action));
        let response = self.client.range(RangeRequest { key, serializable, ..Default::default() });
        let response = response.await.map(|it| seen(it.header, true, vec![self.answer(&it)]));
        self.complete(response)
    }

    /// Writes the key if it is unchanged since this client last read it, and otherwise reads it.
    async fn swap(&mut self, key: Bytes) -> Result<i64, Error> {
        let revision = self.revisions.get(&key).copied().unwrap_or(0);
        let value = Bytes::from(self.unique_value());
        let operand = Operand::Mod(revision);
        self.invoke(Operation::Txn {
            conditions: vec![Condition { key: key.clone(), relation: Relation::Equal, operand }],
            then: vec![Action::Put { key: key.clone(), value: value.clone() }],
            otherwise: vec![Action::Range { key: key.clone(), end: None }],
        });
        let put = PutRequest { key: key.clone(), value, ..Default::default() };
        let get = RangeRequest { key: key.clone(), ..Default::default() };
        let target_union = Some(TargetUnion::ModRevision(revision));
        let target = CompareTarget::Mod.into();
        let request = TxnRequest {
            compare: vec![Compare { key, target, target_union, ..Default::default() }],
            success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
            failure: vec![RequestOp { request: Some(Request::RequestRange(get)) }],
        };
        let response = self.client.txn(request).await.map(|txn| {
            let answers = txn.responses.iter().filter_map(|it| match it.response.as_ref()? {
                Response::ResponsePut(_) => Some(Answer::Put),
                Response::ResponseRange(range) => Some(self.answer(range)),
                Response::ResponseDeleteRange(_) | Response::ResponseTxn(_) => None,
            });
            seen(txn.header, txn.succeeded, answers.collect())
        });
        self.complete(response)
    }

    fn answer(&mut self, response: &RangeResponse) -> Answer {
        self.revisions.extend(response.kvs.iter().map(|kv| (kv.key.clone(), kv.mod_revision)));
        let shown = response.kvs.iter().map(|kv| Shown {
            key: kv.key.clone(),
            value: kv.value.clone(),
            create: kv.create_revision,
            modified: kv.mod_revision,
            version: kv.version,
        });
        Answer::Range(shown.collect())
    }

    fn invoke(&self, operation: Operation) {
        let mut history = self.evidence.history.lock();
        history.invoke(Instant(nanos(self.evidence.timeline.now())), self.name, operation);
    }

    /// Records the outcome of the current operation, and returns the revision in its response.
    fn complete(&mut self, response: Result<Seen, Error>) -> Result<i64, Error> {
        let outcome = match &response {
            Ok(seen) => Outcome::Ok(seen.clone()),
            Err(error) if error.is_certain() => Outcome::Failed(error.to_string()),
            Err(error) => Outcome::Unknown(error.to_string()),
        };
        let mut history = self.evidence.history.lock();
        history.complete(Instant(nanos(self.evidence.timeline.now())), self.name, outcome);
        self.name.op += 1;
        response.map(|seen| seen.revision)
    }
}

fn seen(header: Option<ResponseHeader>, succeeded: bool, answers: Vec<Answer>) -> Seen {
    Seen { revision: header.map_or(0, |header| header.revision), succeeded, answers }
}
