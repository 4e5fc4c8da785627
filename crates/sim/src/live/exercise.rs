//! The run of a lesson's exercise: an idle cluster, whose only requests are the user's puts.
//!
//! Like a fault, each put becomes a part of the plan, and the run is replayed with it. A put has
//! its own client, so that it does not wait for an earlier one.

use std::time::Duration;

use kvraft_base::Instant;

use super::calm::SETTINGS;
use crate::{
    plan::CLIENT_MAX,
    run::{Live, Scenario},
};

/// Orders a put after all events that have been shown.
const PUT_DELAY: Duration = Duration::from_nanos(1);

pub(crate) struct Exercise {
    seed: u64,
    servers: u64,
    /// The time and the server of each put, in time order. The Nth put sets `x` to N.
    puts: Vec<(Duration, u64)>,
}

impl Exercise {
    /// Creates an exercise with the seed and the number of servers of `scenario`.
    pub(crate) fn new(scenario: &Scenario) -> Self {
        Self { seed: scenario.seed, servers: scenario.config.servers, puts: Vec::new() }
    }

    /// Returns the run at its start, without faults.
    pub(crate) fn start(&self) -> Result<Live, String> {
        Live::new(self.scenario()?)
    }

    /// Returns `live` just after a client has sent the next put to `server`.
    pub(crate) fn put(&mut self, live: &Live, server: u64) -> Result<Live, String> {
        if live.ending().is_some() {
            return Err("the run has ended".to_owned());
        }
        if !(1..=self.servers).contains(&server) {
            return Err(format!("there is no server {server}"));
        }
        if self.puts.len() as u64 >= CLIENT_MAX {
            return Err(format!("a run has at most {CLIENT_MAX} puts"));
        }
        let time = live.now() + PUT_DELAY;
        self.puts.push((time, server));
        self.replay(live, time)
    }

    /// Returns `live` at `time`, without the later puts and faults.
    pub(crate) fn replay(&mut self, live: &Live, time: Duration) -> Result<Live, String> {
        self.puts.retain(|(sent, _)| *sent <= time);
        let faults = live.done().iter().filter(|fault| fault.at <= Instant::ZERO + time);
        let mut replayed = Live::with_injected(self.scenario()?, faults.cloned().collect())?;
        replayed.run_until(time, u64::MAX);
        Ok(replayed)
    }

    fn scenario(&self) -> Result<Scenario, String> {
        let Self { seed, servers, puts } = self;
        let mut lines = vec![format!("seed {seed}\nset servers {servers}\n{SETTINGS}")];
        for (number, (time, server)) in (1_u64..).zip(puts) {
            let seconds = format!("{}.{:09}s", time.as_secs(), time.subsec_nanos());
            lines.push(format!("client {number} home {server} pinned"));
            lines.push(format!("client {number} after {seconds} put x {number}"));
        }
        lines.join("\n").parse().map_err(|error| format!("the plan is invalid: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn start() -> (Exercise, Live) {
        let exercise = Exercise { seed: 7, servers: 3, puts: Vec::new() };
        let mut live = exercise.start().unwrap();
        live.run_until(SECOND, u64::MAX);
        (exercise, live)
    }

    fn timeline(live: &Live) -> Vec<(u64, String)> {
        live.recorded().events.iter().map(|event| (event.at, event.kind.to_string())).collect()
    }

    #[test]
    fn put_keeps_the_past_and_is_undone_by_a_rewind() {
        let (mut exercise, mut live) = start();
        live.inject("crash 3".parse().unwrap()).unwrap();
        live.run_until(SECOND * 2, u64::MAX);
        let past = timeline(&live);
        let before_put = live.now();

        live = exercise.put(&live, 2).unwrap();
        let present = timeline(&live);
        assert_eq!(present[..past.len()], past);
        assert_eq!(present[past.len()].1, "Request");
        live.run_until(SECOND * 3, u64::MAX);
        assert!(live.recorded().operations[0].answer.starts_with("done"));

        live = exercise.replay(&live, before_put).unwrap();
        assert_eq!(timeline(&live), past);
        live.run_until(SECOND * 3, u64::MAX);
        assert!(live.recorded().operations.is_empty());
        assert!(exercise.replay(&live, SECOND / 2).unwrap().done().is_empty());
    }

    #[test]
    fn invalid_put_is_rejected_and_not_kept() {
        let (mut exercise, live) = start();
        assert_eq!(exercise.put(&live, 4).err().unwrap(), "there is no server 4");
        assert!(exercise.puts.is_empty());
        exercise.puts = (0..CLIENT_MAX).map(|_| (SECOND, 1)).collect();
        assert_eq!(exercise.put(&live, 1).err().unwrap(), "a run has at most 64 puts");
    }
}
