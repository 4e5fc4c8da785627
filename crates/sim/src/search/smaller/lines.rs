//! Simpler variants of a directive, given as words. The caller discards those that
//! are invalid.

use std::time::Duration;

use crate::time::{parse_time, seconds};

/// The most words that one step removes from a line. A comparison in a transaction has five.
const WORD_COUNT_MAX: usize = 5;

/// Removes a clause of a chain of faults, or a few consecutive words, such as an option or a step
/// of a transaction.
pub(super) fn shorter(words: &[&str]) -> Vec<String> {
    let is_boundary = |at: usize| words.get(at).is_none_or(|word| matches!(*word, "on" | "then"));
    let mut all = Vec::new();
    for first in 0..words.len() {
        for end in (first + 1..=words.len()).rev() {
            let is_short = first > 0 && end - first <= WORD_COUNT_MAX;
            if is_short || (is_boundary(first) && is_boundary(end)) {
                all.push([&words[..first], &words[end..]].concat().join(" "));
            }
        }
    }
    all
}

/// Lowers the number in `on EVENT N`.
pub(super) fn earlier(words: &[&str]) -> Vec<String> {
    let ["on", event, number, rest @ ..] = words else { return Vec::new() };
    let number: u64 = number.parse().unwrap_or_default();
    let with = |number| format!("on {event} {number} {}", rest.join(" "));
    [number / 4, number / 2, number * 3 / 4].map(with).into()
}

/// Rounds all times down to two or three significant digits.
pub(super) fn rounder(words: &[&str]) -> Vec<String> {
    let round = |word: &str, digit_count| {
        if !word.ends_with('s') {
            return None;
        }
        let nanos = parse_time(word).ok()?;
        let grain = 10_u64.pow((nanos.checked_ilog10()? + 1).saturating_sub(digit_count));
        Some(seconds(Duration::from_nanos(nanos - nanos % grain)))
    };
    let with = |digit_count| {
        let words = words.iter().map(|it| round(it, digit_count).unwrap_or_else(|| (*it).into()));
        words.collect::<Vec<_>>().join(" ")
    };
    [2, 3].map(with).into()
}
