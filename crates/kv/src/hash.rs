//! etcd's `HashKV`: CRC-32C over `"key"`, followed by each record's row key and value in revision
//! order.
//!
//! The rows match etcd's, so the hash is comparable with that of a real etcd that received the same
//! requests. The rules follow etcd 3.5.16, 3.4.34 and later:
//! - records after the requested revision are excluded;
//! - records up to the compaction count only if a compaction at the requested revision would keep
//!   them (or if it would keep nothing at all), so a pending physical compaction does not affect
//!   the hash;
//! - a tombstone exactly at the compaction revision is excluded, because older versions remove it
//!   from the disk.

use std::ops::ControlFlow;

use kvraft_base::{Damage, DecodeError, Revision, checksum, checksum_append};

use crate::{
    Answer, damage::undecodable, key_value::Fields, request_error::RequestError,
    response::HashKvResponse, rev_key::RevKey, view::View, work_budget::WorkBudget,
};

/// A hash computation in progress.
#[derive(Clone, Debug)]
pub(crate) struct HashCursor {
    /// The last key visited by the index scan that precedes reading the records.
    after_key: Option<Box<[u8]>>,
    /// The last record visited.
    after: Option<RevKey>,
    /// The running CRC-32C.
    sum: u32,
    rule: Rule,
}

/// Selects the records that a hash includes.
#[derive(Clone, Copy, Debug)]
enum Rule {
    /// etcd's `HashKV` up to this revision.
    Revision {
        revision: i64,
        /// Whether a compaction at `revision` would keep any record. `None` until that is known.
        keeps_any: Option<bool>,
    },
    /// All records that existed when the computation started.
    Everything,
}

impl HashCursor {
    /// Starts the hash up to `revision`, where 0 means the newest. It reads every record.
    pub(crate) fn of_revision(view: &View<'_>, revision: Revision) -> Result<Self, RequestError> {
        let revision = match revision.0 {
            0 => view.revision,
            revision if 0 < revision && revision < view.compacted => {
                return Err(RequestError::Compacted);
            }
            revision if view.revision < revision => return Err(RequestError::FutureRevision),
            revision => revision,
        };
        Ok(Self::new(Rule::Revision { revision, keeps_any: None }))
    }

    /// Starts a hash over all records. It reads every record.
    pub(crate) fn of_all_records() -> Self {
        Self::new(Rule::Everything)
    }

    fn new(rule: Rule) -> Self {
        Self { after_key: None, after: None, sum: checksum(BUCKET), rule }
    }

    /// Builds the response once [`Self::advance`] has returned true.
    pub(crate) fn finish(&self, view: &View<'_>) -> Answer {
        let (revision, hash) = (Revision(view.revision), self.sum);
        match self.rule {
            Rule::Everything => Answer::Hash { revision, hash },
            Rule::Revision { revision: last, .. } => Answer::HashKv(HashKvResponse {
                revision,
                hash,
                compact_revision: Revision(view.compacted),
                hash_revision: Revision(last),
            }),
        }
    }

    /// Continues hashing. Returns true after the last record.
    pub(crate) fn advance(
        &mut self,
        view: &View<'_>,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        let Self { after_key, after, sum, rule } = self;
        if let Rule::Revision { revision, keeps_any: keeps_any @ None } = rule {
            *keeps_any = view.index.any_at(*revision, after_key, budget);
            if keeps_any.is_none() {
                return Ok(false);
            }
        }
        let mut failure: Option<DecodeError> = None;
        let mut is_done = true;
        let first = after.map_or((0, 0), |rev| (rev.main, rev.sub + 1));
        view.overlay.scan_records(view.records, first, &mut |row_key, row| {
            budget.spend_record(row.len());
            match RevKey::decode(row_key).and_then(|rev| Ok((rev, Fields::decode(row)?))) {
                // Stop here: all remaining rows are newer, and writes may keep adding more.
                Ok((rev, _)) if rule.last(view) < rev.main => return ControlFlow::Break(()),
                Ok((rev, fields)) => {
                    if rule.counts(view, rev, fields.key)
                        && survives_compaction(view, rev, fields.key)
                    {
                        *sum = checksum_append(checksum_append(*sum, row_key), row);
                    }
                    *after = Some(rev);
                }
                Err(error) => {
                    failure = Some(error);
                    return ControlFlow::Break(());
                }
            }
            is_done = !budget.is_spent();
            if is_done { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        failure.map_or(Ok(is_done), |error| Err(undecodable("records", &error)))
    }
}

/// Whether the record has survived compaction. A compacted record may still be in the table.
fn survives_compaction(view: &View<'_>, rev: RevKey, key: &[u8]) -> bool {
    view.compacted < rev.main || view.index.history(key).is_some_and(|history| history.has(rev))
}

impl Rule {
    /// The last revision that may be included.
    fn last(self, view: &View<'_>) -> i64 {
        match self {
            Self::Everything => view.revision,
            Self::Revision { revision, .. } => revision,
        }
    }

    fn counts(self, view: &View<'_>, rev: RevKey, key: &[u8]) -> bool {
        match self {
            Self::Everything => true,
            Self::Revision { revision, keeps_any } => {
                let is_kept = || {
                    let kept = view.index.history(key).and_then(|history| history.at(revision));
                    kept.is_some_and(|change| change.rev == rev)
                };
                let is_dropped =
                    rev.main <= view.compacted && keeps_any == Some(true) && !is_kept();
                let is_boundary = rev.main == view.compacted && rev.tombstone;
                !is_dropped && !is_boundary
            }
        }
    }
}

/// The name of etcd's bucket of records, which is the first input to its hash.
const BUCKET: &[u8] = b"key";
