//! Infers from the values of a key whether its writers compute them from what they have read.
//!
//! One put never shows that, because a heartbeat may also read its key first. A series does: each
//! value then continues the one that was read, and not the writer's own previous value.

use std::collections::BTreeSet;

use super::updates::{is_number, numbers, words};

/// Minimum number of steps that show an append, a merge, or a counter with a fixed amount.
const STEP_COUNT_MIN: usize = 4;

/// Minimum number of steps in one direction that show a counter with varying amounts.
const VARYING_STEP_COUNT_MIN: usize = 10;

/// The number of leading numbers in a value that are each tried as a counter.
const FIELD_COUNT_MAX: usize = 6;

/// One applied write-back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step<'a> {
    /// `None` if the read did not find the key.
    pub(super) read: Option<&'a [u8]>,
    pub(super) written: &'a [u8],
    /// The value of the same client's previous write-back of this key.
    pub(super) previous: Option<&'a [u8]>,
}

/// The relation between the values that were read and written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Derivation {
    /// Each put adds to a number that was read.
    Counter,
    /// The same, but a clock or a sequence number of each writer explains that too.
    PossibleCounter,
    /// Each put keeps the entries of the other writers.
    Collection,
    /// Each writer repeats its own value, except for times and sequence numbers.
    Heartbeat,
    Unknown,
}

pub(super) fn infer(steps: &[Step<'_>]) -> Derivation {
    let updates: Vec<_> = steps.iter().copied().filter(|step| step.read.is_some()).collect();
    if updates.is_empty() {
        return Derivation::Unknown;
    }
    if is_appending(&updates) || is_merging(&updates) {
        return Derivation::Collection;
    }
    // A counter's writer may have nothing to add.
    let changes: Vec<_> =
        updates.iter().copied().filter(|step| step.read != Some(step.written)).collect();
    // Writers that mostly repeat the value that they read may share a clock instead.
    let additions = if changes.len() * 4 > updates.len() * 3 { &changes } else { &updates };
    let field = |index| as_counter(additions, |value| numbers(value).nth(index));
    let mut counters: Vec<_> = (0..FIELD_COUNT_MAX).filter_map(field).collect();
    // The sum finds a document in which each writer counts in a different field.
    counters.extend(as_counter(additions, |value| numbers(value).reduce(i128::saturating_add)));
    if counters.contains(&Derivation::Counter) {
        Derivation::Counter
    } else if !counters.is_empty() {
        Derivation::PossibleCounter
    } else if is_heartbeat(&updates) {
        Derivation::Heartbeat
    } else {
        Derivation::Unknown
    }
}

/// Whether the step drops an entry that `overwritten` had added, or restores one that it had
/// removed.
pub(super) fn reverts_entry(step: Step<'_>, overwritten: &[u8]) -> bool {
    let read = entries(step.read.unwrap_or_default());
    let written = entries(step.written);
    let newer = entries(overwritten);
    let drops = newer.difference(&read).any(|entry| !written.contains(entry));
    let restores = read.difference(&newer).any(|entry| written.contains(entry));
    // A list may hold the same entry many times.
    let shortens = words(step.written).count() < words(overwritten).count();
    drops || restores || shortens
}

/// A word of a value. A number includes the name of its field, because other fields can equal it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Entry<'a> {
    Text(&'a [u8]),
    Number { field: &'a [u8], digits: &'a [u8] },
}

fn entries(value: &[u8]) -> BTreeSet<Entry<'_>> {
    let mut entries = BTreeSet::new();
    let mut field: &[u8] = &[];
    for word in words(value) {
        if is_number(word) {
            entries.insert(Entry::Number { field, digits: word });
        } else {
            entries.insert(Entry::Text(word));
            field = word;
        }
    }
    entries
}

