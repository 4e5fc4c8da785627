//! Summarizes a run: its faults, its leaders, their commits, and the clients' results.

use std::{collections::BTreeMap, ops::RangeInclusive};

use super::{Selection, Step, Topic, entry_range, name_of, seconds, shortened, timeline::steps_of};
use crate::run::{Operation, Outcome, Run};

/// The number of leaders that take precedence over faults.
const LEADER_COUNT: usize = 6;

/// Returns at most 20 lines that summarize a run.
#[must_use]
pub fn overview(run: &Run) -> Vec<String> {
    let mut steps = steps_of(run);
    add_commits_to_leaders(&mut steps);
    steps.retain(|step| step.is_fault() || matches!(step.topic, Topic::Leader | Topic::Repair));
    let mut fault_counts = BTreeMap::<&str, usize>::new();
    for step in &steps {
        if let Topic::Fault(name) = &step.topic {
            *fault_counts.entry(name).or_default() += 1;
        }
    }
    let selection = select(&steps, fault_counts.keys().copied());
    let mut lines = selection.lines();
    let faults = selection.candidates(Step::is_fault).len();
    let leaders = selection.candidates(|step| step.topic == Topic::Leader).len();
    if leaders > 0 {
        lines.push(format!("omitted:  {faults} of the faults, and {leaders} of the leaders"));
    } else if faults > 0 {
        lines.push(format!("omitted:  {faults} of the faults"));
    }
    let counts: Vec<_> =
        fault_counts.iter().map(|(name, count)| format!("{count} × {name}")).collect();
    if !counts.is_empty() {
        lines.push(format!("faults:   {}", counts.join(", ")));
    }
    lines.extend(client_lines(run));
    if run.truncated.is_some()
        && let Some(last) = run.events.last()
    {
        lines.push(format!("note:     the run is too long to record beyond {}", seconds(last.at)));
    }
    lines
}

/// Returns the number of faults that [`overview`] counts, or `None` if the run is not recorded to
/// its end.
#[must_use]
pub fn fault_count(run: &Run) -> Option<usize> {
    run.truncated.is_none().then(|| steps_of(run).iter().filter(|step| step.is_fault()).count())
}

fn add_commits_to_leaders(steps: &mut [Step]) {
    let mut last_election = BTreeMap::new();
    let mut commits = BTreeMap::<_, RangeInclusive<u64>>::new();
    for (index, step) in steps.iter().enumerate() {
        if step.topic == Topic::Leader {
            last_election.insert(step.nodes[0], index);
        } else if step.topic == Topic::Commit
            && let Some(entries) = &step.entries
            && let Some(election) = last_election.get(&step.nodes[0])
        {
            let first = *commits.get(election).unwrap_or(entries).start();
            commits.insert(*election, first..=*entries.end());
        }
    }
    for (index, step) in steps.iter_mut().enumerate().filter(|(_, it)| it.topic == Topic::Leader) {
        let entries = commits.get(&index).map_or_else(|| "nothing".to_owned(), entry_range);
        step.text += &format!(", and commits {entries}");
    }
}

fn select<'a>(steps: &'a [Step], fault_names: impl Iterator<Item = &'a str>) -> Selection<'a> {
    let is_leader = |step: &Step| step.topic == Topic::Leader;
    let mut selection = Selection::new(steps);
    selection.add_spread(LEADER_COUNT, is_leader);
    // Show the last fault that hit each of these leaders before the next election.
    for leader in selection.chosen() {
        let Some(next) = steps.iter().find(|it| is_leader(it) && it.at > leader.at) else { break };
        let term = leader.at..next.at;
        selection
            .add_last(1, |it| it.is_fault() && it.affects(&leader.nodes) && term.contains(&it.at));
    }
    selection.add_spread(1, |step| step.topic == Topic::Repair);
    for name in fault_names {
        let topic = Topic::Fault(name.to_owned());
        if !selection.chosen().iter().any(|step| step.topic == topic) {
            selection.add_spread(1, |step| step.topic == topic);
        }
    }
    selection.add_spread(usize::MAX, is_leader);
    selection.add_spread(usize::MAX, Step::is_fault);
    selection
}

/// Describes the longest wait for a response, and the first error.
fn client_lines(run: &Run) -> Vec<String> {
    let wait = |operation: &Operation| operation.to.map_or(0, |to| to - operation.from);
    let request = |it: &Operation| {
        format!("{}'s `{}` at {}", name_of(run, it.client), shortened(&it.text), seconds(it.from))
    };
    let answered = run.operations.iter().filter(|it| it.outcome == Outcome::Ok);
    let mut lines = vec![match answered.max_by_key(|it| wait(it)) {
        Some(it) => {
            format!("clients:  the slowest answer took {}: {}", seconds(wait(it)), request(it))
        }
        None => "clients:  no request was answered".to_owned(),
    }];
    let failed = run.operations.iter().find(|it| it.outcome != Outcome::Ok && it.to.is_some());
    lines.extend(failed.map(|it| {
        format!("          the first error was \"{}\": {}", shortened(&it.answer), request(it))
    }));
    lines
}
