//! The text report of a sweep: the verdict, the coverage and the failures.

use std::time::Duration;

use kvraft_sim::Choices;

use super::{Totals, words::GROUPS};
use crate::testing::sim::replay_command;

/// The parameters and duration of a sweep.
pub(in crate::testing::sim) struct Asked {
    pub(in crate::testing::sim) choices: Choices,
    /// Number of seeds requested.
    pub(in crate::testing::sim) seeds: u64,
    /// Whether the user interrupted the sweep.
    pub(in crate::testing::sim) is_interrupted: bool,
    pub(in crate::testing::sim) took: Duration,
}

impl Totals {
    pub(in crate::testing::sim) fn print(&self, asked: &Asked) {
        self.print_verdict(asked);
        self.print_failures(asked.choices);
        self.print_extent(asked.took);
        self.print_groups(asked.choices);
        let never = self.never();
        if !never.is_empty() {
            println!("\ndid not happen, and so was not tested: {}", never.join(", "));
        }
        println!("\ntrace hash of all seeds: {:016x}", self.trace_hash);
    }

    fn print_verdict(&self, asked: &Asked) {
        let seeds = self.seeds;
        if asked.is_interrupted {
            println!("interrupted after {seeds} of {} seeds", asked.seeds);
        }
        match (self.failures.len(), self.differing.len()) {
            (0, 0) => println!("clean: no rule was broken in {}", seeds_of(seeds)),
            (0, _) => println!("NOT DETERMINISTIC: no rule was broken, but a second run differed"),
            (broken, _) => println!("BROKEN: {broken} of {} broke a rule", seeds_of(seeds)),
        }
    }

    fn print_failures(&self, choices: Choices) {
        for report in &self.failures {
            let check = report.violation.as_ref().map_or("", |violation| violation.check.name());
            println!("  {check:<28} {}", replay_command(choices, report.scenario.seed));
        }
        for (seed, text) in &self.differing {
            println!("  seed {seed}; the first event that differs:\n{text}");
        }
        if self.failures.is_empty() {
            return;
        }
        println!("\nfaults in their plans, and how many seeds with that fault broke a rule:");
        for (fault, (seeds, broken)) in &self.faults {
            if 0 < *broken {
                println!("  {fault:<28} {broken} of {seeds}");
            }
        }
    }

    fn print_extent(&self, took: Duration) {
        println!(
            "\n{} operations and {} events in {:.0} s of virtual time, simulated in {:.1} s",
            self.operations,
            self.events,
            self.virtual_time.as_secs_f64(),
            took.as_secs_f64(),
        );
        if 0 < self.repeated && self.differing.is_empty() {
            println!("{} ran twice, and were the same again", seeds_of(self.repeated));
        }
        if 0 < self.searched {
            let judged = self.searched - self.search_unknown;
            println!("{judged} histories were also searched for a linear order of operations");
        }
        if 0 < self.search_unknown {
            let left = self.search_unknown;
            println!("{left} more are too long for that search; other checks have judged them");
        }
    }

    /// Prints each kind of event with its number of seeds and a short example run.
    fn print_groups(&self, choices: Choices) {
        println!("\nto see what a line tells of: {} --html run.html", open_command(choices));
        for (group, lines) in GROUPS {
            let lines = lines.iter().filter_map(|line| Some((line, self.seen.get(line.name)?)));
            let mut lines = lines.peekable();
            if lines.peek().is_some() {
                println!("\n{group}");
            }
            for (line, seen) in lines {
                let share = format!("in {} of {}", seen.seeds, seeds_of(self.seeds));
                let (_, _, seed, servers) = seen.best;
                println!("  {:<53} {share:<22} --seed {seed} -n {servers}", line.words);
            }
        }
    }
}

fn seeds_of(count: u64) -> String {
    format!("{count} seed{}", if count == 1 { "" } else { "s" })
}

/// The replay command, with placeholders for the seed and the number of servers.
fn open_command(choices: Choices) -> String {
    let command = replay_command(Choices { servers: Some(0), ..choices }, 0);
    command.replacen("--seed 0 -n 0", "--seed SEED -n SERVERS", 1)
}
