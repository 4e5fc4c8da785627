//! Formats the results of the outages as Markdown, and for `docs/benchmarks.tsv`.

use super::{
    prober::{CONNECTED, EAGER, NEW, PROBES, series},
    verdict::{MEASURES, Measure, RECOVERY, RESPONSE, Rounds},
};
use crate::Measurement;

/// An outage's label, and its results.
type Row = (String, Rounds);

const FAILED_REQUESTS: &str = "failed requests, %";

fn failed_requests(rounds: &Rounds) -> [String; 2] {
    rounds.failure_percentages().map(|share| format!("{share:.1}"))
}

/// Lists the failed requests, lost leases and median times, and the outcomes that differ.
pub(super) fn measurements(rounds: &Rounds) -> Vec<Measurement> {
    let mut all = vec![(FAILED_REQUESTS.to_owned(), failed_requests(rounds))];
    for (ttl, counts) in rounds.lease_losses() {
        all.push((format!("losses of a {ttl} s lease"), counts.map(|count| count.to_string())));
    }
    for (client, probe) in series() {
        let digit_count = if client == EAGER { 2 } else { 1 };
        for measure in MEASURES {
            let medians = rounds.compare(client, probe, measure).medians(digit_count);
            all.push((format!("{client} {probe}: {}, s", measure.name), medians));
        }
        let outcomes = rounds.outcomes(client, probe);
        if outcomes[0] != outcomes[1] {
            all.push((format!("{client} {probe}: outcome"), outcomes.map(str::to_owned)));
        }
    }
    all
}

/// Formats the main tables.
pub(super) fn summary(rows: &[Row], round_count: usize) -> String {
    format!(
        "Each cell is kvraft / etcd, and each time is the median of {round_count} rounds. \
         In bold cells, kvraft is later by more than the noise.\n\n{}\n\
         Seconds until the client works again:\n\n{}\n\
         Seconds until its first response, which is an error or a success:\n\n{}\n\
         The usual outcome, where the systems differ:\n\n{}",
        verdicts(rows),
        times(rows, RECOVERY),
        times(rows, RESPONSE),
        different_outcomes(rows),
    )
}

/// Formats one line for each cell, with its outcomes and the ranges of its times.
pub(super) fn details(rows: &[Row]) -> String {
    let names = MEASURES.map(|measure| format!("{}, s", measure.name));
    let mut table = header(&["outage", "client", "probe", "outcome"], &names);
    for (label, rounds) in rows {
        for (client, probe) in series() {
            let outcomes = rounds.outcomes(client, probe).join(" / ");
            let times = MEASURES.map(|it| rounds.compare(client, probe, it).detailed_cell());
            table += &line(&[label, client, probe, &outcomes, &times.join(" | ")]);
        }
    }
    table
}

fn verdicts(rows: &[Row]) -> String {
    let ttls = rows.first().map(|(_, rounds)| rounds.lease_losses()).unwrap_or_default();
    let mut names = vec![FAILED_REQUESTS.to_owned(), "eager puts work again, s".to_owned()];
    names.extend(ttls.keys().map(|ttl| format!("losses of a {ttl} s lease")));
    let mut table = header(&["outage", "verdict"], &names);
    for (label, rounds) in rows {
        let verdict = if rounds.failures().is_empty() { "ok" } else { "FAILED" };
        let mut cells = vec![failed_requests(rounds).join(" / ")];
        cells.push(rounds.compare(EAGER, "put", RECOVERY).cell(2));
        let losses = rounds.lease_losses().into_values();
        cells.extend(losses.map(|[kvraft, etcd]| format!("{kvraft} / {etcd}")));
        table += &line(&[label, verdict, &cells.join(" | ")]);
    }
    table
}

fn times(rows: &[Row], measure: Measure) -> String {
    let mut table = header(&["outage", "client"], &PROBES.map(str::to_owned));
    for (label, rounds) in rows {
        for (label, client) in [(label.as_str(), CONNECTED), ("", NEW)] {
            let cells = PROBES.map(|probe| rounds.compare(client, probe, measure).cell(1));
            table += &line(&[label, client, &cells.join(" | ")]);
        }
    }
    table
}

/// Lists the probes with the same pair of outcomes in one line.
fn different_outcomes(rows: &[Row]) -> String {
    let mut table = header(&["outage", "probes", "kvraft", "etcd"], &[]);
    for (label, rounds) in rows {
        let mut groups: Vec<([&str; 2], Vec<String>)> = Vec::new();
        for probe in PROBES {
            let [connected, new] = [CONNECTED, NEW].map(|client| rounds.outcomes(client, probe));
            let entries = if connected == new {
                vec![(new, probe.to_owned())]
            } else {
                vec![
                    (connected, format!("{probe} ({CONNECTED})")),
                    (new, format!("{probe} ({NEW})")),
                ]
            };
            for (outcomes, name) in entries.into_iter().filter(|([a, b], _)| a != b) {
                match groups.iter_mut().find(|group| group.0 == outcomes) {
                    Some((_, names)) => names.push(name),
                    None => groups.push((outcomes, vec![name])),
                }
            }
        }
        for ([kvraft, etcd], names) in groups {
            table += &line(&[label, &names.join(", "), kvraft, etcd]);
        }
    }
    table
}

fn header(texts: &[&str], numbers: &[String]) -> String {
    let names: Vec<_> = texts.iter().copied().chain(numbers.iter().map(String::as_str)).collect();
    format!("{}|{}{}\n", line(&names), "---|".repeat(texts.len()), "--:|".repeat(numbers.len()))
}

fn line(cells: &[&str]) -> String {
    format!("| {} |\n", cells.join(" | "))
}
