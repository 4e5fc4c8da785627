//! The final report of a sweep, as text or JSON.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use kvraft_base::units::format_size;
use kvraft_sim::{
    Choices,
    sweep::{Distribution, Executor, FaultTotals, SweepOptions, Totals, Verdict},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    SimArgs, activity,
    counters::{self, GROUPS},
    json_of, replay_command,
    shard::Shard,
    threads::Threads,
};

/// A finished sweep.
pub(super) struct Summary<'a> {
    pub(super) args: &'a SimArgs,
    /// The seeds of all shards.
    pub(super) seeds: Range<u64>,
    pub(super) options: SweepOptions<'a>,
    pub(super) totals: &'a Totals,
    pub(super) threads: &'a Threads,
    pub(super) cpu_time: Duration,
    pub(super) is_interrupted: bool,
}

/// The figures of `--stats`.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct Stats {
    events_per_core_second: f64,
    operations_per_core_second: f64,
    pub(super) times_real_time_median: f64,
    pub(super) bytes_per_job: Option<u64>,
}

impl Stats {
    pub(super) fn new(
        events: u64,
        operations: u64,
        cpu_time: Duration,
        times_real_time_median: f64,
        bytes_per_job: Option<u64>,
    ) -> Self {
        let per_core_second = |count| count as f64 / cpu_time.as_secs_f64().max(1e-9);
        Self {
            events_per_core_second: per_core_second(events),
            operations_per_core_second: per_core_second(operations),
            times_real_time_median,
            bytes_per_job,
        }
    }

    pub(super) fn print(&self) {
        println!(
            "per core-second: {:.0} events, {:.0} checked operations",
            self.events_per_core_second, self.operations_per_core_second,
        );
        let median = self.times_real_time_median;
        println!("the median seed ran {median:.0} times as fast as real time");
        if let Some(bytes) = self.bytes_per_job {
            println!("peak memory: {} per job", format_size(bytes));
        }
    }
}

