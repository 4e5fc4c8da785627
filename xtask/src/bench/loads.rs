//! Runs the loads of `tests/conformance/bench` against kvraft and etcd, and prints one table.
//!
//! Each load gets a new cluster of each system. The systems take turns, and medians are reported.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::Report;
use super::plot::{Panel, plot};
use super::results::record_results;
use super::setup::{Servers, Setup, SetupOptions, medians};
use crate::conformance::Go;
use crate::run::{json_output, output};

const HEAD: &str = "\
| load | operation | per second | p99, ms | server CPU, µs | memory, MiB | anonymous, MiB | written, bytes | core thread, µs |
|---|---|--:|--:|--:|--:|--:|--:|--:|";

/// The names of the [`Figures`] in the published results.
const MEASURES: [&str; 7] = [
    "per second",
    "p99, ms",
    "server CPU, µs",
    "memory, MiB",
    "anonymous, MiB",
    "written, bytes",
    "core thread, µs",
];

/// The load of `--plot`, and the length of its runs as a multiple of `--seconds`.
const PLOTTED_LOAD: (&str, u64) = ("sustained-put", 10);

const SYNC_COUNT: usize = 201;
const BANDWIDTH_SAMPLE_MIB: u32 = 512;

/// Options for the comparison with etcd.
#[derive(clap::Args)]
pub(crate) struct BenchOptions {
    /// Run only these loads, as named in the table's first column
    loads: Vec<String>,
    /// Length of one run, in seconds
    #[arg(long, default_value_t = 2)]
    seconds: u64,
    /// Runs per system and load; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Connect clients with TLS
    #[arg(long)]
    tls: bool,
    /// Replace the published results of these loads in docs/benchmarks.tsv
    #[arg(long, conflicts_with = "tls")]
    record: bool,
    /// Write a plot of the runs of `sustained-put` to this SVG file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    setup: SetupOptions,
}

/// A row of the table in `tests/conformance/bench/loads.go`.
struct Load {
    name: String,
    description: String,
    /// The load sets the rate, so throughput is not compared.
    is_paced: bool,
}

/// Throughput, p99, CPU time, two peaks of memory, written bytes and core time, as in [`HEAD`].
type Figures = [f64; 7];

/// Measures both systems, and prints markdown.
///
/// # Errors
/// When a server does not start, a request fails, or kvraft is behind etcd in a row.
pub(crate) fn bench(root: &Path, options: &BenchOptions) -> Result<()> {
    let client = Go::find(root)?.tool("bench", "./bench")?;
    let loads = select(&json_output(Command::new(&client).arg("-list"))?, &options.loads)?;
    let has_plotted = loads.iter().any(|load| load.name == PLOTTED_LOAD.0);
    ensure!(has_plotted || options.plot.is_none(), "--plot needs the load {}", PLOTTED_LOAD.0);
    let mut setup = Setup::build(root, &options.setup)?;
    setup.has_tls = options.tls;
    print_limits(&setup)?;
    println!("\nEach cell is kvraft / etcd. CPU, written and core are per operation.\n\n{HEAD}");
    let mut behind = Vec::new();
    for load in loads {
        let systems = [setup.start_kvraft()?, setup.start_etcd()?];
        let mut runs = Vec::new();
        let figures = medians(&systems, options.rounds, |servers| {
            let mut command = Command::new(&client);
            command.args(["-load", &load.name, "-duration", &format!("{}s", options.seconds)]);
            command.arg("-data-dir").arg(&setup.data_dir);
            measure(&mut command, servers).context(servers.name).inspect(|run| runs.push(*run))
        })?;
        if let Some(file) = &options.plot
            && load.name == PLOTTED_LOAD.0
        {
            let image = plot_runs(&runs, options.seconds * PLOTTED_LOAD.1)?;
            std::fs::write(file, image).with_context(|| format!("writing {}", file.display()))?;
        }
        println!("{}", load.row(figures[0], figures[1]));
        if options.record {
            record_results(root, &load.result_lines(figures[0], figures[1]))?;
        }
        if load.is_behind(figures[0], figures[1]) {
            behind.push(load.name);
        }
    }
    ensure!(behind.is_empty(), "kvraft is slower than etcd in: {}", behind.join(", "));
    Ok(())
}

/// Plots consecutive runs of `seconds` each, which alternate between kvraft and etcd.
fn plot_runs(runs: &[Figures], seconds: u64) -> Result<String> {
    let columns = [("puts per second", 0), ("p99, ms", 1), ("anonymous memory, MiB", 4)];
    let panels = columns.map(|(title, column)| Panel {
        title,
        series: [0, 1].map(|system| runs.chunks(2).map(|pair| pair[system][column]).collect()),
    });
    let times = Vec::from_iter((1..=runs.len() as u64 / 2).map(|count| count * seconds));
    Ok(plot("seconds of load", &times, &panels)?)
}

/// Returns the listed loads that are named, or all of them if `names` is empty.
fn select(listed: &Value, names: &[String]) -> Result<Vec<Load>> {
    let parse = |load: &Value| {
        Some(Load {
            name: load["name"].as_str()?.to_owned(),
            description: load["description"].as_str()?.to_owned(),
            is_paced: load["is_paced"].as_bool()?,
        })
    };
    let loads = listed.as_array().and_then(|loads| loads.iter().map(parse).collect());
    let mut loads: Vec<Load> = loads.with_context(|| format!("invalid list of loads: {listed}"))?;
    let known: Vec<&str> = loads.iter().map(|load| load.name.as_str()).collect();
    for name in names {
        ensure!(known.contains(&&**name), "unknown load {name}: choose from {}", known.join(", "));
    }
    loads.retain(|load| names.is_empty() || names.contains(&load.name));
    Ok(loads)
}

