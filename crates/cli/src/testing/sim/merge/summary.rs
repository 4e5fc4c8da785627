//! The JSON summary of a shard, and the rules that combine two of them.

use std::{collections::BTreeSet, time::Duration};

use kvraft_sim::sweep::Verdict;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::common::seeds::parse_seeds;
use crate::testing::sim::{
    report::Stats,
    shard::{Shard, parse_shard},
};

/// The description that all shards of a sweep share.
#[derive(Deserialize, PartialEq, Serialize)]
pub(super) struct SweepIdentity {
    pub(super) seeds: String,
    #[serde(flatten)]
    options: Map<String, Value>,
}

/// The summary of one shard, or the total of several.
#[derive(Deserialize, Serialize)]
pub(super) struct ShardSummary {
    pub(super) sweep: SweepIdentity,
    shard: String,
    pub(super) interrupted: bool,
    pub(super) seeds: u64,
    pub(super) events: u64,
    pub(super) operations: u64,
    pub(super) virtual_seconds: f64,
    pub(super) cpu_seconds: f64,
    pub(super) seconds: f64,
    pub(super) trace_hash: String,
    pub(super) never: Vec<String>,
    pub(super) failures: Vec<Value>,
    pub(super) differing: Vec<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stats: Option<Stats>,
    /// All other keys, which hold counts or nested objects of counts.
    #[serde(flatten)]
    counts: Map<String, Value>,
}

impl ShardSummary {
    pub(super) fn parse(value: Value) -> Result<(Shard, Self), String> {
        let summary: Self = serde_json::from_value(value).map_err(|error| {
            format!("not the summary of a sweep with this version's --seeds and --json: {error}")
        })?;
        let shard = parse_shard(&summary.shard).map_err(|error| format!("\"shard\": {error}"))?;
        let seeds =
            parse_seeds(&summary.sweep.seeds).map_err(|error| format!("\"sweep\": {error}"))?;
        parse_hash(&summary.trace_hash)?;
        // `--max-fail` stops a failing shard early.
        let may_be_partial = summary.interrupted || summary.verdict() != Verdict::Clean;
        let actual = summary.seeds;
        let expected = shard.seed_count(&seeds);
        if actual > expected || (actual < expected && !may_be_partial) {
            return Err(format!("shard {shard} reports {actual} seeds instead of {expected}"));
        }
        Ok((shard, summary))
    }

    pub(super) fn verdict(&self) -> Verdict {
        match (self.failures.is_empty(), self.differing.is_empty()) {
            (true, true) => Verdict::Clean,
            (true, false) => Verdict::Nondeterministic,
            (false, _) => Verdict::Violated,
        }
    }

    /// Returns the sum of a coverage counter over all seeds.
    pub(super) fn counter(&self, name: &str) -> u64 {
        self.counts.get("sometimes").and_then(|counters| counters[name].as_u64()).unwrap_or(0)
    }

    /// Adds another shard of the same sweep.
    pub(super) fn add(&mut self, other: Self) -> Result<(), String> {
        self.interrupted |= other.interrupted;
        self.seeds = add_counts("seeds", self.seeds, other.seeds)?;
        self.events = add_counts("events", self.events, other.events)?;
        self.operations = add_counts("operations", self.operations, other.operations)?;
        self.virtual_seconds = add_seconds(self.virtual_seconds, other.virtual_seconds)?;
        self.cpu_seconds = add_seconds(self.cpu_seconds, other.cpu_seconds)?;
        self.seconds = self.seconds.max(other.seconds);
        // A sweep's hash is the wrapping sum over its seeds.
        let hash = parse_hash(&self.trace_hash)?.wrapping_add(parse_hash(&other.trace_hash)?);
        self.trace_hash = format!("{hash:016x}");
        let never: BTreeSet<_> = other.never.iter().collect();
        self.never.retain(|name| never.contains(name));
        self.failures.extend(other.failures);
        self.differing.extend(other.differing);
        self.stats = self.stats.zip(other.stats).map(|(mut stats, other)| {
            stats.bytes_per_job = stats.bytes_per_job.max(other.bytes_per_job);
            stats
        });
        add_objects(&mut self.counts, other.counts)
    }

    /// Turns the total into the summary of an unsharded sweep. The median speed becomes the median
    /// of `speeds`, the shards' medians, because summaries do not list the speed of each seed.
    pub(super) fn finish(&mut self, mut speeds: Vec<f64>, is_incomplete: bool) {
        self.shard = Shard::WHOLE.to_string();
        self.interrupted |= is_incomplete;
        for runs in [&mut self.failures, &mut self.differing] {
            runs.sort_by_key(|run| run["seed"].as_u64());
        }
        speeds.sort_by(f64::total_cmp);
        let median = speeds.get(speeds.len() / 2).copied().unwrap_or_default();
        let cpu_time = Duration::try_from_secs_f64(self.cpu_seconds).unwrap_or_default();
        self.stats = self.stats.map(|stats| {
            Stats::new(self.events, self.operations, cpu_time, median, stats.bytes_per_job)
        });
    }
}

fn parse_hash(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|error| format!("\"trace_hash\": {error}"))
}

fn add_counts(key: &str, left: u64, right: u64) -> Result<u64, String> {
    left.checked_add(right).ok_or_else(|| format!("the sum of {key:?} exceeds 64 bits"))
}

/// Adds whole nanoseconds, so that the sum has no rounding error from the order of the shards.
fn add_seconds(left: f64, right: f64) -> Result<f64, String> {
    let time = |seconds| Duration::try_from_secs_f64(seconds).ok();
    let sum = time(left).zip(time(right)).and_then(|(left, right)| left.checked_add(right));
    sum.map(|sum| sum.as_secs_f64()).ok_or_else(|| "a time is negative or too large".to_owned())
}

/// Adds the numbers under equal keys, recursively. An absent key counts as zero.
fn add_objects(total: &mut Map<String, Value>, other: Map<String, Value>) -> Result<(), String> {
    for (key, value) in other {
        match (total.get_mut(&key), value) {
            (None, value) => drop(total.insert(key, value)),
            (Some(Value::Object(total)), Value::Object(other)) => add_objects(total, other)?,
            (Some(total), value) => match total.as_u64().zip(value.as_u64()) {
                Some((left, right)) => *total = add_counts(&key, left, right)?.into(),
                None => return Err(format!("{key:?} is not a count in every shard")),
            },
        }
    }
    Ok(())
}
