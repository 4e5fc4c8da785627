//! The smaller variants of a run: fewer operations, faults, clients, servers and keys, default
//! settings, and rounder times.

pub(super) mod cuts;
mod items;
mod lines;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId};
use kvraft_history::Action;

use crate::{
    plan::{ClientPlan, Directive, GRAINS, Plan, TimedFault, rounded},
    run::Scenario,
    shrink::Shrink,
    types::ClusterConfig,
    workloads::validate_directive,
};

pub(super) use items::Family;

/// Settings that are not reset to their defaults, because each has its own shrinking strategy.
const SHRUNK_SEPARATELY: [&str; 2] = ["servers", "first-phase"];

impl Shrink for Scenario {
    fn item_count(&self) -> usize {
        self.plan.len() + self.plan.directives.len()
    }

    /// Removes the items `first..end`. Items are numbered with the operations first, client by
    /// client, then the faults, and then the directives.
    fn without(&self, first: usize, end: usize) -> Self {
        self.without_items(|index| (first..end).contains(&index))
    }

    fn simpler(&self) -> Vec<(String, Self)> {
        let mut all = self.with_fewer_servers();
        all.extend(self.with_fewer_clients());
        all.extend(self.with_plainer_settings());
        all.extend(self.with_fewer_keys());
        all.extend(self.with_rounder_times());
        all.extend(self.with_simpler_clients());
        all.extend(self.with_simpler_faults());
        all.extend(self.with_each_line(lines::shorter));
        all.extend(self.with_each_line(lines::earlier));
        all.extend(self.with_each_line(lines::rounder));
        // Outside the simulator's assumptions any check may fail, which would mask the original
        // bug.
        if self.beyond_assumptions().is_empty() {
            all.retain(|(_, simpler)| simpler.beyond_assumptions().is_empty());
        }
        all
    }
}

type Simpler = Vec<(String, Scenario)>;

impl Scenario {
    fn with_plan(&self, clients: Vec<ClientPlan>, faults: Vec<TimedFault>) -> Self {
        let plan = Plan::new(clients, faults).with_directives(self.plan.directives.clone());
        Self { plan, config: self.config.clone(), ..*self }
    }

    fn with_clients(&self, clients: Vec<ClientPlan>) -> Self {
        self.with_plan(clients, self.plan.faults().to_vec())
    }

    fn with_faults(&self, faults: Vec<TimedFault>) -> Self {
        self.with_plan(self.plan.clients().to_vec(), faults)
    }

    fn with_config(&self, config: ClusterConfig) -> Self {
        Self { config, ..self.clone() }
    }

    fn with_fewer_servers(&self) -> Simpler {
        let with = |servers| {
            let mut clients = self.plan.clients().to_vec();
            for client in &mut clients {
                client.home = MemberId(1 + (client.home.0 - 1) % servers);
            }
            let config = ClusterConfig { servers, ..self.config.clone() };
            (format!("servers {servers}"), self.with_clients(clients).with_config(config))
        };
        (1..self.config.servers).map(with).collect()
    }

    fn with_fewer_clients(&self) -> Simpler {
        let without = |gone: &ClientPlan| {
            let kept = self.plan.clients().iter().filter(|client| client.id != gone.id);
            (format!("client {}", gone.id), self.with_clients(kept.cloned().collect()))
        };
        self.plan.clients().iter().map(without).collect()
    }

