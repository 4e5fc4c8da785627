//! Turns faults into steps.
//!
//! A planned fault may have no effect, such as the crash of a server that is down. Faults of
//! processes, disks and clocks are therefore told by their recorded effects.

use std::collections::BTreeMap;

use super::{Step, Topic, name_of, node_named};
use crate::{
    run::{BandKind, Event, NodeId, Run},
    sentences,
};

/// Faults that the simulator skips if the cluster could not survive them, or that a run's settings
/// may disable. The recording does not show whether they took place.
const UNCONFIRMED_FAULTS: [&str; 11] = [
    "rot",
    "misdirect",
    "lost-write",
    "misread",
    "truncate-journal",
    "cold-rot",
    "bad-sector",
    "replace",
    "wipe",
    "unmount",
    "coordinator",
];

/// The steps for the faults of a plan.
#[derive(Default)]
pub(super) struct Faults {
    /// For each repair, the indexes of the steps that it would end.
    steps_by_repair: BTreeMap<String, Vec<usize>>,
}

impl Faults {
    /// Handles a fault or a repair. `leader` is the server that a plan calls `leader`.
    pub(super) fn on_fault(
        &mut self,
        run: &Run,
        event: &Event,
        leader: Option<NodeId>,
        steps: &mut Vec<Step>,
    ) {
        let mut line = sentences::action(event).unwrap_or_default();
        if let Some(leader) = leader {
            line = line.replace("leader", name_of(run, leader).trim_start_matches("server"));
        }
        if let Some(ended) = self.steps_by_repair.remove(&line) {
            end_faults(ended, event.at, steps);
            return;
        }
        let name = match line.split(' ').next().unwrap_or_default() {
            "isolate" => "partition",
            "late" => "late message",
            name => name,
        };
        let topic = Topic::Fault(name.to_owned());
        if UNCONFIRMED_FAULTS.contains(&name) {
            let line = without_draw(&line);
            steps.push(Step::new(event.at, topic, format!("the simulator tries `{line}`")));
            return;
        }
        let Some((sentence, arguments)) = sentences::fault(&line) else { return };
        let argument = |number: &str| {
            let at = number.parse::<usize>().ok()?.checked_sub(1)?;
            arguments.get(at).copied()
        };
        let mut nodes = Vec::new();
        if sentence.says.contains("{1}") {
            let names = node_names(argument("1").unwrap_or_default());
            nodes.extend(names.iter().filter_map(|name| node_named(run, name)));
            if nodes.is_empty() && argument("1") != Some("all") {
                return;
            }
        }
        let text = sentences::fill(&sentence.says, |it| Some(listed(&node_names(argument(it)?))));
        let mut step = Step { nodes, ..Step::new(event.at, topic, text) };
        for repair in &sentence.until {
            let repair = sentences::fill(repair, |it| argument(it).map(str::to_owned));
            self.steps_by_repair.entry(repair).or_default().push(steps.len());
            step.until = Some(u64::MAX);
        }
        steps.push(step);
    }

    /// Handles the repairs after the fault phase.
    pub(super) fn on_heal(&mut self, run: &Run, at: u64, steps: &mut [Step]) {
        end_faults(self.steps_by_repair.remove("heal").unwrap_or_default(), at, steps);
        // A disconnected server may be left broken.
        let mut ended = self.steps_by_repair.get("reconnect all").cloned().unwrap_or_default();
        let cuts = run.bands.iter().filter(|band| band.kind == BandKind::Partition);
        let lasting: Vec<_> =
            cuts.filter(|band| band.from < at && band.to > at + BAND_DELAY_MAX).collect();
        ended.retain(|step| !lasting.iter().any(|band| steps[*step].affects(&band.nodes)));
        end_faults(ended, at, steps);
    }
}

/// Removes the random number that selects the damaged place from the end of a disk fault.
fn without_draw(line: &str) -> &str {
    match line.rsplit_once(' ') {
        Some((fault, draw)) if draw.parse::<u64>().is_ok_and(|it| it > u32::MAX.into()) => fault,
        _ => line,
    }
}

/// The simulator updates bands at least this often, in nanoseconds.
const BAND_DELAY_MAX: u64 = 100_000_000;

fn end_faults(ended: Vec<usize>, at: u64, steps: &mut [Step]) {
    for step in ended {
        steps[step].until = steps[step].until.min(Some(at));
    }
}

/// Expands a fault's argument, such as `1,2`, `s1` or `c2`. Any other argument stays.
fn node_names(argument: &str) -> Vec<String> {
    let expand = |word: &str| {
        let prefix = word.trim_end_matches(|it: char| it.is_ascii_digit());
        let number = &word[prefix.len()..];
        match prefix {
            "" | "s" => format!("server{number}"),
            "c" => format!("client{number}"),
            "all" => "every server".to_owned(),
            _ => word.to_owned(),
        }
    };
    argument.split(',').map(expand).collect()
}

fn listed(names: &[String]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

/// The steps for faults of disks and clocks.
pub(super) fn of_bands(run: &Run) -> impl Iterator<Item = Step> {
    let end = run.events.last().map_or(0, |event| event.at);
    run.bands.iter().filter_map(move |band| {
        let name = match band.kind {
            BandKind::Disk => "disk fault",
            BandKind::Clock => "clock fault",
            _ => return None,
        };
        let text = format!("{} has a {name}: {}", name_of(run, *band.nodes.first()?), band.text);
        let step = Step::new(band.from, Topic::Fault(name.to_owned()), text);
        let until = if band.to < end { band.to } else { u64::MAX };
        Some(Step { nodes: band.nodes.clone(), until: Some(until), ..step })
    })
}
