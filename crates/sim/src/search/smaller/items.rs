//! The removable lines of a plan as one list: the operations, client by client, then the timed
//! faults, and then the directives.

use std::time::Duration;

use kvraft_base::Instant;
use kvraft_history::Action;

use crate::{
    plan::{Directive, Intent, TimedFault, directive::ApiRequest},
    run::Scenario,
};

/// The usual `api` requests that change keys or leases.
const WRITES: [&str; 10] = [
    "put",
    "delete",
    "txn",
    "fill",
    "compact",
    "grant",
    "revoke",
    "open-session",
    "twice",
    "within",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::search) enum Family {
    Operation,
    Api,
    TimedFault,
    TriggeredFault,
    /// A line that enables a workload, a fault or a check for the whole run.
    Feature,
}

pub(super) struct Item {
    pub(super) family: Family,
    /// The client of an operation, or the word that names the request or fault.
    pub(super) kind: String,
    pub(super) is_read: bool,
    /// The earliest time at which the item can act, if the plan gives one.
    pub(super) at: Option<Duration>,
}

fn first_word(text: &str) -> String {
    text.split(' ').next().unwrap_or_default().to_owned()
}

impl Item {
    fn of_fault(timed: &TimedFault) -> Self {
        let kind = first_word(&timed.fault.to_string());
        Self {
            family: Family::TimedFault,
            kind,
            is_read: false,
            at: Some(timed.at.since(Instant::ZERO)),
        }
    }

    fn of_directive(directive: &Directive) -> Self {
        let family = match directive {
            Directive::Api(line) => return Self::of_request(&line.request, Some(line.at)),
            Directive::Burst(line) => return Self::of_request(&line.request, None),
            Directive::Chain(_) => Family::TriggeredFault,
            _ => Family::Feature,
        };
        Self { family, kind: first_word(&directive.to_string()), is_read: false, at: None }
    }

    fn of_request(request: &ApiRequest, at: Option<Duration>) -> Self {
        let kind = first_word(&request.text);
        Self { family: Family::Api, is_read: !WRITES.contains(&kind.as_str()), kind, at }
    }
}

impl Scenario {
    pub(super) fn items(&self) -> Vec<Item> {
        let mut items = Vec::new();
        for client in self.plan.clients() {
            let mut at = Duration::ZERO;
            for operation in &client.operations {
                at += operation.after;
                let at = (!operation.is_reserve).then_some(at);
                let is_read = matches!(
                    operation.intent,
                    Intent::One(Action::Range { .. }) | Intent::Stale(_) | Intent::Past { .. }
                );
                items.push(Item {
                    family: Family::Operation,
                    kind: client.id.to_string(),
                    is_read,
                    at,
                });
            }
        }
        items.extend(self.plan.faults().iter().map(Item::of_fault));
        items.extend(self.plan.directives.iter().map(Item::of_directive));
        items
    }

    /// Removes items by their index. An operation leaves its delay to the next one, which thus
    /// still meets the same faults.
    pub(super) fn without_items(&self, is_removed: impl Fn(usize) -> bool) -> Self {
        let mut indexes = 0..;
        let mut is_kept = || !indexes.next().is_some_and(&is_removed);
        let mut clients = self.plan.clients().to_vec();
        for client in &mut clients {
            let mut delay = Duration::ZERO;
            client.operations.retain_mut(|operation| {
                let is_kept = is_kept();
                match (operation.is_reserve, is_kept) {
                    (true, _) => {}
                    (false, true) => operation.after += std::mem::take(&mut delay),
                    (false, false) => delay += operation.after,
                }
                is_kept
            });
        }
        clients.retain(|client| !client.operations.is_empty());
        let mut faults = self.plan.faults().to_vec();
        faults.retain(|_| is_kept());
        let mut smaller = self.with_plan(clients, faults);
        smaller.plan.directives.retain(|_| is_kept());
        smaller
    }

    /// Removes a period with its items, and moves all later items earlier by its length.
    pub(super) fn without_period(&self, start: Duration, end: Duration) -> Self {
        let items = self.items();
        let is_within = |at| (start..end).contains(&at);
        let rest = self.without_items(|index| items[index].at.is_some_and(is_within));
        let moved = |at: Duration| at.min(start) + at.saturating_sub(end);
        let mut clients = rest.plan.clients().to_vec();
        for client in &mut clients {
            let mut at = Duration::ZERO;
            for operation in client.operations.iter_mut().filter(|it| !it.is_reserve) {
                let previous = at;
                at += operation.after;
                operation.after = moved(at) - moved(previous);
            }
        }
        let faults = rest.plan.faults().iter().map(|timed| TimedFault {
            at: Instant::ZERO + moved(timed.at.since(Instant::ZERO)),
            fault: timed.fault.clone(),
        });
        let mut shorter = rest.with_plan(clients, faults.collect());
        for directive in &mut shorter.plan.directives {
            if let Directive::Api(line) = directive {
                line.at = moved(line.at);
            }
        }
        shorter.config.faults_until = moved(self.config.faults_until);
        shorter
    }
}
