//! Reads, at any index of the log.

use bytes::Bytes;
use kvraft_base::{Index, Revision};
use kvraft_kv::{
    Action as AuthAction, Answer, HashKvResponse, LeaseAnswer, MetadataContent, MetadataUpdate,
    Query, Quota, RangeRequest, RangeResponse, RequestError, Requester,
};

use super::{Model, State, transactions, validation};
use crate::wording::plain;

impl Model {
    /// The answer of a server that is in `state`. A page of a stream is answered like a range.
    pub(crate) fn answer(&self, state: &State, query: &Query) -> Result<Answer, RequestError> {
        match query {
            Query::OnBehalfOf { by, query } => self.answer_for(state, by, query),
            anonymous => self.answer_for(state, &Requester::default(), anonymous),
        }
    }

    fn answer_for(
        &self,
        state: &State,
        by: &Requester,
        query: &Query,
    ) -> Result<Answer, RequestError> {
        let access = self.access(state, by);
        let revision = Revision(state.revision);
        access.query(query)?;
        Ok(match query {
            Query::Range(range) | Query::RangePage(range) => {
                transactions::check_revision(state, range.revision)?;
                Answer::Range(transactions::range(&self.keys, range, state.revision))
            }
            Query::Txn(txn) => {
                validation::check_txn(txn, state)?;
                Answer::Txn(transactions::read(&self.keys, state, txn)?)
            }
            &Query::HashKv { revision: wanted } => {
                transactions::check_revision(state, wanted)?;
                let hash_revision = if wanted.0 == 0 { revision } else { wanted };
                let hash = self.keys.hash(hash_revision.0, state.compacted);
                let compact_revision = Revision(state.compacted);
                Answer::HashKv(HashKvResponse { revision, hash, compact_revision, hash_revision })
            }
            Query::Lease { lease } => Answer::Lease(LeaseAnswer {
                revision,
                ttl_s: state.leases.get(lease).map(|lease| lease.ttl_s),
                keys: self.keys.of_lease(*lease, state.revision),
            }),
            Query::Leases => {
                Answer::Leases { revision, leases: state.leases.keys().copied().collect() }
            }
            Query::KeysSize(delete) => {
                let pairs = self.keys.range(&delete.key, &delete.range_end, state.revision);
                Answer::KeysSize(pairs.iter().map(|pair| pair.key.len() as u64).sum())
            }
            Query::Quotas => Answer::Quotas(self.quotas(state)),
            Query::Auth(query) => Answer::Auth { revision, answer: state.accounts.answer(query)? },
            Query::CheckAccess(action) => {
                let spans = if let AuthAction::Watch(spans) = action { &spans[..] } else { &[] };
                let may = |(key, end): &(Bytes, Bytes)| {
                    !state.accounts.is_enabled() || access.read(key, end).is_ok()
                };
                let watchable = spans.iter().map(may).collect();
                Answer::Allowed { status: state.accounts.status(), watchable }
            }
            Query::Hash => Answer::Hash {
                revision,
                hash: self.keys.hash_of_all(state.revision, state.compacted),
            },
            // The content depends on the server's cache, so it is checked once a client applies it.
            Query::Metadata { .. } => {
                let content = MetadataContent::Changes(Vec::new());
                Answer::Metadata(MetadataUpdate { index: Index::ZERO, revision, content })
            }
            Query::Pairs(_) | Query::OnBehalfOf { .. } => {
                unreachable!("no workload sends {}", plain(&query))
            }
        })
    }

    /// The response to a permitted range of a store at `revision`.
    pub(crate) fn range(&self, request: &RangeRequest, revision: Revision) -> RangeResponse {
        transactions::range(&self.keys, request, revision.0)
    }

    /// The quotas with their usage, ordered by prefix.
    pub(crate) fn quotas(&self, state: &State) -> Vec<(Bytes, Quota)> {
        let quota = |(prefix, &size_bytes_max): (&Bytes, &u64)| {
            let (_, used_bytes) = self.keys.usage(prefix, state.revision);
            (prefix.clone(), Quota { size_bytes_max, used_bytes })
        };
        state.quotas.iter().map(quota).collect()
    }
}
