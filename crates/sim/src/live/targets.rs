//! Detects faults that target a nonexistent server.

use crate::{plan::Fault, run::Scenario};

/// Returns a message if `fault` targets a nonexistent server. Skips plans that add servers, whose
/// ids are not known in advance.
#[must_use]
pub fn absent_server(scenario: &Scenario, fault: &Fault) -> Option<String> {
    let adds = |fault: &Fault| matches!(fault, Fault::Change(_) | Fault::Replace(_));
    let servers = scenario.config.servers;
    if scenario.plan.faults().iter().any(|timed| adds(&timed.fault)) {
        return None;
    }
    let named = servers_of(&fault.to_string());
    let absent = named.into_iter().find(|id| !(1..=servers).contains(id))?;
    let those =
        if servers == 1 { "server 1".to_owned() } else { format!("servers 1 to {servers}") };
    Some(format!("there is no server {absent}, only {those}"))
}

/// The ids of the servers that a fault refers to.
fn servers_of(fault: &str) -> Vec<u64> {
    let words: Vec<&str> = fault.split_whitespace().collect();
    let named: Vec<&str> = match words[..] {
        ["partition", _, list] => list.split(',').collect(),
        // The ends of a link are servers (s1) or clients (c1).
        ["block" | "unblock" | "clog" | "lag" | "throttle" | "unthrottle", from, to, ..] => {
            [from, to].into_iter().filter_map(|end| end.strip_prefix('s')).collect()
        }
        ["client-crash" | "client-pause" | "transfer", ..] => Vec::new(),
        [_, target, ..] => vec![target],
        _ => Vec::new(),
    };
    named.into_iter().filter_map(|id| id.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use crate::run::Scenario;

    use super::absent_server;

    #[test]
    fn fault_on_a_nonexistent_server_is_reported() {
        let message_for = |text: &str| {
            let plan = format!("set servers 3\nat 1.000s {text}\n");
            let scenario: Scenario = plan.parse().expect("the plan is valid");
            absent_server(&scenario, &scenario.plan.faults()[0].fault)
        };
        let absent = Some("there is no server 9, only servers 1 to 3".to_owned());
        for fault in ["crash 9", "partition split 1,9", "block s1 s9", "rot 9 table 1"] {
            assert_eq!(message_for(fault), absent, "{fault}");
        }
        for fault in ["crash 3", "crash leader", "block c9 s1", "client-pause 9 1.000s", "heal"] {
            assert_eq!(message_for(fault), None, "{fault}");
        }
    }
}
