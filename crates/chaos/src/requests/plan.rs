//! Parses faults that requests trigger, draws them from a seed, and decides when they fire. No IO.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use kvraft_base::Prng;
use kvraft_sim::Fault;

use super::RequestOptions;
use crate::plan::{check_fault, parse_time};

/// The names of the request faults that a seed can draw.
pub(crate) const KINDS: &[&str] =
    &["lose-response", "break-watch", "expire-lease", "list-gap", "stale-read"];

const TIME_MAX: Duration = Duration::from_secs(600);

const SYNTAX: &str = "\
expected: on put|delete|txn|write N lose-response
      or: on watch N break|compact TIME
      or: on keep-alive|locked-write N expire-lease
      or: on get|list N write
      or: on serializable-get N stale
      or: on REQUEST N delay TIME
      or: on REQUEST N FAULT
  REQUEST is any of the requests above, and N counts them from 1
  TIME is a number and a unit, such as 500ms or 1.5s
  FAULT is a cluster fault, such as kill leader";

/// A class of requests that can trigger a fault, such as `txn` in `on txn 3 lose-response`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trigger {
    Get,
    List,
    SerializableGet,
    Put,
    Delete,
    Txn,
    Write,
    LockedWrite,
    Watch,
    KeepAlive,
}

const TRIGGERS: [(Trigger, &str); 10] = [
    (Trigger::Get, "get"),
    (Trigger::List, "list"),
    (Trigger::SerializableGet, "serializable-get"),
    (Trigger::Put, "put"),
    (Trigger::Delete, "delete"),
    (Trigger::Txn, "txn"),
    (Trigger::Write, "write"),
    (Trigger::LockedWrite, "locked-write"),
    (Trigger::Watch, "watch"),
    (Trigger::KeepAlive, "keep-alive"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    LoseResponse,
    /// Breaks the watch's stream after this time.
    Break(Duration),
    /// Like `Break`, but also compacts the store's history before the watch can resume.
    Compact(Duration),
    ExpireLease,
    Write,
    Stale,
    Delay(Duration),
    Cluster(Fault),
}

impl Effect {
    fn applies_to(&self, trigger: Trigger) -> bool {
        use Trigger::{Delete, Get, KeepAlive, List, LockedWrite, Put, Txn};
        match self {
            Self::LoseResponse => matches!(trigger, Put | Delete | Txn | Trigger::Write),
            Self::Break(_) | Self::Compact(_) => trigger == Trigger::Watch,
            Self::ExpireLease => matches!(trigger, KeepAlive | LockedWrite),
            Self::Write => matches!(trigger, Get | List),
            Self::Stale => trigger == Trigger::SerializableGet,
            Self::Delay(_) | Self::Cluster(_) => true,
        }
    }
}

/// A plan line that ties a fault to a request, such as `on txn 3 lose-response`.
///
/// The fault fires once, on that request or on the first later one that it can affect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestFault {
    trigger: Trigger,
    ordinal: u64,
    pub(super) effect: Effect,
}

impl fmt::Display for RequestFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, name) = TRIGGERS.iter().find(|it| it.0 == self.trigger).ok_or(fmt::Error)?;
        write!(f, "on {name} {} ", self.ordinal)?;
        match &self.effect {
            Effect::LoseResponse => f.write_str("lose-response"),
            Effect::Break(time) => write!(f, "break {time:?}"),
            Effect::Compact(time) => write!(f, "compact {time:?}"),
            Effect::ExpireLease => f.write_str("expire-lease"),
            Effect::Write => f.write_str("write"),
            Effect::Stale => f.write_str("stale"),
            Effect::Delay(time) => write!(f, "delay {time:?}"),
            Effect::Cluster(fault) => fault.fmt(f),
        }
    }
}

