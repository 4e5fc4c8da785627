//! Prints a run's story, and its violation with the steps that led to it.

use kvraft_sim::{Report, Rule, history::explain, record_outline, run_scenario};
use kvraft_trace::{sentences, story};

use super::panics;
use crate::common::colours::highlight;

/// The number of events that replace the steps of a run that is too long to record.
const LAST_EVENT_COUNT: usize = 60;

/// Prints the story, and returns the number of faults in it if it covers the whole run.
pub(super) fn print_story(report: &Report) -> Option<usize> {
    let outline = record_outline(report);
    for line in outline.iter().flat_map(story::overview) {
        println!("{}", highlight(&line));
    }
    print_network(report);
    story::fault_count(&outline?)
}

/// Prints the network's random faults, which have no steps of their own.
fn print_network(report: &Report) {
    let network = &report.scenario.config.network;
    let rates = [
        ("loses", network.loss_ppm),
        ("duplicates", network.duplicate_ppm),
        ("corrupts", network.corrupt_ppm),
    ];
    let mut faults = Vec::new();
    for (verb, ppm) in rates.into_iter().filter(|(_, ppm)| *ppm > 0) {
        faults.push(format!("{verb} {:.2} % of messages", ppm as f64 / 10_000.0));
    }
    if !network.fifo {
        faults.push("reorders messages".to_owned());
    }
    if !faults.is_empty() {
        println!("network:  {}", faults.join(", "));
    }
}

/// Prints the steps that led to the violation, if there is one.
pub(super) fn print_steps(report: &Report) {
    let Some(violation) = &report.violation else { return };
    let Some(outline) = record_outline(report) else { return };
    let lines = story::lead_up(&outline);
    if !lines.is_empty() {
        println!("\nsteps that led to the violation:\n{}", highlight(&lines.join("\n")));
    } else if !report.blamed.is_empty() {
        println!("\noperations involved in the violation:");
        print!("{}", report.history.of(&report.blamed).to_jsonl());
    } else if outline.truncated.is_some() && violation.check != Rule::RunEnds {
        let mut scenario = report.scenario.clone();
        scenario.config.trace_line_count = LAST_EVENT_COUNT;
        let events = run_scenario(scenario, &|| true).last_events;
        println!("\nlast events before the violation:\n{}", highlight(&events.join("\n")));
    }
    print_network(report);
}

/// Prints the violation, if there is one, with its rule and the command that replays it.
pub(super) fn print_violation(replay: &str, report: &Report) {
    let Some(violation) = &report.violation else { return };
    println!("\nVIOLATION {violation}");
    if let Some(sentence) = sentences::rule(violation.rule.name()) {
        println!("rule:     {sentence}");
    }
    match violation.check {
        Rule::NoPanic => panics::print(),
        Rule::Linearizable | Rule::LinearizableSearch | Rule::ExactlyOnce => {
            if let Some(explanation) = explain(&report.history) {
                println!("summary:  {}", explanation.text);
            }
        }
        _ => {}
    }
    println!("replay:   {replay}");
}

/// Prints the steps, the violation and advice, if the run has failed.
pub(super) fn print_failure(replay: &str, report: &Report) {
    if report.violation.is_some() {
        print_steps(report);
        print_violation(replay, report);
        println!("          add --html run.html to view the run, or --shrink to minimize it");
    }
}
