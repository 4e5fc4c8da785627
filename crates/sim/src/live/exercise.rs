//! The run of a lesson's exercise: an idle cluster, whose only requests are the user's puts.
//!
//! The page sends all of the user's moves in one command, and they become the run's plan. They may
//! come from a link, and so are untrusted. A put has its own client, so that it does not wait for
//! an earlier one.

use std::time::Duration;

use kvraft_base::Instant;
use serde_json::Value;

use super::{calm::SETTINGS, targets::absent_server};
use crate::{
    plan::{CLIENT_MAX, TimedFault},
    run::{Live, Scenario},
};

pub(crate) struct Exercise {
    seed: u64,
    servers: u64,
    /// The time and the server of each put, in time order. The Nth put sets `x` to N.
    puts: Vec<(Duration, u64)>,
}

impl Exercise {
    /// Plays the `moves` of a command up to its time `at`, with the seed and the number of servers
    /// of `scenario`. A move has a time `at`, and either a `fault` or the server of a `put`.
    pub(crate) fn play(scenario: &Scenario, command: &Value) -> Result<(Self, Live), String> {
        let servers = scenario.config.servers;
        let mut puts = Vec::new();
        let mut faults = Vec::new();
        for item in command["moves"].as_array().ok_or("the command needs a list in `moves`")? {
            let time = time_of(item)?;
            if let Some(text) = item["fault"].as_str() {
                faults.push(TimedFault { at: Instant::ZERO + time, fault: text.parse()? });
                continue;
            }
            let server = item["put"].as_u64().ok_or("a move needs a `fault` or a `put`")?;
            if !(1..=servers).contains(&server) {
                return Err(format!("there is no server {server}"));
            }
            puts.push((time, server));
        }
        if puts.len() as u64 > CLIENT_MAX {
            return Err(format!("a run has at most {CLIENT_MAX} puts"));
        }
        puts.sort_by_key(|(time, _)| *time);

        let exercise = Self { seed: scenario.seed, servers, puts };
        let mut live = Live::with_injected(exercise.scenario()?, faults)?;
        let planned = live.scenario();
        let absent = live.done().iter().find_map(|timed| absent_server(&planned, &timed.fault));
        if let Some(message) = absent {
            return Err(message);
        }
        live.run_until(time_of(command)?, u64::MAX);
        Ok((exercise, live))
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

fn time_of(item: &Value) -> Result<Duration, String> {
    let nanos = item["at"].as_u64().ok_or("`at` must be a time in nanoseconds")?;
    Ok(Duration::from_nanos(nanos))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::live::calm_scenario;

    const SECOND_NS: u64 = 1_000_000_000;

    fn play(moves: &[Value], until_ns: u64) -> Result<(Exercise, Live), String> {
        Exercise::play(&calm_scenario(7, 3), &json!({ "moves": moves, "at": until_ns }))
    }

    fn timeline(live: &Live) -> Vec<(u64, String)> {
        live.recorded().events.iter().map(|event| (event.at, event.kind.to_string())).collect()
    }

    #[test]
    fn move_keeps_the_past_and_is_undone_by_a_rewind() {
        let crash = json!({ "at": SECOND_NS, "fault": "crash 3" });
        let put = json!({ "at": 2 * SECOND_NS + 1, "put": 2 });
        let (_, before_put) = play(std::slice::from_ref(&crash), 2 * SECOND_NS).unwrap();
        let past = timeline(&before_put);
        assert!(past.contains(&(SECOND_NS, "Crash".to_owned())));

        let (mut exercise, mut live) = play(&[crash, put], 3 * SECOND_NS).unwrap();
        let present = timeline(&live);
        assert_eq!(present[..past.len()], past);
        assert_eq!(present[past.len()], (2 * SECOND_NS + 1, "Request".to_owned()));
        assert!(live.recorded().operations[0].answer.starts_with("done"));

        live = exercise.replay(&live, Duration::from_secs(2)).unwrap();
        assert_eq!(timeline(&live), past);
        live.run_until(Duration::from_secs(3), u64::MAX);
        assert!(live.recorded().operations.is_empty());
        assert!(exercise.replay(&live, Duration::from_millis(500)).unwrap().done().is_empty());
    }

    #[test]
    fn invalid_moves_are_rejected() {
        for (moves, expected) in [
            (vec![json!({ "at": 1, "put": 4 })], "there is no server 4"),
            (vec![json!({ "at": 1, "fault": "crash 4" })], "no server 4"),
            (vec![json!({ "at": 1, "fault": "crsh 1" })], "crsh"),
            (vec![json!({ "at": -1, "put": 1 })], "`at` must be a time"),
            (vec![json!({ "at": 1 })], "a move needs"),
            (vec![json!({ "at": 1, "put": 1 }); 65], "a run has at most 64 puts"),
        ] {
            let error = play(&moves, SECOND_NS).err().expect(expected);
            assert!(error.contains(expected), "{error}");
        }
    }
}