impl FromStr for RequestFault {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let wrong = |reason: &str| format!("{reason}\n{SYNTAX}");
        let words: Vec<_> = line.split_whitespace().collect();
        let ["on", request, ordinal, ref effect @ ..] = words[..] else {
            return Err(wrong("the line is incomplete"));
        };
        let trigger = TRIGGERS.iter().find(|it| it.1 == request);
        let (trigger, _) = *trigger.ok_or_else(|| wrong(&format!("no such request: {request}")))?;
        let number = ordinal.parse().ok().filter(|it| *it > 0);
        let ordinal = number.ok_or_else(|| wrong(&format!("not a number from 1 on: {ordinal}")))?;
        let time = |text: &str| {
            let time = parse_time(text).ok().filter(|it| *it <= TIME_MAX);
            time.ok_or_else(|| wrong(&format!("not a time of at most 10m: {text}")))
        };
        let effect = match effect {
            ["lose-response"] => Effect::LoseResponse,
            ["break", after] => Effect::Break(time(after)?),
            ["compact", after] => Effect::Compact(time(after)?),
            ["expire-lease"] => Effect::ExpireLease,
            ["write"] => Effect::Write,
            ["stale"] => Effect::Stale,
            ["delay", lasts] => Effect::Delay(time(lasts)?),
            words => {
                let fault = words.join(" ").parse::<Fault>();
                let fault = fault.map_err(|_| wrong("no such fault, or wrong arguments"))?;
                check_fault(&fault)?;
                Effect::Cluster(fault)
            }
        };
        if !effect.applies_to(trigger) {
            return Err(wrong(&format!("this fault does not apply to a {request}")));
        }
        Ok(Self { trigger, ordinal, effect })
    }
}

impl RequestFault {
    /// The cluster fault that the request triggers, if any.
    pub(crate) fn cluster_fault(&self) -> Option<&Fault> {
        if let Effect::Cluster(fault) = &self.effect { Some(fault) } else { None }
    }
}

/// Randomly chooses the faults that requests trigger.
///
/// Each run omits some kinds, because one fault can hide the effect of another. For example, after
/// a compaction error the program reads its keys again, and so also sees the changes that its watch
/// missed earlier.
pub(crate) fn draw(prng: &Prng, kinds: &[&str], options: &RequestOptions) -> Vec<RequestFault> {
    let mut faults = Vec::new();
    for kind in kinds {
        let mut prng = prng.fork(kind);
        if kinds.len() > 1 && prng.chance(2, 5) {
            continue;
        }
        for _ in 0..prng.between(1, 3) {
            let (trigger, bits_max, effect) = draw_effect(&mut prng, kind, options);
            // The number of requests that the program will send is unknown, so choose the
            // triggering request's number such that each order of magnitude is equally likely.
            let bits = prng.between(0, bits_max);
            faults.push(RequestFault { trigger, ordinal: prng.between(1, 1 << bits), effect });
        }
    }
    faults
}

/// Draws a fault of this `kind` as `(trigger, bits, effect)`. The caller schedules the fault for
/// one of the first `2^bits` requests that match `trigger`.
fn draw_effect(prng: &mut Prng, kind: &str, options: &RequestOptions) -> (Trigger, u64, Effect) {
    let time = Duration::from_millis(prng.between(50, 800));
    let is_first = prng.chance(1, 2);
    match kind {
        "lose-response" => {
            let trigger = prng.one_of(&[Trigger::Write, Trigger::Write, Trigger::Txn]);
            (trigger, 7, Effect::LoseResponse)
        }
        "break-watch" if is_first => (Trigger::Watch, 3, Effect::Compact(time)),
        "break-watch" => (Trigger::Watch, 3, Effect::Break(time)),
        "expire-lease" if is_first => (Trigger::KeepAlive, 3, Effect::ExpireLease),
        "expire-lease" => (Trigger::LockedWrite, 5, Effect::ExpireLease),
        "list-gap" if is_first && !options.writable_prefixes.is_empty() => {
            (prng.one_of(&[Trigger::List, Trigger::Get]), 3, Effect::Write)
        }
        "list-gap" => (Trigger::Watch, 3, Effect::Delay(time)),
        _ => (Trigger::SerializableGet, 5, Effect::Stale),
    }
}

