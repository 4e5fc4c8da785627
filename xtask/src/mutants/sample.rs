//! Draws mutants from the list of `cargo mutants`.
//!
//! The draws are ordered by a hash of the sample's seed and the mutant's id. An id does not depend on
//! line numbers, so a sample stays mostly the same when the code changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use kvraft_base::Prng;
use serde_json::Value;

use super::MutantOptions;
use crate::run::{cargo, json_output, output};

const CRATES: [&str; 5] = ["raft", "kv", "store", "replica", "session"];

pub(super) struct Mutant {
    /// The name of its switch.
    pub(super) id: String,
    /// `PATH:LINE:COLUMN: DESCRIPTION`
    pub(super) name: String,
    pub(super) path: String,
    /// The mutated file.
    pub(super) text: String,
}

/// Returns the named mutants, or else a sample with spares for those that do not compile.
pub(super) fn draw(root: &Path, options: &MutantOptions) -> Result<Vec<Mutant>> {
    let MutantOptions { ids, sample, except, count, .. } = options;
    let listing = output(&mut list(root))
        .context("listing the mutants, which needs `cargo install --locked cargo-mutants`")?;
    println!("drawing from {} mutants", listing.lines().count());
    let drawn = match ids.is_empty() {
        true => select(&listing, *sample, except, 2 * usize::from(*count) + 10)?,
        false => find(&listing, ids)?,
    };
    // The JSON form contains a diff for each mutant, and is too slow for the whole list.
    let mut command = list(root);
    for (_, name) in &drawn {
        command.args(["--re", &format!("^{}", name.split(' ').next().unwrap_or(name))]);
    }
    let details = json_output(command.arg("--json"))?;
    let details = details.as_array().context("cargo mutants printed no list")?;
    let load = |(id, name): (String, &str)| {
        let detail = details.iter().find(|detail| detail["name"] == name);
        let detail = detail.with_context(|| format!("{name} is missing: update cargo-mutants"))?;
        let path = detail["file"].as_str().context("'file' is missing")?.to_owned();
        let text = mutate(&fs::read_to_string(root.join(&path))?, detail);
        let text = text.with_context(|| format!("{name} has an invalid span"))?;
        Ok(Mutant { id, name: name.to_owned(), path, text })
    };
    drawn.into_iter().map(load).collect()
}

fn list(root: &Path) -> Command {
    let mut command = cargo(root);
    command.args(["mutants", "--list", "--no-config", "--no-shuffle", "--colors=never"]);
    command.args(CRATES.map(|name| format!("--package=kvraft-{name}")));
    command
}

fn find<'a>(listing: &'a str, ids: &[String]) -> Result<Vec<(String, &'a str)>> {
    let mut all = BTreeMap::from_iter(select(listing, 0, &[], usize::MAX)?);
    let take = |id| {
        all.remove_entry(id).with_context(|| format!("mutant {id} is repeated or no longer exists"))
    };
    ids.iter().map(take).collect()
}

/// Returns the ids and names of the first `count` draws.
fn select<'a>(
    listing: &'a str,
    seed: u64,
    except: &[u64],
    count: usize,
) -> Result<Vec<(String, &'a str)>> {
    let mut occurrences = BTreeMap::new();
    let mut mutants = Vec::new();
    for name in listing.lines() {
        let parts = name.split_once(':').zip(name.split_once(' '));
        let ((path, _), (_, change)) = parts.with_context(|| format!("not a mutant: {name}"))?;
        let occurrence = occurrences.entry((path, change)).or_insert(0);
        *occurrence += 1;
        let hash = Prng::new(*occurrence).fork(path).fork(change).next_u64();
        mutants.push((format!("{:010x}", hash >> 24), name));
    }
    let shuffled = |seed| {
        let mut mutants = mutants.clone();
        mutants.sort_by_cached_key(|(id, _)| Prng::new(seed).fork(id).next_u64());
        mutants.into_iter()
    };
    let used: BTreeSet<_> = except.iter().flat_map(|seed| shuffled(*seed).take(count)).collect();
    Ok(shuffled(seed).filter(|mutant| !used.contains(mutant)).take(count).collect())
}

/// Replaces the mutant's span. Lines and columns start at 1, and columns count characters.
fn mutate(text: &str, detail: &Value) -> Option<String> {
    let offset = |end: &str| {
        let index = |key| usize::try_from(detail["span"][end][key].as_u64()?).ok()?.checked_sub(1);
        let line: usize = text.split_inclusive('\n').take(index("line")?).map(str::len).sum();
        Some(line + text[line..].char_indices().nth(index("column")?)?.0)
    };
    let before = &text[..offset("start")?];
    let after = &text[offset("end")?..];
    Some([before, detail["replacement"].as_str()?, after].concat())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{find, mutate, select};

    fn ids(first_line: u32, seed: u64, except: &[u64]) -> Vec<String> {
        let line = |it| format!("a.rs:{}:1: replace + with - in f{}\n", first_line + it, it / 2);
        let listing: String = (0..20).map(line).collect();
        select(&listing, seed, except, 10).unwrap().into_iter().map(|(id, _)| id).collect()
    }

    #[test]
    fn sample_depends_on_its_seed_but_not_on_line_numbers() {
        assert_eq!(ids(1, 1, &[]), ids(50, 1, &[]));
        assert_ne!(ids(1, 1, &[]), ids(1, 2, &[]));
    }

    #[test]
    fn sample_omits_the_draws_of_an_excepted_sample() {
        let both = [ids(1, 1, &[]), ids(1, 2, &[1])].concat();
        assert_eq!(std::collections::BTreeSet::from_iter(both).len(), 20);
    }

    #[test]
    fn mutant_is_found_by_id_after_it_has_moved() {
        let ids = [select("a.rs:1:1: delete ! in f", 1, &[], 1).unwrap().remove(0).0];
        let listing = "a.rs:1:1: delete ! in g\na.rs:9:1: delete ! in f";
        assert_eq!(find(listing, &ids).unwrap()[0].1, "a.rs:9:1: delete ! in f");
        assert!(find("a.rs:1:1: delete ! in g", &ids).is_err());
    }

    #[test]
    fn columns_count_characters() {
        let span = json!({"start": {"line": 2, "column": 5}, "end": {"line": 2, "column": 7}});
        let detail = json!({"span": span, "replacement": "!="});
        assert_eq!(mutate("// §\n'§' == c\n", &detail).unwrap(), "// §\n'§' != c\n");
        assert_eq!(mutate("short\n", &detail), None);
    }
}
