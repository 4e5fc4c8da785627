//! Runs searches in sequence and prints their results.
//!
//! Exits with 0 if all were exhausted without a violation, with 100 and the rule's name if a rule
//! was violated, and with 101 if a search timed out.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use kvraft_raft_model::{Bounds, Order, Search, explore};

/// Bounded model checking of the production Raft implementation.
#[derive(Parser)]
#[command(name = "raft-model")]
struct Arguments {
    /// The list of searches to run
    #[arg(long, value_enum, default_value_t = List::Small)]
    list: List,
    /// Bounds of a single custom search, instead of a list, such as
    /// `terms=3,proposals=1,changes=0,crashes=3,heartbeats=0,writes=1,whole,idle`
    #[arg(long, conflicts_with = "list")]
    bounds: Option<String>,
    /// Time limit for each search, in seconds
    #[arg(long, default_value_t = 3600)]
    seconds: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum List {
    /// The searches that the tests run
    Small,
    /// Searches that take minutes to an hour each
    Large,
    /// Breadth-first searches for planted bugs
    Hunt,
}

fn main() -> ExitCode {
    let Arguments { list, bounds, seconds } = Arguments::parse();
    // Silence panic messages, because the model catches assertion failures in production code and
    // reports them as rule violations.
    std::panic::set_hook(Box::new(|_| {}));
    let own = bounds.map(|text| Bounds::parse(&text));
    let (searches, order) = match (list, own) {
        (_, Some(Ok(bounds))) => (vec![Search { name: "custom bounds", bounds }], Order::Depth),
        (_, Some(Err(error))) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
        (List::Small, None) => (Bounds::small(), Order::Depth),
        (List::Large, None) => (Bounds::large(), Order::Depth),
        (List::Hunt, None) => (Bounds::hunt(), Order::Breadth),
    };
    let mut code = ExitCode::SUCCESS;
    for search in searches {
        println!("── {}", search.name);
        let time_limit = Duration::from_secs(seconds);
        let verdict = explore(search.bounds, order, time_limit, |line| println!("{line}"));
        println!("{verdict}");
        if let Some((rule, _)) = &verdict.violated {
            println!("FAIL {}", rule.name());
            return ExitCode::from(EXIT_VIOLATION);
        }
        if !verdict.exhausted {
            code = ExitCode::from(EXIT_TIMEOUT);
        }
    }
    code
}

const EXIT_VIOLATION: u8 = 100;
const EXIT_TIMEOUT: u8 = 101;