fn measure(command: &mut Command, servers: &Servers) -> Result<Figures> {
    let pids: Vec<String> = servers.cluster.pids().iter().map(u32::to_string).collect();
    command.args(["-endpoints", &servers.cluster.endpoints(), "-pids", &pids.join(",")]);
    if let Some(files) = &servers.cluster.certificate {
        command.arg("-cacert").arg(&files.authority);
    }
    let report = Report::parse(&output(command)?)?;
    let operations = report.number("/operations")?;
    Ok([
        report.number("/operations_per_second")?,
        report.number("/latency_us/p99")? / 1_000.0,
        report.number("/servers/cpu_us")? / operations,
        report.number("/servers/peak_kib")? / 1_024.0,
        report.number("/servers/anonymous_kib")? / 1_024.0,
        report.number("/servers/written_bytes")? / operations,
        report.number("/servers/core_us")? / operations,
    ])
}

impl Load {
    fn row(&self, kvraft: Figures, etcd: Figures) -> String {
        let [compared @ .., core] = kvraft;
        let pair = |(ours, theirs)| format!("{} / {}", rounded(ours), rounded(theirs));
        let cells: Vec<String> = compared.into_iter().zip(etcd).map(pair).collect();
        let Self { name, description, .. } = self;
        format!("| `{name}` | {description} | {} | {} |", cells.join(" | "), rounded(core))
    }

    /// Formats the figures as lines of the published results.
    fn result_lines(&self, kvraft: Figures, etcd: Figures) -> String {
        let plain = |figure: f64| rounded(figure).replace(',', "");
        let ours = kvraft.map(plain);
        let mut theirs = etcd.map(plain);
        // etcd has no core thread.
        theirs[MEASURES.len() - 1].clear();
        let line = |at: usize| {
            format!("loads\t{}\t{}\t{}\t{}\n", self.name, MEASURES[at], ours[at], theirs[at])
        };
        (0..MEASURES.len()).map(line).collect()
    }

    fn is_behind(&self, [rate, p99, ..]: Figures, [etcd_rate, etcd_p99, ..]: Figures) -> bool {
        p99 > etcd_p99 || (rate < etcd_rate && !self.is_paced)
    }
}

/// Formats a figure with a decimal place if it is small, and with thousands separators.
pub(super) fn rounded(figure: f64) -> String {
    if figure < 9.95 {
        return format!("{figure:.1}");
    }
    let mut digits = format!("{figure:.0}");
    for at in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(at, ',');
    }
    digits
}

/// Prints the limits that the machine sets for both systems.
fn print_limits(setup: &Setup) -> Result<()> {
    let mut file: File = tempfile::tempfile_in(&setup.data_dir)?;
    let chunk = vec![7; 1 << 20];
    let start = Instant::now();
    (0..BANDWIDTH_SAMPLE_MIB).try_for_each(|_| file.write_all(&chunk))?;
    file.sync_all()?;
    let mib_per_second = f64::from(BANDWIDTH_SAMPLE_MIB) / start.elapsed().as_secs_f64();
    let mut syncs = Vec::new();
    for block in 0..SYNC_COUNT as u64 {
        let start = Instant::now();
        file.write_all_at(&chunk[..4096], block * 4096)?;
        file.sync_data()?;
        syncs.push(start.elapsed());
    }
    syncs.sort_unstable();
    let version = output(Command::new(&setup.etcd).arg("--version"))?;
    println!(
        "{}; {} cores; a synced write of 4 KiB takes {:.2?}; the disk writes \
         {mib_per_second:.0} MiB/s.",
        version.lines().next().unwrap_or_default(),
        std::thread::available_parallelism()?,
        syncs[SYNC_COUNT / 2],
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn listed() -> Value {
        json!([
            {"name": "put", "description": "puts", "is_paced": false},
            {"name": "steady", "description": "200 puts a second", "is_paced": true},
        ])
    }

    #[test]
    fn unknown_load_is_rejected_with_the_known_names() {
        assert_eq!(select(&listed(), &["steady".into()]).unwrap().len(), 1);
        let error = select(&listed(), &["puts".into()]).err().unwrap();
        assert_eq!(error.to_string(), "unknown load puts: choose from put, steady");
    }

    #[test]
    fn row_is_behind_if_p99_or_an_unpaced_rate_is_worse() {
        let loads = select(&listed(), &[]).unwrap();
        let is_behind = |rate, p99| {
            let verdict = |load: &Load| load.is_behind([rate, p99, 0., 0., 0., 0., 0.], [5.; 7]);
            loads.iter().map(verdict).collect::<Vec<_>>()
        };
        assert_eq!(is_behind(5., 5.), [false, false]);
        assert_eq!(is_behind(4., 5.), [true, false]);
        assert_eq!(is_behind(6., 6.), [true, true]);
    }

    #[test]
    fn recorded_figures_are_plain_numbers() {
        let loads = select(&listed(), &[]).unwrap();
        let lines = loads[0].result_lines([1_234.0; 7], [2.0; 7]);
        assert!(lines.starts_with("loads\tput\tper second\t1234\t2.0\n"), "{lines}");
        assert!(lines.ends_with("loads\tput\tcore thread, µs\t1234\t\n"), "{lines}");
    }

    #[test]
    fn figures_are_rounded_and_grouped() {
        let figures = [0.04, 9.94, 9.96, 999.4, 999.6, 1_234_567.0].map(rounded);
        assert_eq!(figures, ["0.0", "9.9", "10", "999", "1,000", "1,234,567"]);
    }
}
