//! The default scenario of the live page: ten minutes without faults, so that the only faults
//! are those that the user injects.

use kvraft_base::Prng;

use crate::run::Scenario;

/// The maximum length of a simulated run.
pub(crate) const SECONDS: u64 = 600;

const CLIENT_COUNT: u64 = 3;

/// Range of the pause between a client's operations, in milliseconds.
const PAUSE_MS: (u64, u64) = (150, 450);

/// Plan settings with realistic election timeouts, and messages slow enough to see on the page.
pub(crate) const SETTINGS: &str = "set first-phase 600.000s
set election-timeout 1.000s
set heartbeat 0.100s
set network-delay 0.004s
set network-delay-extra 0.002s
";

/// Generates the scenario for a seed, with 1 to 7 servers.
#[must_use]
pub fn calm_scenario(seed: u64, servers: u64) -> Scenario {
    let mut lines = vec![format!("seed {seed}\nset servers {servers}\n{SETTINGS}")];
    let mut prng = Prng::new(seed);
    for client in 1..=CLIENT_COUNT {
        let home = 1 + (client - 1) % servers;
        lines.push(format!("client {client} home {home}"));
        let mut now_ms = 0;
        let mut number = 0;
        while now_ms < SECONDS * 1_000 {
            let pause = prng.between(PAUSE_MS.0, PAUSE_MS.1);
            now_ms += pause;
            number += 1;
            let key =
                prng.pick(&["apple", "pear", "plum", "cherry"]).expect("the list is not empty");
            let after = format!("client {client} after 0.{pause:03}s");
            if prng.chance(1, 3) {
                lines.push(format!("{after} get {key}"));
            } else {
                lines.push(format!("{after} put {key} c{client}v{number}"));
            }
        }
    }
    lines.join("\n").parse().expect("the generated plan is valid")
}

#[cfg(test)]
mod tests {
    /// Covers every server count that the command line allows.
    #[test]
    fn default_scenario_is_valid() {
        for servers in 1..=7 {
            assert_eq!(super::calm_scenario(servers, servers).config.servers, servers);
        }
    }
}
