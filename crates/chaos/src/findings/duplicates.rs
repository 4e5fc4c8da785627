//! Detects writes that took effect twice because they were retried after a lost response.
//!
//! A retry looks like a new write, so each detector needs evidence that the program does not
//! normally repeat the same write. Repeating a put is harmless, and not reported, if no other write
//! came between.

use std::{collections::BTreeSet, time::Duration};

use super::{
    Finding, Mistake,
    log::{Call, Log, Put, Reply, directory, quoted},
};

/// Maximum time from a lost response to a later write for that write to count as a retry.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Minimum number of other writes, all with distinct values, needed to conclude that the program
/// does not normally write the same value twice.
const UNIQUE_COUNT_MIN: usize = 4;

/// An increment looks like a retry if the interval since the previous write is this many times
/// shorter than the shortest interval after an acknowledged write of the key.
const PACE_FACTOR: u32 = 4;

/// An applied call with a single put without a lease.
#[derive(Clone, Copy)]
struct Write<'a> {
    call: &'a Call,
    put: &'a Put,
    reply: Reply,
}

impl Write<'_> {
    fn may_retry(&self, lost: &Self) -> bool {
        self.call.sent_at.checked_sub(lost.reply.at).is_some_and(|it| it <= RETRY_DELAY_MAX)
    }
}

pub(super) fn detect(log: &Log, has_failed: bool) -> Vec<Finding> {
    let writes = log.calls.iter().filter_map(|call| match &call.puts[..] {
        [put] if put.lease == 0 => Some(Write { call, put, reply: call.applied()? }),
        _ => None,
    });
    let mut writes: Vec<_> = writes.collect();
    writes.sort_by_key(|write| write.reply.revision);
    // A server that deduplicates a retry repeats the first response.
    writes.dedup_by_key(|write| write.reply.revision);
    let check = |lost: &Write<'_>| {
        let select = |is_related: &dyn Fn(&Put) -> bool| -> Vec<_> {
            writes.iter().filter(|it| is_related(it.put)).copied().collect()
        };
        let of_key = select(&|put| put.key == lost.put.key);
        let siblings = select(&|put| directory(&put.key) == directory(&lost.put.key));
        overwritten(log, lost, &of_key)
            .or_else(|| stored_twice(log, lost, &siblings))
            .or_else(|| updated_twice(lost, &of_key, has_failed))
    };
    writes.iter().filter(|write| write.reply.is_lost).filter_map(check).collect()
}

/// Returns the write that retried `lost`, whose response was lost. Requires that the acknowledged
/// `writes` all have distinct values, so that a repeated value indicates a retry.
fn only_repetition<'a>(lost: &Write<'_>, writes: &[Write<'a>]) -> Option<Write<'a>> {
    // Ignore all writes whose responses were lost: they may have been retried too, so their values
    // may also appear twice.
    let acknowledged: Vec<_> = writes.iter().filter(|it| !it.reply.is_lost).collect();
    let values: BTreeSet<_> = acknowledged.iter().map(|it| &it.put.value).collect();
    if values.len() < acknowledged.len() || values.len() <= UNIQUE_COUNT_MIN {
        return None;
    }
    let mut repeated = acknowledged.into_iter().filter(|it| it.put.value == lost.put.value);
    repeated.find(|it| it.may_retry(lost)).copied()
}

/// Finds a blind retry that undid a newer write of the same key.
fn overwritten(log: &Log, lost: &Write<'_>, of_key: &[Write<'_>]) -> Option<Finding> {
    let retry = only_repetition(lost, of_key).filter(|it| !it.call.is_guarded)?;
    let between = lost.reply.revision..retry.reply.revision;
    let undone = of_key
        .iter()
        .rfind(|it| between.contains(&it.reply.revision) && it.put.value != lost.put.value)?;
    let calls = log.calls_since(lost.reply.at).iter();
    let mut reads = calls.take_while(|it| it.sent_at < retry.call.sent_at).flat_map(|it| &it.reads);
    if reads.any(|(range, _)| range.contains(&lost.put.key)) {
        return None;
    }
    let summary = format!(
        "A put of {} was applied twice, and its retry overwrote a newer value.",
        quoted(&lost.put.key)
    );
    let evidence = [lost, undone, &retry].map(|it| it.call.evidence()).into();
    Some(Mistake::DuplicateWrite.finding(true, summary, evidence))
}

