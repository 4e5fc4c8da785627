//! A builder for transactions, so that callers need no protobuf types.

use bytes::Bytes;
use kvraft_proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

use crate::{connection::client::Client, error::Error};

impl Client {
    /// Starts building a transaction, which checks conditions and runs operations atomically.
    ///
    /// ```no_run
    /// # async fn run(client: kvraft_client::Client) -> Result<(), kvraft_client::Error> {
    /// use kvraft_client::{Condition, Operation};
    ///
    /// let outcome = client
    ///     .transaction()
    ///     .when(Condition::value("color").equals("blue"))
    ///     .then(Operation::put("color", "green"))
    ///     .otherwise(Operation::get("color"))
    ///     .commit()
    ///     .await?;
    /// if !outcome.succeeded() {
    ///     println!("the key has changed: {:?}", outcome.found().next());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn transaction(&self) -> Transaction {
        Transaction { client: self.clone(), request: TxnRequest::default() }
    }
}

/// A transaction that has not been sent yet. See [`Client::transaction`].
#[derive(Clone, Debug)]
#[must_use = "a transaction does nothing until it is committed"]
pub struct Transaction {
    client: Client,
    request: TxnRequest,
}

impl Transaction {
    /// Adds a condition, such as a [`Condition`] or [`Lock::held`](crate::Lock::held).
    pub fn when(mut self, condition: impl Into<Condition>) -> Self {
        self.request.compare.push(condition.into().0);
        self
    }

    /// Adds an operation that runs if all conditions hold.
    pub fn then(mut self, operation: impl Into<Operation>) -> Self {
        self.request.success.push(RequestOp { request: Some(operation.into().0) });
        self
    }

    /// Adds an operation that runs if any condition does not hold.
    pub fn otherwise(mut self, operation: impl Into<Operation>) -> Self {
        self.request.failure.push(RequestOp { request: Some(operation.into().0) });
        self
    }

    /// Sends the transaction.
    ///
    /// # Errors
    /// See [`Error`]. A condition that does not hold is not an error.
    pub async fn commit(self) -> Result<TransactionOutcome, Error> {
        self.client.txn(self.request).await.map(TransactionOutcome)
    }
}

/// A condition on a key, for [`Transaction::when`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Condition(Compare);

impl Condition {
    /// Holds if the key exists.
    pub fn exists(key: impl Into<Bytes>) -> Self {
        Self::version(key).greater_than(0)
    }

    /// Holds if the key does not exist.
    pub fn missing(key: impl Into<Bytes>) -> Self {
        Self::version(key).equals(0)
    }

    /// Selects the key's value, which is compared bytewise. For a missing key, no comparison holds.
    pub fn value(key: impl Into<Bytes>) -> KeyField<Bytes> {
        KeyField::new(key.into(), CompareTarget::Value, TargetUnion::Value)
    }

    /// Selects the number of puts since the key was last created, which is 0 for a missing key.
    pub fn version(key: impl Into<Bytes>) -> KeyField<i64> {
        KeyField::new(key.into(), CompareTarget::Version, TargetUnion::Version)
    }

    /// Selects the revision that created the key, which is 0 for a missing key.
    pub fn create_revision(key: impl Into<Bytes>) -> KeyField<i64> {
        KeyField::new(key.into(), CompareTarget::Create, TargetUnion::CreateRevision)
    }

    /// Selects the revision of the key's last put, which is 0 for a missing key.
    pub fn mod_revision(key: impl Into<Bytes>) -> KeyField<i64> {
        KeyField::new(key.into(), CompareTarget::Mod, TargetUnion::ModRevision)
    }

    /// Selects the id of the key's lease, which is 0 if it has none.
    pub fn lease(key: impl Into<Bytes>) -> KeyField<i64> {
        KeyField::new(key.into(), CompareTarget::Lease, TargetUnion::Lease)
    }
}

impl From<Compare> for Condition {
    fn from(compare: Compare) -> Self {
        Self(compare)
    }
}

/// A key's field of type `T`. Comparing it with an operand gives a [`Condition`].
#[derive(Clone, Debug)]
#[must_use]
pub struct KeyField<T> {
    key: Bytes,
    target: CompareTarget,
    encode: fn(T) -> TargetUnion,
}

impl<T> KeyField<T> {
    fn new(key: Bytes, target: CompareTarget, encode: fn(T) -> TargetUnion) -> Self {
        Self { key, target, encode }
    }

    /// Holds if `field == operand`.
    pub fn equals(self, operand: impl Into<T>) -> Condition {
        self.compare(CompareResult::Equal, operand.into())
    }

    /// Holds if `field != operand`.
    pub fn differs_from(self, operand: impl Into<T>) -> Condition {
        self.compare(CompareResult::NotEqual, operand.into())
    }

    /// Holds if `field < operand`.
    pub fn less_than(self, operand: impl Into<T>) -> Condition {
        self.compare(CompareResult::Less, operand.into())
    }

    /// Holds if `field > operand`.
    pub fn greater_than(self, operand: impl Into<T>) -> Condition {
        self.compare(CompareResult::Greater, operand.into())
    }

    fn compare(self, result: CompareResult, operand: T) -> Condition {
        Condition(Compare {
            key: self.key,
            range_end: Bytes::new(),
            result: result.into(),
            target: self.target.into(),
            target_union: Some((self.encode)(operand)),
        })
    }
}

/// A read or write within a [`Transaction`]. For ranges and other options, pass a [`PutRequest`],
/// [`RangeRequest`] or [`DeleteRangeRequest`] instead.
#[derive(Clone, Debug)]
#[must_use]
pub struct Operation(Request);

impl Operation {
    /// Writes one key, without a lease.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::put_with_lease(key, value, 0)
    }

    /// Writes one key, and attaches it to the lease with the id `lease`.
    pub fn put_with_lease(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> Self {
        PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() }.into()
    }

    /// Reads one key, for [`TransactionOutcome::found`].
    pub fn get(key: impl Into<Bytes>) -> Self {
        RangeRequest { key: key.into(), ..RangeRequest::default() }.into()
    }

    /// Deletes one key.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() }.into()
    }
}

impl From<PutRequest> for Operation {
    fn from(request: PutRequest) -> Self {
        Self(Request::RequestPut(request))
    }
}

impl From<RangeRequest> for Operation {
    fn from(request: RangeRequest) -> Self {
        Self(Request::RequestRange(request))
    }
}

impl From<DeleteRangeRequest> for Operation {
    fn from(request: DeleteRangeRequest) -> Self {
        Self(Request::RequestDeleteRange(request))
    }
}

/// The result of [`Transaction::commit`].
#[derive(Clone, Debug)]
pub struct TransactionOutcome(TxnResponse);

impl TransactionOutcome {
    /// Whether all conditions held.
    #[must_use]
    pub fn succeeded(&self) -> bool {
        self.0.succeeded
    }

    /// The store's revision after the transaction.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.0.header.as_ref().map_or(0, |header| header.revision)
    }

    /// The pairs that the transaction read, in the order of its operations. Omits missing keys.
    pub fn found(&self) -> impl Iterator<Item = &KeyValue> {
        self.0.responses.iter().flat_map(|operation| match &operation.response {
            Some(Response::ResponseRange(range)) => range.kvs.as_slice(),
            _ => &[],
        })
    }

    /// Returns the server's whole response.
    #[must_use]
    pub fn into_response(self) -> TxnResponse {
        self.0
    }
}
