//! Runs many cases at once, each in a child process, and sums up their reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    num::NonZeroUsize,
    process::{Command, Stdio},
    time::Instant,
};

use anyhow::{Context as _, Result, ensure};
use kvraft_harness::{isolated, map_parallel, output, remove_folder};
use parking_lot::Mutex;

use crate::{
    Options,
    case::{Mutation, Setup},
    pacer::Pacer,
    report::{Report, Violation},
    template,
};

/// The ports that a template's members have stored.
struct Ports {
    first: u16,
    /// Without network namespaces, one case at a time can use them.
    turn: Mutex<()>,
}

#[derive(Default)]
struct Totals {
    failed_count: usize,
    /// The number of cases with each event.
    events: BTreeMap<String, usize>,
    /// The seeds with each violation.
    violations: BTreeMap<Violation, BTreeSet<u64>>,
}

pub(crate) fn run(options: &Options, seeds: &[u64], jobs: NonZeroUsize) -> Result<()> {
    let start = Instant::now();
    if options.no_namespaces {
        println!("without namespaces, a large disk-reserve stands in for each full volume");
    } else {
        output(&mut isolated("true".as_ref()))
            .context("cannot create namespaces: allow user namespaces, or add --no-namespaces")?;
    }
    let templates = build_templates(options, seeds)?;
    println!("templates: {}, after {:.0?}", templates.len(), start.elapsed());

    let totals = Mutex::new(Totals::default());
    let pacer = Pacer::default();
    map_parallel(seeds, jobs, |&seed| {
        let ports = &templates[&options.case(seed).setup];
        let _turn = options.no_namespaces.then(|| ports.turn.lock());
        let report = pacer.run(|| run_case(options, seed, ports.first));
        let report = report.unwrap_or_else(|error| Report {
            violations: [(Violation::Aborted, format!("{error:#}"))].into(),
            ..Report::default()
        });
        totals.lock().add(options, seed, report);
    });

    let Totals { failed_count, events, violations } = totals.into_inner();
    events.iter().for_each(|(event, count)| println!("{count:>6} {event}"));
    for (violation, seeds) in violations {
        let first: Vec<_> = seeds.iter().take(12).collect();
        println!("{:>6} FAILED with {violation:?}, first in seeds {first:?}", seeds.len());
    }
    let count = seeds.len();
    ensure!(failed_count == 0, "{failed_count} of {count} cases failed");
    println!("{count} cases passed in {:.0?}", start.elapsed());
    Ok(())
}

fn build_templates(options: &Options, seeds: &[u64]) -> Result<BTreeMap<Setup, Ports>> {
    let cases: Vec<_> = seeds.iter().map(|seed| options.case(*seed)).collect();
    let setups: BTreeSet<_> = cases.iter().map(|case| case.setup).collect();
    let build = |setup| {
        let has_twin =
            cases.iter().any(|it| it.setup == setup && it.mutation == Mutation::ForeignCluster);
        let first = template::build(options, setup, has_twin);
        let first =
            first.with_context(|| template::folder(options, setup).display().to_string())?;
        Ok((setup, Ports { first, turn: Mutex::new(()) }))
    };
    map_parallel(setups.iter().copied(), setups.len(), build).into_iter().collect()
}

fn run_case(options: &Options, seed: u64, first_port: u16) -> Result<Report> {
    let folder = options.case_folder(seed);
    remove_folder(&folder)?;
    fs::create_dir_all(&folder)?;
    let program = std::env::current_exe()?;
    let mut command =
        if options.no_namespaces { Command::new(program) } else { isolated(&program) };
    command.args(["case", &seed.to_string(), &first_port.to_string()]);
    command.arg("--kvraft").arg(&options.kvraft).arg("--out").arg(&options.out);
    command.args(["--timeout", &options.timeout.to_string()]);
    command.args(options.no_namespaces.then_some("--no-namespaces"));
    command.args(options.keep.then_some("--keep"));
    let transcript = folder.join("steps.log");
    let output = command.stdin(Stdio::null()).stderr(File::create(&transcript)?).output()?;
    ensure!(output.status.success(), "{}", fs::read_to_string(transcript)?.trim());
    let report: Report = serde_json::from_slice(&output.stdout)?;
    if report.violations.is_empty() && !options.keep {
        remove_folder(&folder)?;
    }
    Ok(report)
}

impl Totals {
    /// Adds a report, and prints it if the case has failed.
    fn add(&mut self, options: &Options, seed: u64, report: Report) {
        for event in report.events {
            *self.events.entry(event).or_default() += 1;
        }
        if report.violations.is_empty() {
            return;
        }
        self.failed_count += 1;
        println!("seed {seed} FAILED: {}", options.case(seed));
        for (violation, detail) in report.violations {
            println!("  {violation:?}: {detail}");
            self.violations.entry(violation).or_default().insert(seed);
        }
        let mode = if options.no_namespaces { " --no-namespaces" } else { "" };
        let program = options.kvraft.display();
        println!("  files: {}", options.case_folder(seed).display());
        println!("  repeat: cargo xtask damage --kvraft {program} --seeds {seed} --keep{mode}");
    }
}
