//! Shrinks a failing script as long as the same check fails: fewer operations, faults and servers,
//! default settings, and rounder times.

use std::cell::Cell;

use super::{Script, StageConfig, System, play::play};
use crate::{
    plan::{DELAY_MIN, GRAINS},
    shrink::{Judged, Shrink, Shrunk, shrink},
};

/// Settings that are not reset to their defaults, because each has its own shrinking strategy.
const SHRUNK_SEPARATELY: [&str; 2] = ["servers", "first-phase"];

/// The number of extra seeds with which each shrinking candidate is tried, because removing an item
/// shifts all later random draws.
const SEED_COUNT: u64 = 2;

/// Shrinks a script that violates a rule, running at most `play_count_max` scripts. Returns `None`
/// if the script violates no rule.
pub fn shrink_script<S: System>(
    system: &S,
    script: &Script<S::Operation>,
    play_count_max: u64,
) -> Option<Shrunk<Script<S::Operation>>>
where
    S::Operation: PartialEq,
{
    let played = play(system, script, false, &|| true);
    let check = played.broken?.check;
    let checks_max = played.event_count / super::play::CANCEL_CHECK_INTERVAL * 2 + 2;
    let mut plays_left = play_count_max;
    let mut fails = |script: &Script<S::Operation>| {
        plays_left = plays_left.checked_sub(1)?;
        let checks_left = Cell::new(checks_max);
        let should_continue = || {
            checks_left.set(checks_left.get().saturating_sub(1));
            checks_left.get() > 0
        };
        let broken = play(system, script, false, &should_continue).broken;
        Some(broken.is_some_and(|broken| broken.check == check))
    };
    let mut start = script.clone();
    start.check = Some(check.clone());
    let judge = |candidates: &[Script<S::Operation>]| {
        for (place, candidate) in candidates.iter().enumerate() {
            let others = (0..SEED_COUNT).filter(|seed| *seed != candidate.seed);
            for seed in std::iter::once(candidate.seed).chain(others) {
                let script = Script { seed, ..candidate.clone() };
                match fails(&script) {
                    None => return Judged::Stop,
                    Some(true) => return Judged::Fails(place, script),
                    Some(false) => {}
                }
            }
        }
        Judged::NoneFails
    };
    Some(shrink(start, judge, |_| {}))
}

impl<O: Clone + PartialEq> Shrink for Script<O> {
    fn item_count(&self) -> usize {
        self.lines.len() + self.faults.len()
    }

    /// Removes the items `first..end`. Operations are numbered first, then the faults.
    fn without(&self, first: usize, end: usize) -> Self {
        let line_count = self.lines.len();
        let is_kept = |number: usize| !(first..end).contains(&number);
        let lines = self.lines.iter().zip(0..).filter(|(_, number)| is_kept(*number));
        let faults = self.faults.iter().zip(line_count..).filter(|(_, number)| is_kept(*number));
        Self {
            lines: lines.map(|(line, _)| line.clone()).collect(),
            faults: faults.map(|(fault, _)| fault.clone()).collect(),
            ..self.clone()
        }
    }

    fn simpler(&self) -> Vec<(String, Self)> {
        let mut all = Vec::new();
        for servers in 1..self.config.servers {
            let config = StageConfig { servers, ..self.config.clone() };
            all.push((format!("servers {servers}"), Self { config, ..self.clone() }));
        }
        for (name, _, plain) in self.config.changes() {
            if !SHRUNK_SEPARATELY.contains(&name) {
                let mut config = self.config.clone();
                config.set(name, &plain).expect("a default value is valid");
                all.push((name.to_owned(), Self { config, ..self.clone() }));
            }
        }
        let mut lines = self.lines.clone();
        lines.iter_mut().for_each(|line| line.after = line.after.min(DELAY_MIN));
        all.push(("pauses".to_owned(), Self { lines, ..self.clone() }));
        for grain in GRAINS {
            let faults = self.faults.iter().map(|timed| timed.rounded(grain)).collect();
            all.push(("times".to_owned(), Self { faults, ..self.clone() }));
        }
        for (at, timed) in self.faults.iter().enumerate() {
            for simpler in timed.simpler() {
                let mut faults = self.faults.clone();
                faults[at] = simpler;
                faults.sort_by_key(|timed| timed.at);
                all.push((format!("{}", timed.fault), Self { faults, ..self.clone() }));
            }
        }
        all.retain(|(_, simpler)| simpler != self);
        all
    }
}