    /// The settings that can be reset to their defaults.
    fn changed_settings(&self) -> Vec<&'static str> {
        let names = self.config.changes().map(|(name, ..)| name);
        names.filter(|name| !SHRUNK_SEPARATELY.contains(name)).collect()
    }

    fn with_defaults(&self, names: &[&str]) -> Self {
        let plain = BTreeMap::from_iter(ClusterConfig::plain().settings());
        let mut config = self.config.clone();
        for name in names {
            config.set(name, &plain[name]).expect("default settings are valid");
        }
        self.with_config(config)
    }

    /// Variants that reset all settings, the interdependent timings together, or one setting.
    fn with_plainer_settings(&self) -> Simpler {
        let names = self.changed_settings();
        let mut all = vec![
            ("settings".to_owned(), self.with_defaults(&names)),
            ("timings".to_owned(), self.with_defaults(&TIMINGS)),
        ];
        all.extend(names.into_iter().map(|name| (name.to_owned(), self.with_defaults(&[name]))));
        all.retain(|(_, simpler)| simpler != self && simpler.validate().is_ok());
        all
    }

    fn with_fewer_keys(&self) -> Simpler {
        let mut keys = BTreeSet::new();
        for operation in self.plan.clients().iter().flat_map(|client| &client.operations) {
            for action in operation.intent.actions() {
                let (Action::Put { key, .. }
                | Action::Range { key, .. }
                | Action::Delete { key, .. }) = action;
                keys.insert(key);
            }
        }
        let Some(first) = keys.pop_first() else { return Vec::new() };
        let moved = |key: &Bytes| {
            let mut clients = self.plan.clients().to_vec();
            for operation in clients.iter_mut().flat_map(|client| &mut client.operations) {
                operation.intent = operation.intent.moved(key, &first)?;
            }
            let smaller = self.with_clients(clients);
            let name = format!("key {}", String::from_utf8_lossy(key));
            (smaller != *self).then_some((name, smaller))
        };
        keys.iter().filter_map(moved).collect()
    }

    /// Rounds the end of the first phase and the times of all faults.
    fn with_rounder_times(&self) -> Simpler {
        let mut all = Vec::new();
        let last = self.plan.faults().last().map_or(Instant::ZERO, |timed| timed.at);
        let tenth = GRAINS[0];
        let end = rounded(last, tenth).unwrap_or(last).since(Instant::ZERO) + tenth;
        if end < self.config.faults_until {
            let config = ClusterConfig { faults_until: end, ..self.config.clone() };
            all.push(("first phase".to_owned(), self.with_config(config)));
        }
        for grain in GRAINS {
            let faults = self.plan.faults().iter().map(|timed| timed.rounded(grain)).collect();
            all.push(("times".to_owned(), self.with_faults(faults)));
        }
        let mut clients = self.plan.clients().to_vec();
        for operation in clients.iter_mut().flat_map(|client| &mut client.operations) {
            operation.after = operation.after.min(Duration::from_millis(1));
        }
        all.push(("pauses".to_owned(), self.with_clients(clients)));
        all.retain(|(_, smaller)| smaller != self);
        all
    }

    fn with_simpler_clients(&self) -> Simpler {
        let mut all = Vec::new();
        for (at, client) in self.plan.clients().iter().enumerate() {
            let mut push = |simpler: ClientPlan| {
                let mut clients = self.plan.clients().to_vec();
                clients[at] = simpler;
                all.push((format!("client {}", client.id), self.with_clients(clients)));
            };
            client.simpler().into_iter().for_each(&mut push);
            for (place, operation) in client.operations.iter().enumerate() {
                for simpler in operation.simpler() {
                    let mut client = client.clone();
                    client.operations[place] = simpler;
                    push(client);
                }
            }
        }
        all
    }

    /// Replaces one directive with each of its valid variants.
    fn with_each_line(&self, variants: fn(&[&str]) -> Vec<String>) -> Simpler {
        let mut all = Vec::new();
        for (at, directive) in self.plan.directives.iter().enumerate() {
            let line = directive.to_string();
            for text in variants(&line.split(' ').collect::<Vec<_>>()) {
                if let Some(Ok(variant)) = Directive::parse(&text, validate_directive)
                    && variant != *directive
                {
                    let mut simpler = self.clone();
                    simpler.plan.directives[at] = variant;
                    all.push((line.clone(), simpler));
                }
            }
        }
        all
    }

    fn with_simpler_faults(&self) -> Simpler {
        let mut all = Vec::new();
        for (at, timed) in self.plan.faults().iter().enumerate() {
            for simpler in timed.simpler() {
                let mut faults = self.plan.faults().to_vec();
                faults[at] = simpler;
                all.push((timed.fault.to_string(), self.with_faults(faults)));
            }
        }
        all
    }
}

const TIMINGS: [&str; 3] = ["election-timeout", "heartbeat", "lease-drift"];
