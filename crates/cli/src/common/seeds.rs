//! The seeds of a sweep.

use std::ops::Range;

/// Parses `FIRST..END`.
pub(crate) fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let parts = text.split_once("..").and_then(|(first, end)| {
        Some(first.trim().parse::<u64>().ok()?..end.trim().parse::<u64>().ok()?)
    });
    match parts {
        Some(range) if range.start < range.end => Ok(range),
        Some(_) => Err("the range is empty: expected FIRST..END with FIRST below END".to_owned()),
        None => Err("expected FIRST..END, as in 0..1000".to_owned()),
    }
}
