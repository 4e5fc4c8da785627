//! Compares how soon clusters form and followers catch up.
//!
//! A late step is reported, but fails no row: under slow syncs or long round trips, its time
//! follows from the number of syncs and messages that a system needs for safety.

use std::time::Duration;

use anyhow::Result;

use crate::{
    Measurement, Options,
    cluster::WAIT_TIME_MAX,
    isolation::{Trials, run_rounds},
    readiness::attempt_interval,
    report::{Figures, Run},
    samples::{Comparison, Samples},
    table::Row,
};

const ROUND_COUNT_DEFAULT: usize = 5;

type Step = fn(&Figures) -> Option<Duration>;

const STEPS: [(&str, Step); 2] =
    [("forms", |figures| figures.form_time), ("catches up", |figures| figures.catch_up_time)];

/// Writes the table, and describes each invalid row.
pub(crate) async fn run_table(rows: &[Row], options: &Options) -> Result<Vec<String>> {
    let round_count = options.rounds.map_or(ROUND_COUNT_DEFAULT, usize::from);
    let trials: Vec<_> = rows.iter().map(|row| Trials::new("start", row.name())).collect();
    let results = run_rounds(&trials, round_count, options).await?;
    let mut table = format!(
        "Each cell is kvraft / etcd, as the median and the range of {round_count} rounds. \
         In bold cells, kvraft is later by more than the noise.\n\n\
         | condition | forms, s | catches up, s |\n|---|--:|--:|\n"
    );
    let mut failures = Vec::new();
    let mut behind = Vec::new();
    for (row, pairs) in trials.iter().zip(results) {
        let runs: Vec<_> = match pairs {
            Ok(pairs) => pairs.into_iter().map(|(kvraft, etcd)| Run { kvraft, etcd }).collect(),
            Err(error) => {
                table += &format!("| `{}` | INVALID | INVALID |\n", row.name);
                failures.push(format!("{}: {error:#}", row.name));
                continue;
            }
        };
        let cell = |step| compare(&runs, step).map_or_else(|| "–".into(), |it| it.detailed_cell());
        table += &format!("| `{}` | {} |\n", row.name, STEPS.map(|it| cell(it.1)).join(" | "));
        options.record("starts", &row.name, &measurements(&runs))?;
        let late = late_steps(&runs);
        if late.is_empty() && !options.keep_logs {
            row.remove_logs(options)?;
        }
        behind.extend(late.iter().map(|step| format!("`{}` ({step})", row.name)));
    }
    if !behind.is_empty() {
        table += &format!("\nkvraft is behind etcd in {}.\n", behind.join(", "));
    }
    options.publish("starts.md", &table)?;
    Ok(failures)
}

fn measurements(runs: &[Run]) -> Vec<Measurement> {
    let measure = |(name, step): (&str, Step)| {
        compare(runs, step).map(|comparison| (format!("{name}, s"), comparison.medians(2)))
    };
    STEPS.into_iter().filter_map(measure).collect()
}

/// Names the steps that kvraft completes later than etcd, by more than the noise.
pub(crate) fn late_steps(runs: &[Run]) -> Vec<&'static str> {
    let is_late = |step| compare(runs, step).is_some_and(|it| it.is_behind());
    STEPS.into_iter().filter(|(_, step)| is_late(*step)).map(|(name, _)| name).collect()
}

/// Returns `None` if no system has completed the step. A wait that timed out counts as its limit.
fn compare(runs: &[Run], step: Step) -> Option<Comparison> {
    runs.iter().find_map(|run| step(&run.kvraft).or_else(|| step(&run.etcd)))?;
    let time = |figures| step(figures).unwrap_or(WAIT_TIME_MAX);
    let kvraft = Samples::new(runs.iter().map(|run| time(&run.kvraft)));
    let etcd = Samples::new(runs.iter().map(|run| time(&run.etcd)));
    Some(Comparison { resolution: attempt_interval(kvraft.median()), kvraft, etcd })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures(form_ms: Option<u64>, catch_up_ms: Option<u64>) -> Figures {
        let mut figures = Figures::default();
        figures.form_time = form_ms.map(Duration::from_millis);
        figures.catch_up_time = catch_up_ms.map(Duration::from_millis);
        figures
    }

    #[test]
    fn late_or_missing_step_is_reported_unless_etcd_lacks_it_too() {
        let late = |kvraft, etcd| late_steps(&[Run { kvraft, etcd }]);
        let etcd = || figures(Some(1000), Some(100));
        assert!(late(figures(Some(1010), Some(110)), etcd()).is_empty());
        assert_eq!(late(figures(Some(1100), Some(50)), etcd()), ["forms"]);
        assert_eq!(late(figures(Some(500), None), etcd()), ["catches up"]);
        assert!(late(figures(Some(500), None), figures(Some(500), None)).is_empty());
    }
}