/// The faults that have not fired yet, and the counts of requests.
#[derive(Debug)]
pub(super) struct Schedule {
    waiting: Vec<Option<RequestFault>>,
    counts: BTreeMap<Trigger, u64>,
}

/// The faults that one request is eligible to trigger, as indexes into `Schedule::waiting`.
#[derive(Debug, Default)]
pub(super) struct Due(Vec<usize>);

impl Schedule {
    pub(super) fn new(faults: &[RequestFault]) -> Self {
        Self { waiting: faults.iter().cloned().map(Some).collect(), counts: BTreeMap::new() }
    }

    /// Counts an arriving request in each of its classes (`triggers`), and returns the faults that
    /// it is eligible to trigger.
    pub(super) fn count(&mut self, triggers: &[Trigger]) -> Due {
        for trigger in triggers {
            *self.counts.entry(*trigger).or_default() += 1;
        }
        let is_due = |fault: &RequestFault| {
            triggers.contains(&fault.trigger) && self.counts[&fault.trigger] >= fault.ordinal
        };
        let due = |index: &usize| self.waiting[*index].as_ref().is_some_and(is_due);
        Due((0..self.waiting.len()).filter(due).collect())
    }

    /// Removes and returns the first fault in `due` that has not fired yet and whose effect
    /// satisfies `is_wanted`.
    pub(super) fn take(
        &mut self,
        due: &Due,
        is_wanted: fn(&Effect) -> bool,
    ) -> Option<RequestFault> {
        due.0.iter().find_map(|index| self.waiting[*index].take_if(|it| is_wanted(&it.effect)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drawn_faults_depend_on_the_seed_and_round_trip_as_text() {
        let options = RequestOptions { writable_prefixes: vec!["a/".to_owned()] };
        let of_seed = |seed| draw(&Prng::new(seed), KINDS, &options);
        assert_eq!(of_seed(1), of_seed(1));
        assert_ne!(of_seed(1), of_seed(2));
        let mut faults: Vec<_> = (0..50).flat_map(of_seed).collect();
        faults.push("on txn 3 kill leader".parse().unwrap());
        for fault in faults {
            assert_eq!(fault.to_string().parse(), Ok(fault));
        }
    }

    #[test]
    fn writes_are_drawn_only_if_allowed() {
        let of_seed = |seed| draw(&Prng::new(seed), KINDS, &RequestOptions::default());
        assert!((0..50).flat_map(of_seed).all(|fault| fault.effect != Effect::Write));
    }

    #[test]
    fn malformed_lines_name_the_cause() {
        for (line, reason) in [
            ("on txn", "incomplete"),
            ("on post 1 stale", "no such request: post"),
            ("on txn 0 lose-response", "not a number from 1 on: 0"),
            ("on watch 1 break soon", "not a time"),
            ("on watch 1 break", "no such fault"),
            ("on get 1 lose-response", "does not apply to a get"),
            ("on put 1 hang 1", "only the simulator"),
        ] {
            let error = line.parse::<RequestFault>().unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }

    #[test]
    fn fault_fires_once_from_its_request_on() {
        let mut schedule = Schedule::new(&["on txn 2 lose-response".parse().unwrap()]);
        let mut fires = |trigger, is_wanted| {
            let due = schedule.count(&[trigger]);
            schedule.take(&due, is_wanted).is_some()
        };
        assert!(!fires(Trigger::Txn, |_| true));
        assert!(!fires(Trigger::Txn, |_| false));
        assert!(!fires(Trigger::Put, |_| true));
        assert!(fires(Trigger::Txn, |_| true));
        assert!(!fires(Trigger::Txn, |_| true));
    }
}
