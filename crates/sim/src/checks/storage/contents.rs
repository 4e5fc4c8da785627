//! Compares a whole store with the model.

use std::{fmt::Debug, sync::Arc};

use kvraft_base::{MemoryTable, Records, Revision};
use kvraft_kv::{
    Answer, AuthQuery, ChangesRequest, Cursor, KeyValue, Kv, Query, RangeRequest, WorkBudget,
};

use crate::{
    model::{Model, State},
    wording::{brief, plain},
    world::as_server,
};

/// Describes how a value differs from the expected one, from shortly before the first difference.
pub(crate) fn contrast(found: &impl Debug, expected: &impl Debug) -> String {
    const CONTEXT_CHAR_COUNT: usize = 200;
    let found = plain(&found);
    let expected = plain(&expected);
    let same_count = found.chars().zip(expected.chars()).take_while(|(a, b)| a == b).count();
    let skipped = same_count.saturating_sub(CONTEXT_CHAR_COUNT);
    let [found, expected] = [found, expected].map(|text| {
        let part: String = text.chars().skip(skipped).take(3 * CONTEXT_CHAR_COUNT).collect();
        if skipped > 0 { format!("…{part}") } else { part }
    });
    format!("with {found}, but the model gives {expected}")
}

/// The queries that reveal everything that a backup preserves.
fn queries(state: &State) -> Vec<Query> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let mut queries = vec![Query::HashKv { revision: Revision(0) }, Query::Leases, Query::Quotas];
    for (revision, limit) in
        [(0, 0), (0, 1), (state.compacted.max(1), 0), (state.compacted.max(1), 1)]
    {
        queries.push(Query::Range(RangeRequest {
            limit,
            revision: Revision(revision),
            ..all.clone()
        }));
    }
    queries.extend(state.leases.keys().map(|lease| Query::Lease { lease: *lease }));
    let users = state.accounts.users.keys().map(|name| AuthQuery::User { name: name.clone() });
    let roles = state.accounts.roles.keys().map(|name| AuthQuery::Role { name: name.clone() });
    queries.extend(users.chain(roles).chain([AuthQuery::Users, AuthQuery::Roles]).map(Query::Auth));
    queries
}

/// Checks that a store answers like the model in `state`.
pub(crate) fn compare(
    kv: &Kv,
    table: &dyn Records,
    model: &Model,
    state: &State,
) -> Result<(), String> {
    for query in queries(state).into_iter().map(as_server) {
        let mut found = kv.query(table, &query).map_err(|damage| damage.to_string())?;
        if let Ok(Answer::Range(range)) = &mut found
            && let Some(mut pairs) = range.deferred.take()
        {
            while let Some(batch) = pairs.next_batch(usize::MAX) {
                match kv.query(table, &as_server(Query::Pairs(batch))) {
                    Ok(Ok(Answer::Pairs(rows))) => {
                        range.kvs.extend(rows.into_iter().flat_map(KeyValue::decode))
                    }
                    other => return Err(format!("cannot read a range: {}", plain(&other))),
                }
            }
        }
        let expected = model.answer(state, &query);
        if found != expected {
            return Err(format!("answers {} {}", brief(&query), contrast(&found, &expected)));
        }
    }
    Ok(())
}

/// Reads the newest revision as a watcher would, and checks that an unfinished entry stays hidden.
/// Such an entry lasts only a few steps, so the workload's watchers seldom read at that time.
pub(crate) fn check_unfinished_changes(kv: &Kv) -> Result<(), String> {
    if !kv.is_applying() && !kv.is_expanding() {
        return Ok(());
    }
    let newest = kv.revision().0;
    let wanted = ChangesRequest::of_history(Cursor::at(newest), Arc::default());
    // Unfinished changes are in memory. An empty table keeps this read from causing disk faults.
    let read = kv.changes(&MemoryTable::default(), &wanted, &mut WorkBudget::of_bytes(usize::MAX));
    let Some(page) = read.ok().flatten().and_then(|response| response.found.ok()) else {
        return Ok(());
    };
    if kv.is_expanding() {
        return Err(format!("a watcher can read revision {newest} before a deletion is expanded"));
    }
    let has_later = page.changes.iter().any(|change| change.revision > newest);
    if has_later || page.next > Cursor::at(newest + 1) {
        return Err(format!(
            "a watcher can read beyond revision {newest}, into an unfinished entry"
        ));
    }
    Ok(())
}