/// Finds a retry that stored the same value under a new key, as in a queue.
fn stored_twice(log: &Log, lost: &Write<'_>, siblings: &[Write<'_>]) -> Option<Finding> {
    let retry = only_repetition(lost, siblings).filter(|it| it.put.key != lost.put.key)?;
    let calls = log.calls_since(lost.reply.at).iter();
    let mut between = calls.take_while(|it| it.sent_at <= retry.call.sent_at);
    // There is no duplicate if the program deleted the first attempt's key before it retried.
    if between.any(|call| call.deletes.iter().any(|range| range.contains(&lost.put.key))) {
        return None;
    }
    let summary = format!(
        "After a lost response, the value {} was stored again under a second key.",
        quoted(&lost.put.value)
    );
    let evidence = vec![lost.call.evidence(), retry.call.evidence()];
    Some(Mistake::DuplicateWrite.finding(false, summary, evidence))
}

/// The difference between two successive values of a key.
#[derive(PartialEq, Eq)]
enum Update<'a> {
    Add(i128),
    Append(&'a [u8]),
}

fn update<'a>(old: &[u8], new: &'a [u8]) -> Option<Update<'a>> {
    let number = |text: &[u8]| match text {
        [] => Some(0),
        text => str::from_utf8(text).ok()?.parse::<i64>().ok().map(i128::from),
    };
    match (number(old), number(new)) {
        _ if old == new => None,
        (Some(old), Some(new)) => Some(Update::Add(new - old)),
        _ => new.strip_prefix(old).map(Update::Append),
    }
}

/// Finds an increment or append that was applied twice, because the program repeated its
/// read-modify-write after the first response was lost.
fn updated_twice(lost: &Write<'_>, of_key: &[Write<'_>], has_failed: bool) -> Option<Finding> {
    let at = of_key.iter().position(|it| it.reply.revision == lost.reply.revision)?;
    // Consider only transactions with a comparison. An unconditional put may store a sequence
    // number or timestamp, which grows like a counter but is not a read-modify-write.
    let retry = of_key.get(at + 1).filter(|it| it.may_retry(lost) && it.call.is_guarded)?;
    let update_at = |index: usize| {
        let old = index.checked_sub(1).map_or(&[][..], |before| &of_key[before].put.value);
        update(old, &of_key[index].put.value)
    };
    let repeated = update_at(at).filter(|it| Some(it) == update_at(at + 1).as_ref())?;
    let count = (0..of_key.len()).filter(|it| update_at(*it).as_ref() == Some(&repeated)).count();
    let distance = |pair: &[Write<'_>]| pair[1].call.sent_at.saturating_sub(pair[0].call.sent_at);
    let usual = of_key.windows(2).filter(|pair| !pair[0].reply.is_lost).map(distance).min();
    let is_hasty = of_key.len() > UNIQUE_COUNT_MIN
        && usual.is_some_and(|usual| distance(&of_key[at..]) * PACE_FACTOR < usual);
    let is_unique = matches!(repeated, Update::Append(_)) && count == 2;
    if !is_unique && !is_hasty && !has_failed {
        return None;
    }
    let summary = format!(
        "After a lost response, the same update of {} was applied again on top of its result.",
        quoted(&lost.put.key)
    );
    let evidence = vec![lost.call.evidence(), retry.call.evidence()];
    Some(Mistake::DuplicateWrite.finding(false, summary, evidence))
}
