//! The complete description of a run: seed, settings, and the plan of operations and faults.
//!
//! ```text
//! check linearizable
//! seed 42
//! set servers 5
//! client 1 home 2
//! client 1 after 0.001s put k0 v1
//! at 1.250s crash 3
//! ```
//!
//! The seed determines everything that the other lines leave open: the latency of each frame and
//! disk operation, which data survives a crash, when elections start, and which servers stay broken
//! after the fault phase.
//!
//! Invariants:
//! - equal scenarios give equal runs, to the last event;
//! - a scenario round-trips through its text form;
//! - every scenario that parses can be run.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use kvraft_base::{Instant, MemberId};
use kvraft_kv::Versions;
use kvraft_replica::policy::Retention;

use crate::{
    plan::{
        Plan, PlanError, PlanLine, PlanReader, TimedFault, header_error, read_lines, setting_error,
    },
    time::{parse_time, seconds},
    types::{ClusterConfig, Rule, Violation},
    workloads::{validate_client, validate_directive, validate_intent},
    world::CLUSTER,
};

/// All inputs that determine a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    /// The seed for everything that the other fields leave open.
    pub seed: u64,
    /// The check that this run fails, or failed before a bug was fixed.
    pub check: Option<Rule>,
    /// The narrower rule that this run violates, or violated before a bug was fixed.
    pub rule: Option<Rule>,
    /// Sizes, timings, delays, costs.
    pub config: ClusterConfig,
    /// The client operations and the faults.
    pub plan: Plan,
}

impl Scenario {
    /// Whether a violation matches the `check` and `rule` lines. An absent line matches any.
    #[must_use]
    pub fn expects(&self, violation: &Violation) -> bool {
        self.check.is_none_or(|check| check == violation.check)
            && self.rule.is_none_or(|rule| rule == violation.rule)
    }

    /// Checks that the scenario can be run.
    ///
    /// # Errors
    /// Returns a description of the inconsistency.
    pub fn validate(&self) -> Result<(), String> {
        validate_timing(&self.config)?;
        self.plan.clients().iter().try_for_each(|client| validate_client(client, &self.config))?;
        self.plan.faults().iter().try_for_each(|timed| validate_fault(timed, &self.config))
    }
}

fn validate_timing(config: &ClusterConfig) -> Result<(), String> {
    let options = config.open_options(MemberId(1), CLUSTER, 1, Versions::OF_BUILD, 0);
    options.raft.validate().map_err(|error| error.to_string())
}

fn validate_fault(timed: &TimedFault, config: &ClusterConfig) -> Result<(), String> {
    if timed.at < Instant::ZERO + config.faults_until {
        return Ok(());
    }
    let end = seconds(config.faults_until);
    Err(format!("faults must precede the end of the first phase at {end}: {timed}"))
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(check) = self.check {
            writeln!(f, "check {check}")?;
        }
        if let Some(rule) = self.rule {
            writeln!(f, "rule {rule}")?;
        }
        writeln!(f, "seed {}", self.seed)?;
        let mut changes: Vec<_> = self.config.changes().collect();
        changes.sort_by_key(|(name, ..)| self.config.uncapped_sizes.contains(name));
        for (name, word, _) in changes {
            writeln!(f, "set {name} {word}{}", unit_of(name))?;
        }
        write!(f, "{}", self.plan)
    }
}

/// A trailing comment with the unit, for settings where it is not obvious.
fn unit_of(setting: &str) -> &'static str {
    match setting {
        "network-loss" | "network-duplicate" | "network-corrupt" => "  # of a million frames",
        _ => "",
    }
}

impl FromStr for Scenario {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let mut scenario = Self {
            seed: 0,
            check: None,
            rule: None,
            config: ClusterConfig::plain(),
            plan: Plan::default(),
        };
        // Read all settings first, because the other lines are validated against them.
        read_lines(text, |statement| scenario.read_header(statement).map(drop))?;
        if let Err(reason) = validate_timing(&scenario.config) {
            let is_timing = |statement: &str| TIMINGS.iter().any(|it| statement.starts_with(it));
            return Err(PlanError::at(text, is_timing, reason));
        }
        let config = scenario.config.clone();
        let mut reader = PlanReader::new(validate_directive);
        read_lines(text, |statement| {
            if scenario.read_header(statement)? {
                return Ok(());
            }
            match reader.read(statement)? {
                PlanLine::Client(client) => validate_client(client, &config),
                PlanLine::Operation(intent) => validate_intent(intent, &config),
                PlanLine::Other => Ok(()),
                // A later line may shorten the first phase. The run notes the dropped faults.
                PlanLine::Fault(timed) => validate_fault(timed, &scenario.config),
            }
        })?;
        scenario.plan = reader.finish();
        Ok(scenario)
    }
}

