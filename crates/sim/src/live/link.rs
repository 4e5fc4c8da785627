//! Opens the run that a link describes: the default scenario of a seed, with a user's faults
//! and requests.
//!
//! Links are untrusted. The page limits their size, and [`Live`] limits the length of a replay.

use std::time::Duration;

use kvraft_base::Instant;

use super::{Session, absent_server, calm::SECONDS, calm_scenario};
use crate::{
    plan::Plan,
    run::{Live, Scenario},
};

/// The parameters of a link, as unvalidated text.
#[derive(Clone, Copy, Debug)]
pub struct Link<'a> {
    /// The seed of the run.
    pub seed: &'a str,
    /// The number of servers.
    pub servers: &'a str,
    /// Plan lines of the form `at TIME FAULT`, and the lines of the user's clients.
    pub faults: &'a str,
    /// The virtual time in nanoseconds at which the run opens paused, or empty to open it running.
    pub until: &'a str,
}

impl Link<'_> {
    /// Replays the run, at least up to its last fault.
    ///
    /// # Errors
    /// Returns a message that names the invalid parameter.
    pub fn open(self) -> Result<Session, String> {
        let seed = number("seed", self.seed, 0, u64::MAX)?;
        let servers = number("servers", self.servers, 1, 7)?;
        let until = match self.until {
            "" => 0,
            text => number("until", text, 0, u64::MAX)?,
        };
        let plan = parse_interventions(self.faults, servers)?;
        let faults = plan.faults().to_vec();
        let times = faults.iter().map(|timed| timed.at.since(Instant::ZERO));
        let until = times.fold(Duration::from_nanos(until), Duration::max);
        let mut live =
            Live::with_interventions(calm_scenario(seed, servers), faults, plan.clients())?;
        live.run_until(until, u64::MAX);
        // No shell command is certain to give the same run as a browser.
        Ok(Session::new(live, String::new(), self.until.is_empty()))
    }
}

fn number(name: &str, text: &str, min: u64, max: u64) -> Result<u64, String> {
    let number = text.parse().ok().filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| format!("{name} must be a number from {min} to {max}, not `{text}`"))
}

fn parse_interventions(text: &str, servers: u64) -> Result<Plan, String> {
    let is_intervention = |line: &str| line.starts_with("at ") || line.starts_with("client ");
    if let Some(line) = text.lines().find(|line| !is_intervention(line)) {
        return Err(format!("a fault must have the form `at TIME FAULT`, not `{line}`"));
    }
    let plan = format!("{text}\nset servers {servers}\nset first-phase {SECONDS}s");
    let scenario: Scenario = plan.parse().map_err(|error| format!("faults, {error}"))?;
    let faults = scenario.plan.faults();
    let absent = faults.iter().find_map(|timed| absent_server(&scenario, &timed.fault));
    absent.map_or(Ok(scenario.plan), Err)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const LINK: Link<'_> = Link { seed: "7", servers: "3", faults: "", until: "" };

    fn execute(session: &mut Session, command: &Value) -> Value {
        serde_json::from_str(&session.execute(&command.to_string(), Duration::ZERO).status).unwrap()
    }

    #[test]
    fn link_replays_injected_faults_and_they_can_be_undone() {
        let mut first = LINK.open().unwrap();
        for text in ["crash leader", "partition split 1,2", "restart all"] {
            execute(&mut first, &json!({ "do": "fault", "text": text }));
        }
        let status = execute(&mut first, &json!({ "do": "until", "at": 5_000_000_000_u64 }));
        let faults: Vec<String> = serde_json::from_value(status["done"].clone()).unwrap();
        assert_eq!(faults.len(), 3);

        let faults = &faults.join("\n");
        let until = &status["now"].to_string();
        let mut second = Link { faults, until, ..LINK }.open().unwrap();
        assert_eq!(execute(&mut second, &json!({ "do": "look" })), status);
        assert!(second.recorded() == first.recorded());
        assert_eq!(execute(&mut second, &json!({ "do": "back", "at": 1 }))["done"], json!([]));
    }

    #[test]
    fn invalid_parameters_are_named() {
        for (link, expected) in [
            (Link { seed: "-1", ..LINK }, "seed must be"),
            (Link { servers: "0", ..LINK }, "servers must be a number from 1 to 7"),
            (Link { until: "soon", ..LINK }, "until must be"),
            (Link { faults: "set servers 7", ..LINK }, "at TIME FAULT"),
            (Link { faults: "at 1s crsh 1", ..LINK }, "crsh"),
            (Link { faults: "at 601s crash 1", ..LINK }, "must precede the end"),
            (Link { faults: "at 1s crash 4", ..LINK }, "no server 4"),
        ] {
            let error = link.open().err().expect(expected);
            assert!(error.contains(expected), "{error}");
        }
    }
}