impl Summary<'_> {
    /// Returns the summary as JSON. `--merge` sums the numbers under keys that it does not know, so
    /// any other new key needs a rule there.
    pub(super) fn json(&self) -> Value {
        let totals = self.totals;
        let failures = totals.failures.iter();
        let failures = failures.map(|run| json_of(self.args, self.replay(run.scenario.seed), run));
        let differing =
            totals.differing.iter().map(|(seed, text)| json!({"seed": seed, "first": text}));
        let faults = totals
            .faults
            .iter()
            .map(|(name, fault)| (name, json!({"seeds": fault.seeds, "broken": fault.violations})));
        let per_seed = totals.per_seed.iter().map(|(name, values)| (name, &values.seeds));
        let pairs = totals
            .pairs()
            .into_iter()
            .map(|(state, kind, count)| (format!("{kind} while {state}"), count));
        let mut value = json!({
            "sweep": {
                "seeds": format!("{:?}", self.seeds),
                "servers": self.args.servers,
                "replay": self.replay_template(),
                "version": env!("CARGO_PKG_VERSION"),
            },
            "shard": self.args.shard.unwrap_or(Shard::WHOLE).to_string(),
            "interrupted": self.is_interrupted,
            "seeds": totals.seeds,
            "operations": totals.operations,
            "events": totals.events,
            "virtual_seconds": totals.virtual_time.as_secs_f64(),
            "seconds": self.threads.elapsed().as_secs_f64(),
            "cpu_seconds": self.cpu_time.as_secs_f64(),
            "trace_hash": format!("{:016x}", totals.trace_hash),
            "searched": totals.searched,
            "search_unknown": totals.search_unknown,
            "repeated": totals.repeated,
            "differing": differing.collect::<Vec<_>>(),
            "sometimes": totals.counters().into_iter().collect::<BTreeMap<_, _>>(),
            "exemptions": totals.exemptions().into_iter().collect::<BTreeMap<_, _>>(),
            "per_seed": per_seed.collect::<BTreeMap<_, _>>(),
            "pairs": pairs.collect::<BTreeMap<_, _>>(),
            "never": totals.uncovered(),
            "broken": totals.violations,
            "faults": faults.collect::<BTreeMap<_, _>>(),
            "failures": failures.collect::<Vec<_>>(),
        });
        if self.args.stats {
            value["stats"] = json!(self.stats());
        }
        value
    }

    pub(super) fn print(&self) {
        let totals = self.totals;
        if self.is_interrupted {
            println!("interrupted after {} of {} seeds", totals.seeds, self.options.seed_count);
        }
        print_verdict(totals.verdict(), totals.failures.len(), totals.seeds);
        self.print_failures();
        let is_clean = totals.verdict() == Verdict::Clean;
        if is_clean {
            activity::print_injected(&|name| self.counter(name));
            activity::print_judged(&|name| self.counter(name));
        }
        self.print_counts();
        // The tables would push the story of a failure off the screen.
        if is_clean || self.args.stats {
            self.print_coverage();
        }
        println!("\ntrace hash of all seeds: {:016x}", totals.trace_hash);
        if self.args.stats {
            self.stats().print();
            self.print_activity();
        }
    }

    /// Returns the sum of a coverage counter over all seeds.
    pub(super) fn counter(&self, name: &str) -> u64 {
        let mut counters = self.totals.counters().into_iter();
        counters.find(|(known, _)| *known == name).map_or(0, |(_, count)| count)
    }

    fn print_failures(&self) {
        let totals = self.totals;
        for report in &totals.failures {
            let check = report.violation.as_ref().map_or("", |violation| violation.check.name());
            println!("  {check:<28} {}", self.replay(report.scenario.seed));
        }
        for (seed, text) in &totals.differing {
            println!("  seed {seed}; first event that differs between its runs:\n{text}");
        }
        if totals.faults.values().all(|fault| fault.violations == 0) {
            return;
        }
        println!("\nseeds that broke a rule, out of all seeds whose plan includes the fault:");
        for (fault, FaultTotals { seeds, violations, .. }) in &totals.faults {
            if *violations > 0 {
                println!("  {fault:<28} {violations} of {seeds}");
            }
        }
    }

    fn print_counts(&self) {
        let Totals { operations, events, repeated, searched, search_unknown, .. } = *self.totals;
        println!(
            "\n{operations} operations and {events} events in {:.0} s of virtual time, simulated \
             in {:.1} s",
            self.totals.virtual_time.as_secs_f64(),
            self.threads.elapsed().as_secs_f64(),
        );
        if repeated > 0 && self.totals.differing.is_empty() {
            println!("{} ran twice with identical traces", seeds_of(repeated));
        }
        if searched > 0 {
            let decided = searched - search_unknown;
            println!("{decided} histories were also checked by a linearizability search");
        }
        if search_unknown > 0 {
            println!(
                "{search_unknown} histories exceeded the linearizability search's step limit; \
                 all other checks still ran on them"
            );
        }
    }

    /// Prints, for each kind of event, the number of seeds in which it occurred and an example
    /// seed.
    fn print_coverage(&self) {
        let totals = self.totals;
        let command = self.replay_template();
        println!(
            "\neach line below ends with an example seed; to view its run: {command} --html \
             run.html"
        );
        for (group, lines) in GROUPS {
            let covered =
                |(name, text): &(&str, &'static str)| Some((*text, totals.coverage.get(*name)?));
            let mut lines = lines.iter().filter_map(covered).peekable();
            if lines.peek().is_some() {
                println!("\n{group}");
            }
            for (text, coverage) in lines {
                let share = format!("in {} of {}", coverage.seeds, seeds_of(totals.seeds));
                let (seed, servers) = coverage.example();
                println!("  {text:<53} {share:<22} --seed {seed} -n {servers}");
            }
        }
        let pairs = totals.pairs();
        let seen_count = pairs.iter().filter(|(.., count)| *count > 0).count();
        println!(
            "\n{seen_count} of {} pairs of transient state and request occurred; --json lists all",
            pairs.len()
        );
        let uncovered = totals.uncovered();
        if !uncovered.is_empty() {
            println!("\nevents that occurred in no seed: {}", counters::list(&uncovered));
        }
    }

    /// Prints how much the median seed did, and how often checks were relaxed.
    fn print_activity(&self) {
        let median = |(name, values): (&&str, &Distribution)| {
            format!("{} {}", values.median(), name.replace('_', " "))
        };
        let medians: Vec<_> = self.totals.per_seed.iter().map(median).collect();
        println!("the median seed had {}", medians.join(", "));
        println!("\nexemptions, which docs/internals/simulator.md explains");
        for (name, count) in self.totals.exemptions().into_iter().filter(|(_, count)| *count > 0) {
            println!("  {name:<28} {count}");
        }
    }

    fn stats(&self) -> Stats {
        let Totals { events, operations, .. } = *self.totals;
        let median = self.totals.median_speed().as_secs_f64();
        Stats::new(events, operations, self.cpu_time, median, self.peak_bytes_per_job())
    }

    fn replay(&self, seed: u64) -> String {
        replay_command(self.options.choices, seed)
    }

    /// Returns the command that replays a seed, with placeholders for the seed and its servers.
    fn replay_template(&self) -> String {
        let command = replay_command(Choices { servers: Some(0), ..self.options.choices }, 0);
        command.replacen("--seed 0 -n 0", "--seed SEED -n SERVERS", 1)
    }

    /// The peak resident memory of this process divided by the number of threads, if available.
    fn peak_bytes_per_job(&self) -> Option<u64> {
        let status = std::fs::read_to_string("/proc/self/status").ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib * 1_024 / self.threads.count)
    }
}

pub(super) fn print_verdict(verdict: Verdict, failed_count: usize, seed_count: u64) {
    let seeds = seeds_of(seed_count);
    match verdict {
        Verdict::Clean => println!("clean: no rule was broken in {seeds}"),
        Verdict::Nondeterministic => {
            println!("NOT DETERMINISTIC: no rule was broken, but two runs of one seed differed");
        }
        Verdict::Violated => println!("BROKEN: {failed_count} of {seeds} broke a rule"),
    }
}

fn seeds_of(count: u64) -> String {
    format!("{count} seed{}", if count == 1 { "" } else { "s" })
}
