//! Warnings about options that have no effect. They are not errors, so that scripts keep working.

use kvraft_sim::Choices;

use super::{
    FAILURE_COUNT_MAX, SEED_SECONDS_MAX, SLOW_SECONDS, SimArgs,
    activity::{Counter, has_occurred},
    example::Example,
};

/// Warns about each option that the other options make ineffective.
pub(super) fn warn_of_options(args: &SimArgs) {
    let check = |is_ignored: bool, condition: &str, options: &[(&str, bool)]| {
        for (option, is_set) in options {
            if is_ignored && *is_set {
                warn(args, &format!("{option} has no effect {condition}"));
            }
        }
    };
    let is_sweep = args.seeds.is_some();
    let slow_seconds = ("--slow-seconds", args.slow_seconds != SLOW_SECONDS);
    let ops_max = ("--ops-max", args.ops_max != Choices::default().ops_max);
    let trace_dir = ("--trace-dir", args.trace_dir.is_some());
    let of_sweeps = [
        ("--seed-seconds-max", args.seed_seconds_max != SEED_SECONDS_MAX),
        ("--max-fail", args.max_fail != FAILURE_COUNT_MAX),
        slow_seconds,
    ];
    check(!is_sweep, "without --seeds", &of_sweeps);
    let jobs = ("--jobs", args.jobs.is_some());
    check(!is_sweep && !args.shrink, "without --seeds or --shrink", &[jobs]);
    check(args.json && is_sweep, "with --json", &[slow_seconds]);
    check(args.json && args.plan.is_none(), "with --json", &[("--trace", args.trace)]);
    check(args.ui, "with --ui", &[trace_dir]);
    check(args.is_calm(), "with --ui, unless --clients is set", &[ops_max]);
    let of_draws = [
        ("--servers", args.servers.is_some()),
        ("--clients", args.clients.is_some()),
        ("--seconds", args.seconds.is_some()),
        ("--profile", args.profile.is_some()),
        ("--faults", args.faults.is_some()),
        ops_max,
    ];
    check(args.example.is_some(), "with --example", &of_draws);
    let history = ("--history", args.history.is_some());
    let write_plan = ("--write-plan", args.write_plan.is_some());
    let is_recording = args.example == Some(Example::TwoLeaders);
    check(is_recording, "with the example two-leaders", &[history, write_plan, trace_dir]);

    let faults = args.choices(None, 0).faults;
    for kind in faults.off.iter().filter(|kind| !faults.profile.kinds().has(*kind)) {
        let profile = faults.profile;
        warn(args, &format!("excluding {kind} has no effect: the profile {profile} lacks it"));
    }
}

/// Warns about each fault that the user asked for, and that a clean run or sweep never had.
pub(super) fn warn_of_absent_faults(args: &SimArgs, counter: Counter<'_>) {
    let requested = args.choices(None, 0).faults.on;
    for kind in requested.iter().filter(|kind| !has_occurred(*kind, counter)) {
        warn(args, &format!("the fault {kind} had no effect; try more seeds, servers or seconds"));
    }
}

fn warn(args: &SimArgs, text: &str) {
    // A container's log mixes both streams, and `--merge` rejects anything but summaries.
    if !(args.json && args.shard.is_some()) {
        eprintln!("warning: {text}");
    }
}