impl FromStr for Plan {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let mut reader = PlanReader::new(validate_directive);
        read_lines(text, |statement| reader.read(statement).map(drop))?;
        Ok(reader.finish())
    }
}

/// Settings that must be consistent with each other.
const TIMINGS: [&str; 3] = ["set election-timeout", "set heartbeat", "set lease-drift"];

impl Scenario {
    /// Describes each `seed`, `check`, `rule` or `set` line of `text` that a later line overrides.
    #[must_use]
    pub fn overridden_lines(text: &str) -> Vec<String> {
        let mut latest = BTreeMap::new();
        let mut notes = Vec::new();
        let read = read_lines(text, |statement| {
            let words: Vec<&str> = statement.split_whitespace().collect();
            if let [name @ ("seed" | "check" | "rule"), _] | ["set", name, _] = words[..] {
                let line = words.join(" ");
                let earlier = latest.insert(name.to_owned(), line.clone());
                if let Some(earlier) = earlier.filter(|earlier| *earlier != line) {
                    notes.push(format!("\"{earlier}\" is overridden by \"{line}\""));
                }
            }
            Ok(())
        });
        read.expect("the callback above never returns an error");
        notes
    }

    /// Parses a `seed`, `check` or `rule` line, or a setting. Returns false for any other line.
    fn read_header(&mut self, statement: &str) -> Result<bool, String> {
        let words: Vec<&str> = statement.split_whitespace().collect();
        match words[..] {
            ["seed", word] => {
                let wrong = |_| header_error(&format!("not a seed: {word}"), &words);
                self.seed = word.parse().map_err(wrong)?;
            }
            ["check", word] => self.check = Some(Rule::parse_check(word)?),
            ["rule", word] => self.rule = Some(Rule::parse_narrow(word)?),
            ["set", name, word] => self.config.set_in_order(name, word)?,
            ["size", ref rest @ ..] => {
                read_size(&mut self.config, rest).map_err(|it| setting_error(&it, "size"))?;
            }
            ["policy", ref rest @ ..] => {
                read_policy(&mut self.config, rest).map_err(|it| setting_error(&it, "policy"))?;
            }
            ["seed" | "check" | "rule" | "set", ..] => {
                return Err(header_error("wrong number of words", &words));
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Parses the arguments of `size NAME N`, which means `set NAME N`.
fn read_size(config: &mut ClusterConfig, arguments: &[&str]) -> Result<(), String> {
    let [name, word] = *arguments else { return Err("wrong number of words".to_owned()) };
    let names: Vec<_> = ClusterConfig::SIZES.iter().map(|size| size.name).collect();
    if !names.contains(&name) {
        return Err(format!("no such size: {name}; there are {}", names.join(", ")));
    }
    config.set_in_order(name, word)
}

/// Parses the arguments of a `policy` line. `policy NAME` means `set NAME yes`.
fn read_policy(config: &mut ClusterConfig, arguments: &[&str]) -> Result<(), String> {
    let invalid = || "invalid policy".to_owned();
    let retention = match *arguments {
        [name] if is_policy(name) => return config.set(name, "yes"),
        ["retain-time", word] => Retention::Time(Duration::from_nanos(parse_time(word)?)),
        ["retain-revisions", word] => Retention::Revisions(word.parse().map_err(|_| invalid())?),
        _ => return Err(invalid()),
    };
    config.retention = Some(retention);
    Ok(())
}

/// Whether `policy NAME` is one of the forms of a plan.
fn is_policy(name: &str) -> bool {
    let mut choices = Plan::forms().into_iter().filter_map(|form| form.strip_prefix("policy "));
    choices.any(|names| names.split('|').any(|it| it == name))
}
