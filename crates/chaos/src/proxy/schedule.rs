//! Counts requests, and decides when their faults fire. No IO.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    findings::clients::ProcessId,
    plan::requests::{Effect, RequestFault, Trigger},
};

/// Maximum number of sites at which one `on each` line fires.
const FIRING_COUNT_MAX: usize = 8;

/// Maximum number of counters. Requests of further sites trigger no `on each` line.
const COUNTER_COUNT_MAX: usize = 10_000;

/// A fault is imminent if at most this many more requests trigger it.
const IMMINENT_COUNT_MAX: u64 = 5;

/// The next request of a site is no longer expected after this time.
const REQUEST_INTERVAL_MAX: Duration = Duration::from_secs(4);

/// The number of counters up to which a new site shows that the program is still starting.
const STARTUP_COUNTER_COUNT_MAX: usize = 100;

/// The longest wait for a fault after the last new site. It covers slow keep-alives.
const IMMINENT_TIME_MAX: Duration = Duration::from_secs(65);

/// A client and a key pattern, which approximate one place in the program's code.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Site {
    pub(super) client: ProcessId,
    pub(super) pattern: Vec<u8>,
}

/// A site, or `None` for the whole program.
type Scope = Option<Site>;

/// The faults of a plan, and the counts of requests.
#[derive(Debug)]
pub(super) struct Schedule {
    /// Each fault with the scopes in which it has fired.
    faults: Vec<(RequestFault, BTreeSet<Scope>)>,
    /// The number of requests, and the time of the last one.
    counters: BTreeMap<(Trigger, Scope), (u64, Duration)>,
    /// The time at which the last site appeared.
    grown_at: Duration,
}

/// The faults that one request is eligible to trigger, as indexes into `Schedule::faults`.
#[derive(Clone, Debug, Default)]
pub(super) struct Due(Vec<(usize, Scope)>);

fn can_fire(fired: &BTreeSet<Scope>, scope: &Scope) -> bool {
    fired.len() < FIRING_COUNT_MAX && !fired.contains(scope)
}

impl Schedule {
    pub(super) fn new(faults: &[RequestFault]) -> Self {
        let faults = faults.iter().map(|fault| (fault.clone(), BTreeSet::new())).collect();
        Self { faults, counters: BTreeMap::new(), grown_at: Duration::ZERO }
    }

    /// Counts an arriving request in each of its classes (`triggers`), and returns the faults that
    /// it is eligible to trigger.
    pub(super) fn count(&mut self, now: Duration, triggers: &[Trigger], site: &Site) -> Due {
        let mut due = Vec::new();
        for &trigger in triggers {
            // A lock passes from client to client, so its requests are counted together.
            let is_of_lock = matches!(trigger, Trigger::LockedWrite | Trigger::Campaign);
            let client = if is_of_lock { ProcessId::default() } else { site.client };
            for scope in [None, Some(Site { client, pattern: site.pattern.clone() })] {
                let key = (trigger, scope);
                let is_full = self.counters.len() >= COUNTER_COUNT_MAX;
                if is_full && key.1.is_some() && !self.counters.contains_key(&key) {
                    continue;
                }
                if self.counters.len() < STARTUP_COUNTER_COUNT_MAX
                    && !self.counters.contains_key(&key)
                {
                    self.grown_at = now;
                }
                let counter = self.counters.entry(key.clone()).or_default();
                *counter = (counter.0 + 1, now);
                for (index, (fault, _)) in self.faults.iter().enumerate() {
                    let is_counted =
                        (fault.trigger, fault.is_per_site) == (trigger, key.1.is_some());
                    if is_counted && counter.0 >= fault.ordinal {
                        due.push((index, key.1.clone()));
                    }
                }
            }
        }
        due.sort();
        Due(due)
    }

    pub(super) fn has_trigger(&self, trigger: Trigger) -> bool {
        self.faults.iter().any(|(fault, _)| fault.trigger == trigger)
    }

    /// Whether [`Self::take`] would fire a fault.
    pub(super) fn is_due(&self, due: &Due, is_wanted: fn(&Effect) -> bool) -> bool {
        due.0.iter().any(|(index, scope)| {
            let entry = self.faults.get(*index);
            entry.is_some_and(|(fault, fired)| is_wanted(&fault.effect) && can_fire(fired, scope))
        })
    }

