//! Consistency checks on responses that need no search: one pass over a history of any length.
//!
//! They cover two gaps. The search checks each key separately where it can, so it misses two
//! leaders that assign conflicting revisions. It also omits serializable reads, which may be stale
//! and so need not fit the order.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    history::{Action, Answer, Episode, History, OpName, Operation, Outcome, Shown, StoreOp},
    linear::Call,
};

/// A completed operation and the revision in its response.
struct Response<'a> {
    call: &'a Call<StoreOp>,
    revision: i64,
    has_written: bool,
}

/// Checks that the revision, which all keys share, never decreases, and that each write has a
/// unique one.
///
/// # Errors
/// A description of two responses that no single store could return.
pub(super) fn check_revisions(calls: &[Call<StoreOp>]) -> Result<(), String> {
    let mut responses: Vec<Response<'_>> = calls.iter().filter_map(response_of).collect();
    let mut writers = BTreeMap::new();
    for Response { call, revision, .. } in responses.iter().filter(|it| it.has_written) {
        if let Some(first) = writers.insert(*revision, call.op.name) {
            let second = call.op.name;
            return Err(format!("{first} and {second} both wrote revision {revision}"));
        }
    }
    let mut ended: Vec<_> =
        responses.iter().map(|it| (it.call.returned, it.call.op.name, it.revision)).collect();
    ended.sort_unstable();
    let mut ended = ended.into_iter().peekable();
    responses.sort_by_key(|it| it.call.called);
    let mut newest: Option<(OpName, i64)> = None;
    for Response { call, revision, has_written } in &responses {
        while let Some((_, name, seen)) = ended.next_if(|(at, ..)| *at < Some(call.called)) {
            if newest.is_none_or(|(_, newest)| newest < seen) {
                newest = Some((name, seen));
            }
        }
        let Some((before, seen)) = newest else { continue };
        if *revision < seen || (*has_written && *revision == seen) {
            let later = call.op.name;
            return Err(format!(
                "{later} received revision {revision}, after {before} had received {seen}"
            ));
        }
    }
    Ok(())
}

fn response_of(call: &Call<StoreOp>) -> Option<Response<'_>> {
    // A rejection has no revision.
    let seen = call.op.seen.as_ref().filter(|seen| seen.revision > 0)?;
    let is_write = |answer: &Answer| match answer {
        Answer::Put => true,
        Answer::Deleted(count) => *count > 0,
        Answer::Range(_) | Answer::Compacted | Answer::TooOld | Answer::TooNew => false,
    };
    let has_written = seen.answers.iter().any(is_write);
    Some(Response { call, revision: seen.revision, has_written })
}

/// Checks that serializable reads return only values that had already been written. Overwritten
/// values are allowed.
///
/// # Errors
/// A description of the first read that violates this.
pub(super) fn check_stale_reads(history: &History) -> Result<(), String> {
    let episodes = history.episodes();
    let mut written: BTreeMap<(&Bytes, &Bytes), u64> = BTreeMap::new();
    let is_failed = |it: &Episode<'_>| matches!(it.completed, Some((_, Outcome::Failed(_))));
    for episode in episodes.iter().filter(|it| it.operation.may_write() && !is_failed(it)) {
        for action in episode.operation.actions() {
            if let Action::Put { key, value } = action {
                written.entry((key, value)).or_insert(episode.called);
            }
        }
    }
    for episode in &episodes {
        let (Operation::Serializable(_), Some((returned, Outcome::Ok(seen)))) =
            (episode.operation, episode.completed)
        else {
            continue;
        };
        let is_new = |shown: &&Shown| {
            let called = written.get(&(&shown.key, &shown.value));
            called.is_none_or(|called| returned < *called)
        };
        let shown = seen.answers.iter().filter_map(|answer| match answer {
            Answer::Range(shown) => Some(shown),
            _ => None,
        });
        if let Some(Shown { key, value, .. }) = shown.flatten().find(is_new) {
            let key = key.escape_ascii();
            let value = value.escape_ascii();
            let name = episode.name;
            return Err(format!(
                "{name}, a stale read, saw {key}={value}, which no client had written"
            ));
        }
    }
    Ok(())
}
