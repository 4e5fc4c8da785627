//! The watchdog's accounting, tested directly because a run takes a minute to reach its limits.

#[path = "../../src/kernel/usage.rs"]
mod usage;

use std::{
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

#[test]
fn only_the_cpu_time_of_one_burst_makes_it_overdue() {
    let mut burst = usage::Burst::default();
    for _ in 0..3 {
        burst.end();
        (0..600_000).for_each(|_| burst.add_yield());
        burst.charge(Duration::from_secs(30));
        assert!(burst.is_long());
        assert!(!burst.is_overdue());
    }
    burst.charge(Duration::from_secs(30));
    assert!(burst.is_overdue());
}

#[test]
fn process_that_reads_a_pipe_is_blocked_until_it_is_stopped() {
    let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let tasks = format!("/proc/{}/task", child.id());
    let started = Instant::now();
    while !usage::is_blocked(&tasks).unwrap() {
        assert!(started.elapsed().as_secs() < 120);
        thread::yield_now();
    }
    let pid = Pid::from_child(&child);
    kill_process(pid, Signal::STOP).unwrap();
    waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
    let is_blocked = usage::is_blocked(&tasks);
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(is_blocked, Ok(false));
}