    /// Fires the first fault in `due` that can still fire and whose effect satisfies `is_wanted`.
    pub(super) fn take(
        &mut self,
        due: &Due,
        is_wanted: fn(&Effect) -> bool,
    ) -> Option<RequestFault> {
        due.0.iter().find_map(|(index, scope)| {
            let (fault, fired) = self.faults.get_mut(*index)?;
            (is_wanted(&fault.effect) && can_fire(fired, scope)).then(|| {
                fired.insert(scope.clone());
                fault.clone()
            })
        })
    }

    /// Whether a run may still be extended for faults that have not fired.
    pub(super) fn may_wait(&self, now: Duration) -> bool {
        now < self.grown_at + IMMINENT_TIME_MAX
    }

    /// Whether a few more requests would fire an `on each` line, or more sites are likely to
    /// appear. Keep-alives can be a minute apart, so the caller states whether one is expected.
    pub(super) fn is_imminent(&self, now: Duration, awaits_keep_alive: bool) -> bool {
        if !self.may_wait(now) {
            return false;
        }
        self.faults.iter().filter(|(fault, _)| fault.is_per_site).any(|(fault, fired)| {
            let ordinal_max = match fault.effect {
                Effect::ExpireLease => 2,
                Effect::LoseResponse if fired.is_empty() => IMMINENT_COUNT_MAX,
                _ => 0,
            };
            let is_awaited = fault.trigger == Trigger::KeepAlive && fault.ordinal <= ordinal_max;
            let is_growing = now < self.grown_at + REQUEST_INTERVAL_MAX;
            if is_growing || (is_awaited && awaits_keep_alive) {
                return true;
            }
            self.counters.iter().any(|((trigger, scope), (count, at))| {
                *trigger == fault.trigger
                    && scope.is_some()
                    && can_fire(fired, scope)
                    && (1..=IMMINENT_COUNT_MAX).contains(&fault.ordinal.saturating_sub(*count))
                    && now < *at + REQUEST_INTERVAL_MAX
            })
        })
    }

    /// Drops all faults that have not fired.
    pub(super) fn clear(&mut self) {
        self.faults.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fires(schedule: &mut Schedule, trigger: Trigger, pattern: &str, is_wanted: bool) -> bool {
        let site = Site { pattern: pattern.into(), ..Site::default() };
        let due = schedule.count(Duration::ZERO, &[trigger], &site);
        schedule.take(&due, if is_wanted { |_| true } else { |_| false }).is_some()
    }

    #[test]
    fn fault_fires_once_from_its_request_on() {
        let schedule = &mut Schedule::new(&["on txn 2 lose-response".parse().unwrap()]);
        assert!(!fires(schedule, Trigger::Txn, "a", true));
        assert!(!fires(schedule, Trigger::Txn, "b", false));
        assert!(!fires(schedule, Trigger::Put, "a", true));
        assert!(fires(schedule, Trigger::Txn, "c", true));
        assert!(!fires(schedule, Trigger::Txn, "a", true));
    }

    #[test]
    fn each_site_has_its_own_count_and_firing() {
        let schedule = &mut Schedule::new(&["on each put 2 lose-response".parse().unwrap()]);
        let fired = ["a", "b", "a", "a"].map(|site| fires(schedule, Trigger::Put, site, true));
        assert_eq!(fired, [false, false, true, false]);
        assert!(fires(schedule, Trigger::Put, "b", true));
    }

    #[test]
    fn fault_is_imminent_while_its_site_is_new_or_active() {
        let mut schedule = Schedule::new(&["on each put 3 lose-response".parse().unwrap()]);
        let mut is_imminent_after_put = |second| {
            let now = Duration::from_secs(second);
            schedule.count(now, &[Trigger::Put], &Site::default());
            [now, now + REQUEST_INTERVAL_MAX].map(|at| schedule.is_imminent(at, false))
        };
        let expected = [[true, false], [true, false], [false, false]];
        assert_eq!([0, 10, 20].map(&mut is_imminent_after_put), expected);
    }
}
