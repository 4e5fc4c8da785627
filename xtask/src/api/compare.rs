//! The text form of an API listing, and the comparison of two listings.
//!
//! Each item's path is followed by its facts, which are indented and read `KEY` or `KEY: VALUE`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Error, Result};

use super::render::wrap;

const HEADER: &str = "# The released Rust API. Written by `cargo xtask api --record`; do not edit.";

/// The facts about each item.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Listing(BTreeMap<String, BTreeSet<String>>);

fn split(fact: &str) -> (&str, &str) {
    fact.split_once(": ").unwrap_or((fact, ""))
}

impl Listing {
    pub(super) fn add(&mut self, item: &str, key: &str, value: &str) {
        let fact = format!("{key}{}", wrap(": ", value, ""));
        self.0.entry(item.to_owned()).or_default().insert(fact);
    }

    /// Returns the value of an item's first fact with this key.
    pub(super) fn find(&self, item: &str, key: &str) -> Option<&str> {
        let mut facts = self.0.get(item)?.iter().map(|fact| split(fact));
        facts.find(|fact| fact.0 == key).map(|(_, value)| value)
    }

    pub(super) fn fact_count(&self) -> usize {
        self.0.values().map(BTreeSet::len).sum()
    }
}

impl fmt::Display for Listing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADER}")?;
        for (item, facts) in &self.0 {
            writeln!(f, "{item}")?;
            facts.iter().try_for_each(|fact| writeln!(f, "  {fact}"))?;
        }
        Ok(())
    }
}

impl FromStr for Listing {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut listing = Self::default();
        let mut item = None;
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let Some(fact) = line.strip_prefix("  ") else {
                item = Some(line);
                continue;
            };
            listing.add(item.with_context(|| format!("no item precedes `{fact}`"))?, fact, "");
        }
        Ok(listing)
    }
}

/// Describes each change that breaks a program, or that would prevent a new type from growing.
pub(super) fn breaks(released: &Listing, current: &Listing) -> Vec<String> {
    let mut breaks = Vec::new();
    for (item, promised) in &released.0 {
        let Some(facts) = current.0.get(item) else {
            breaks.push(format!(
                "{item} was removed, or is no longer reachable\n  \
                 Restore it. If it was renamed, keep the old name in the crate's `compat` module."
            ));
            continue;
        };
        for (key, before) in promised.difference(facts).map(|fact| split(fact)) {
            let problem = explain(key, before, current.find(item, key));
            breaks.extend(problem.map(|(what, fix)| format!("{item}: {what}\n  {fix}")));
        }
    }
    let is_exhaustive = |listing: &Listing, item: &str| listing.find(item, "exhaustive").is_some();
    for item in current.0.keys() {
        if is_exhaustive(current, item) && !is_exhaustive(released, item) {
            breaks.push(format!(
                "{item} is a new exhaustive type, so it could never grow\n  \
                 Make its fields private, or add #[non_exhaustive]."
            ));
        }
    }
    breaks
}

/// Explains a fact that no longer holds, and how to fix that. `None` if the change is compatible.
fn explain(key: &str, before: &str, now: Option<&str>) -> Option<(String, &'static str)> {
    const FROZEN: &str = "Programs build and match this type exhaustively, so it is frozen. Put \
                          the addition into an opaque or #[non_exhaustive] type.";
    let is_old = |word: &&str| before.split(' ').any(|old| old == *word);
    let added = now.unwrap_or_default().split_whitespace().filter(|word| !is_old(word));
    let added = added.collect::<Vec<_>>().join(", ");
    let (kind, name) = key.split_once(' ').unwrap_or((key, ""));
    let variant = wrap("variant ", name, " ");
    Some(match (kind, now) {
        ("required", Some(_)) if added.is_empty() => return None,
        ("required", Some(_)) => (
            format!("implementations must now define {added}"),
            "Provide a default, or add a new trait.",
        ),
        ("exhaustive", Some(_)) if !added.is_empty() => {
            (format!("{variant}gained {added}"), FROZEN)
        }
        ("exhaustive", None) => (format!("{variant}can no longer be used exhaustively"), FROZEN),
        ("importable", None) => (
            "its variants or its constructor can no longer be imported".to_owned(),
            "Keep the old name with `pub use New as Old`, not with a type alias.",
        ),
        ("impl", None) => (
            format!("lost `{key}`"),
            "Restore it. An auto trait such as Send is lost when any field lacks it.",
        ),
        (_, None) => (
            format!("lost `{key}`"),
            "Restore it. A renamed method keeps a deprecated alias in the crate's `compat` module.",
        ),
        (_, Some(now)) => (
            format!("`{key}` changed\n    was: {before}\n    now: {now}"),
            "Keep the released form, and add the new one under another name.",
        ),
    })
}
