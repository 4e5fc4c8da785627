//! Times each feature through the interface that users call, beside etcd where it has the feature.
//!
//! Each figure is from one run. GNU `time` measures the client, with a resolution of 10 ms. Its
//! figures include the shell and the other programs of a row's script.

mod deployment;
mod table;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{self, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use self::deployment::{Deployment, System, Usage};
use self::table::{Row, SCENARIOS, Scenario};
use super::setup::{Setup, SetupOptions};
use crate::conformance::Go;

const HEAD: &str = "\
CPU seconds of the client + the servers. MiB is the client's peak at ten times the size.

| row | usual size | kvraft | etcd | kvraft, 10× | etcd, 10× | MiB, kvraft | MiB, etcd |
|---|---|--:|--:|--:|--:|--:|--:|";

/// Options for the benchmark of commands and APIs.
#[derive(clap::Args)]
pub(crate) struct InterfacesOptions {
    /// Run only these rows, as named in the table's first column
    rows: Vec<String>,
    #[command(flatten)]
    setup: SetupOptions,
}

/// Measures both systems, and prints markdown.
///
/// # Errors
/// When a server does not start, or a script fails.
pub(crate) fn bench_interfaces(root: &Path, options: &InterfacesOptions) -> Result<()> {
    let scenarios = select(&options.rows)?;
    let mut setup = Setup::build(root, &options.setup)?;
    let programs = link_programs(root, &setup)?;
    println!("\n{HEAD}");
    for (scenario, rows) in scenarios {
        let mut run = |system, factor| {
            measure(&mut setup, programs.path(), scenario, rows, system, factor * scenario.count)
        };
        let usual = [run(System::Kvraft, 1)?, run(System::Etcd, 1)?];
        let large = [run(System::Kvraft, 10)?, run(System::Etcd, 10)?];
        for (at, row) in rows.iter().enumerate() {
            let times = usual.iter().chain(&large).map(|run| run[at].map(Usage::format_times));
            let peaks = large.iter().map(|run| run[at].map(Usage::format_peak));
            let cells: Vec<_> = times.chain(peaks).map(Option::unwrap_or_default).collect();
            let Scenario { count, unit, .. } = scenario;
            println!("| `{}` | {count} {unit} | {} |", row.name, cells.join(" | "));
        }
    }
    Ok(())
}

/// Returns each scenario's rows up to the last one in `names`, because a row may need the results
/// of earlier ones. Without names, returns all rows.
fn select(names: &[String]) -> Result<Vec<(&'static Scenario, &'static [Row])>> {
    let known: Vec<_> = SCENARIOS.iter().flat_map(|it| it.rows).map(|row| row.name).collect();
    for name in names {
        ensure!(known.contains(&&**name), "unknown row {name}: choose from {}", known.join(", "));
    }
    let is_named = |row: &Row| names.is_empty() || names.iter().any(|name| name == row.name);
    let needed = |scenario: &'static Scenario| {
        let last = scenario.rows.iter().rposition(is_named)?;
        Some((scenario, &scenario.rows[..=last]))
    };
    Ok(SCENARIOS.iter().filter_map(needed).collect())
}

/// Returns a directory with the programs that the scripts call. `etcdctl` and `etcdutl` are those
/// beside etcd if it has any, and otherwise those of `tests/conformance/go.mod`.
fn link_programs(root: &Path, setup: &Setup) -> Result<TempDir> {
    let go = Go::find(root)?;
    let beside_etcd = |name| Some(setup.etcd.with_file_name(name)).filter(|file| file.is_file());
    let programs: [(&str, PathBuf); 4] = [
        ("kvraft", setup.kvraft.clone()),
        ("client", go.tool("interfaces", "./interfaces")?),
        ("etcdctl", beside_etcd("etcdctl").map_or_else(|| go.etcdctl(), Ok)?),
        ("etcdutl", beside_etcd("etcdutl").map_or_else(|| go.etcdutl(), Ok)?),
    ];
    let folder = setup.create_folder()?;
    for (name, program) in programs {
        symlink(path::absolute(program)?, folder.path().join(name))?;
    }
    Ok(folder)
}

/// Runs `rows` on new servers. A row has no result if the system lacks its feature.
fn measure(
    setup: &mut Setup,
    programs: &Path,
    scenario: &Scenario,
    rows: &[Row],
    system: System,
    count: u32,
) -> Result<Vec<Option<Usage>>> {
    if rows.iter().all(|row| row.script(system).is_none()) {
        return Ok(vec![None; rows.len()]);
    }
    let folder = setup.create_folder()?;
    let path = fs::canonicalize(folder.path())?;
    let deployment = Deployment::start(setup, scenario.servers, system, &path, programs)?;
    if let Some(script) = scenario.preparation {
        deployment.run(script, count)?;
    }
    let run = |row: &Row| {
        let usage = row.script(system).map(|script| deployment.run(script, count));
        usage.transpose().with_context(|| format!("{} with {system:?}", row.name))
    };
    rows.iter().map(run).collect()
}

#[cfg(test)]
mod tests {
    use super::select;

    #[test]
    fn named_row_runs_after_the_earlier_rows_of_its_scenario() {
        let selected = select(&["trace-check".to_owned()]).unwrap();
        let names: Vec<_> = selected.iter().flat_map(|it| it.1).map(|row| row.name).collect();
        assert_eq!(names, ["traced", "trace-check"]);
        let error = select(&["trace".to_owned()]).err().unwrap().to_string();
        assert!(error.starts_with("unknown row trace: choose from "), "{error}");
    }
}