/// Tests whether the number that `select` extracts from each value behaves like a counter.
fn as_counter(steps: &[Step<'_>], select: impl Fn(&[u8]) -> Option<i128>) -> Option<Derivation> {
    let mut amounts = BTreeSet::new();
    let mut own_strides = BTreeSet::new();
    let mut results = BTreeSet::new();
    let mut continues_other_value = false;
    let mut follows_setback = false;
    for step in steps {
        let read = select(step.read?).unwrap_or(0);
        let written = select(step.written)?;
        if written == read {
            return None;
        }
        amounts.insert(written.saturating_sub(read));
        results.insert(written);
        if let Some(previous) = step.previous.and_then(&select) {
            own_strides.insert(written.saturating_sub(previous));
            continues_other_value |= previous != read;
            // A clock would not follow the key back behind its own previous value.
            follows_setback |= previous.cmp(&written) == written.cmp(&read);
        }
    }
    let is_monotonic = amounts.first()?.signum() == amounts.last()?.signum();
    let sizes: BTreeSet<_> = amounts.iter().map(|amount| amount.unsigned_abs()).collect();
    // Two writers that alternately store their own number also differ by a fixed amount.
    let is_fixed = sizes.len() == 1 && results.len() > 2;
    let count_min = if is_fixed && is_monotonic { STEP_COUNT_MIN } else { VARYING_STEP_COUNT_MIN };
    let is_dependent = (is_fixed && continues_other_value) || (is_monotonic && follows_setback);
    if is_dependent && steps.len() >= count_min {
        return Some(Derivation::Counter);
    }
    let is_own_sequence = own_strides.len() == 1 && sizes.len() > 1;
    (is_monotonic && !is_own_sequence).then_some(Derivation::PossibleCounter)
}

/// Whether each value is longer than the one that was read, also after another client's write.
fn is_appending(steps: &[Step<'_>]) -> bool {
    let grows = |step: &Step<'_>| {
        words(step.written).count() > words(step.read.unwrap_or_default()).count()
    };
    let continues_other_value =
        |step: &Step<'_>| step.previous.is_some() && step.previous != step.read;
    steps.len() >= STEP_COUNT_MIN
        && steps.iter().all(grows)
        && steps.iter().any(continues_other_value)
}

/// Whether the writers keep the entries that others have added since their own previous write.
fn is_merging(steps: &[Step<'_>]) -> bool {
    let keeps_foreign_entries = |step: &Step<'_>| {
        let read = entries(step.read?);
        let written = entries(step.written);
        let foreign = &read - &entries(step.previous?);
        let drops = foreign.difference(&written).any(|entry| matches!(entry, Entry::Text(_)));
        let is_merge = !drops && !foreign.is_disjoint(&written) && read != written;
        (!foreign.is_empty()).then_some(is_merge)
    };
    let results: Vec<_> = steps.iter().filter_map(keeps_foreign_entries).collect();
    // Heartbeats that share a time or round look like merges, except for the first of each round.
    results.len() >= STEP_COUNT_MIN && exceeds_percentage(&results, 90)
}

fn is_heartbeat(steps: &[Step<'_>]) -> bool {
    let is_text = |byte: &&u8| !byte.is_ascii_digit();
    let repeats_own_value = |step: &Step<'_>| {
        let previous = step.previous?;
        let has_same_text = previous.iter().filter(is_text).eq(step.written.iter().filter(is_text));
        let mut pairs = numbers(previous).zip(numbers(step.written));
        Some(has_same_text && pairs.all(|(old, new)| old <= new))
    };
    let results: Vec<_> = steps.iter().filter_map(repeats_own_value).collect();
    // A restart changes a writer's value.
    exceeds_percentage(&results, 75)
}

/// Whether more than this percentage of the results is true.
fn exceeds_percentage(results: &[bool], percentage: usize) -> bool {
    results.iter().filter(|result| **result).count() * 100 > results.len() * percentage
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Infers from the values that two clients write in turn, each after reading the last one.
    fn infer_alternating(values: &[u8]) -> Derivation {
        let values: Vec<_> = values.split(|byte| *byte == b'|').collect();
        let step = |index: usize| Step {
            read: index.checked_sub(1).map(|it| values[it]),
            written: values[index],
            previous: index.checked_sub(2).map(|it| values[it]),
        };
        infer(&(0..values.len()).map(step).collect::<Vec<_>>())
    }

    #[test]
    fn series_of_values_shows_how_they_are_computed() {
        for (values, expected) in [
            ("1|2|3|4|5", Derivation::Counter),
            ("pid=7 n:9|pid=3 n:8|pid=7 n:7|pid=3 n:6|pid=7 n:5", Derivation::Counter),
            ("1 0|1 1|2 1|2 2|3 2", Derivation::Counter),
            ("1|2|3|2|3|4|3|2|1|2|3", Derivation::Counter),
            ("1|2|3|3|4|5|6", Derivation::Counter),
            ("1|1|2|2|3|3|4|4|5|5", Derivation::Heartbeat),
            ("1|2|3", Derivation::PossibleCounter),
            ("3|10|14|22|25|31|38|44|47|55|61|66", Derivation::PossibleCounter),
            ("a|a,b|a,b,a|a,b,a,b|a,b,a,b,a", Derivation::Collection),
            ("a,b|b,c|c,d|d,e|e,f|f,g", Derivation::Collection),
            ("a 0 b 0|a 0 b 1|a 1 b 1|a 1 b 5|a 5 b 5|a 5 b 2", Derivation::Collection),
            ("1|2|5|6|9|10", Derivation::Heartbeat),
            ("a 1|b 1|a 2|b 2|a 3|b 3", Derivation::Heartbeat),
            ("1|2|1|2|1|2|1|2|1|2|1|2", Derivation::Heartbeat),
            ("1700000001|1700000002|1700000003|1700000004|1700000005", Derivation::Heartbeat),
            ("40|17|23|80|5|61", Derivation::Unknown),
        ] {
            assert_eq!(infer_alternating(values.as_bytes()), expected, "{values}");
        }
    }

    #[test]
    fn mutated_values_never_panic() {
        let large = "9".repeat(30);
        let values = format!("{large} a:1|-{large} 03:04:05|{}|2.5", [&*large; 200].join(" "));
        kvraft_fuzzing::read_mutated(&[values], 200, |values| {
            infer_alternating(values);
        });
    }
}
