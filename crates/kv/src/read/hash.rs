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

use kvraft_base::{Damage, Revision, RowVisitor, TableId, checksum, checksum_append};

use crate::{
    api::{
        request_error::RequestError,
        response::{Answer, HashKvResponse},
    },
    read::view::View,
    types::{
        damage::undecodable,
        key_value::Fields,
        rev_key::RevKey,
        span::{Span, successor},
        work_budget::WorkBudget,
    },
};

/// A hash computation in progress.
#[derive(Clone, Debug)]
pub(crate) struct HashCursor {
    /// The key at which `has_any_key` resumes its scan of the index. That scan runs before any
    /// record is read.
    from_key: Vec<u8>,
    /// The last record visited.
    after: Option<RevKey>,
    /// The running CRC-32C.
    sum: u32,
    rule: Rule,
    /// The first revision to include.
    first: i64,
    /// The hash ends with the revision at which the included records have used this up.
    left_bytes: u64,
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

    /// Like [`Self::of_revision`], for about `size_bytes` of the records from revision `first` on.
    pub(crate) fn of_part(revision: i64, first: i64, size_bytes: u64) -> Self {
        let whole = Self::new(Rule::Revision { revision, keeps_any: None });
        Self { first, left_bytes: size_bytes.max(1), ..whole }
    }

    fn new(rule: Rule) -> Self {
        let sum = checksum(BUCKET);
        Self { from_key: Vec::new(), after: None, sum, rule, first: 0, left_bytes: u64::MAX }
    }

    pub(crate) fn sum(&self) -> u32 {
        self.sum
    }

    /// The first revision of the next part, if this hash has reached its size.
    pub(crate) fn next_part(&self) -> Option<Revision> {
        let last = self.after?;
        (self.left_bytes == 0).then(|| Revision(last.main.saturating_add(1)))
    }

    /// Builds the response once [`Self::advance`] has returned true.
    pub(crate) fn finish(&self, view: &View<'_>) -> Answer {
        let revision = Revision(view.revision);
        let hash = self.sum;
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
        let Self { from_key, after, sum, rule, first, left_bytes } = self;
        if let Rule::Revision { revision, keeps_any: keeps_any @ None } = rule {
            *keeps_any = has_any_key(view, *revision, from_key, budget)?;
            if keeps_any.is_none() {
                return Ok(false);
            }
        }
        let first = after.map_or((*first, 0), |rev| (rev.main, rev.sub + 1));
        // Hashes one record. Returns `None` to continue the scan, `Some(true)` if the hash is
        // complete, and `Some(false)` if the budget is spent.
        let mut add = |row_key: &[u8], row: &[u8]| -> Result<Option<bool>, Damage> {
            budget.spend_record(row.len());
            let decoded = RevKey::decode(row_key).and_then(|rev| Ok((rev, Fields::decode(row)?)));
            let (rev, fields) = decoded.map_err(|error| undecodable("records", &error))?;
            // Stop here: all remaining rows are newer, and writes may keep adding more.
            if rule.last(view) < rev.main {
                return Ok(Some(true));
            }
            let starts_revision = after.is_some_and(|last| last.main < rev.main);
            if *left_bytes == 0 && starts_revision {
                return Ok(Some(true));
            }
            let is_included = rev.main > view.compacted
                || (survives_compaction(view, rev, fields.key, budget)?
                    && rule.counts_survivor(view, rev, fields.key, budget)?);
            if is_included {
                *sum = checksum_append(checksum_append(*sum, row_key), row);
                // Only included records count, because members remove the others at different times.
                *left_bytes = left_bytes.saturating_sub(row.len() as u64);
            }
            *after = Some(rev);
            Ok(budget.is_spent().then_some(false))
        };
        let mut outcome = Ok(None);
        let scan_table = |key: &[u8], visit: &mut RowVisitor<'_>| {
            view.records.scan(TableId::Records, key, None, visit)
        };
        view.overlay.scan_records(scan_table, first, &mut |row_key, row| {
            outcome = add(row_key, row);
            if let Ok(None) = outcome { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(outcome?.unwrap_or(true))
    }
}

/// Whether any key from `from` on is live at `revision`. If the budget runs out first, returns
/// `None` and advances `from`.
fn has_any_key(
    view: &View<'_>,
    revision: i64,
    from: &mut Vec<u8>,
    budget: &mut WorkBudget,
) -> Result<Option<bool>, Damage> {
    let mut walk = view.walk(Span::new(b"", b"\0"), from, revision, budget)?;
    while let Some((key, found)) = walk.next_key()? {
        budget.spend_key();
        if found.is_some() {
            return Ok(Some(true));
        }
        if budget.is_spent() {
            *from = successor(key);
            return Ok(None);
        }
    }
    Ok(Some(false))
}

/// Whether a record up to the compaction revision has survived. A compacted record may still be in
/// the table.
fn survives_compaction(
    view: &View<'_>,
    rev: RevKey,
    key: &[u8],
    budget: &mut WorkBudget,
) -> Result<bool, Damage> {
    if view.index.manifest().is_some_and(|manifest| manifest.has_nothing_to_purge(view.compacted)) {
        return Ok(true);
    }
    let newest = view.index.find(view.records, key, view.compacted, budget)?;
    let is_newest = newest.is_some_and(|found| found.change.rev == rev);
    Ok(is_newest && (!rev.tombstone || rev.main == view.compacted))
}

impl Rule {
    /// The last revision that may be included.
    fn last(self, view: &View<'_>) -> i64 {
        match self {
            Self::Everything => view.revision,
            Self::Revision { revision, .. } => revision,
        }
    }

    /// Whether the hash includes a record that is at or before the compaction revision, and that
    /// the compaction has kept.
    fn counts_survivor(
        self,
        view: &View<'_>,
        rev: RevKey,
        key: &[u8],
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        let Self::Revision { revision, keeps_any } = self else { return Ok(true) };
        if rev.tombstone {
            return Ok(false);
        }
        // At the compaction revision, no later change can supersede the record.
        if keeps_any != Some(true) || revision == view.compacted {
            return Ok(true);
        }
        // A compaction at `revision` would keep the record only if its key has not changed since.
        let newest =
            view.index.find_after(view.records, key, (view.compacted, revision), budget)?;
        Ok(newest.is_none_or(|found| found.change.rev.main <= view.compacted))
    }
}

/// The name of etcd's bucket of records, which is the first input to its hash.
const BUCKET: &[u8] = b"key";
