//! Runs the checked load under each row of conditions, and repeats a row until it has a verdict.

use std::fs;

use anyhow::Result;
use futures::{StreamExt as _, stream};

use crate::{
    Options,
    isolation::Trials,
    report::{HEADER, Run, verdict},
    table::Row,
};

/// Writes the table, and describes each failed row.
pub(crate) async fn run_table(rows: &[Row], options: &Options) -> Result<Vec<String>> {
    let results = stream::iter(rows.iter().enumerate()).map(async |(index, row)| {
        let (line, failure) = run_row(*row, options).await;
        eprintln!("{line}");
        (index, line, failure.map(|failure| format!("{}: {failure}", row.name())))
    });
    let mut results: Vec<_> = results.buffer_unordered(options.jobs.get()).collect().await;
    results.sort();
    let lines: String = results.iter().map(|(_, line, _)| format!("{line}\n")).collect();
    options.publish("table.md", &format!("Each cell is kvraft / etcd.\n\n{HEADER}\n{lines}"))?;
    Ok(results.into_iter().filter_map(|(_, _, failure)| failure).collect())
}

/// Returns a row's line in the table, which shows its last run, and the cause if it failed.
async fn run_row(row: Row, options: &Options) -> (String, Option<String>) {
    match repeat(row, options).await {
        Ok((run, Ok(()))) => (run.line(&row.name(), "ok"), None),
        Ok((run, Err(failure))) => (run.line(&row.name(), "FAILED"), Some(failure)),
        Err(error) => {
            let line = format!("| `{}` | | | | | | | | INVALID |", row.name());
            (line, Some(format!("{error:#}")))
        }
    }
}

async fn repeat(row: Row, options: &Options) -> Result<(Run, Result<(), String>)> {
    let trials = Trials::new("load", row.name());
    trials.remove_logs(options)?;
    let root = options.out.join(row.name());
    let mut runs = Vec::new();
    loop {
        let directory = root.join(format!("run-{}", runs.len() + 1));
        let (kvraft, etcd) = trials.run_pair(&options.servers, &directory).await?;
        let run = Run { kvraft, etcd };
        if run.is_clean() && !options.keep_logs {
            fs::remove_dir_all(if runs.is_empty() { &root } else { &directory })?;
        }
        runs.push(run.clone());
        if let Some(verdict) = verdict(&runs) {
            options.record("conditions", &row.name(), &run.measurements())?;
            return Ok((run, verdict));
        }
    }
}
