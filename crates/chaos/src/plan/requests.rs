//! The syntax of the faults that requests trigger. No IO.

use std::{fmt, str::FromStr, time::Duration};

use kvraft_sim::Fault;

use crate::{
    findings::Waiver,
    plan::{check_fault, parse_time},
};

const TIME_MAX: Duration = Duration::from_secs(600);

const SYNTAX: &str = "\
expected: on put|delete|txn|write|grant|keep-alive|event N lose-response
      or: on watch N break|compact|cut-off TIME
      or: on keep-alive|locked-write|campaign N expire-lease
      or: on campaign N fail-over
      or: on get|list N write
      or: on get|list|watch|write-back N await-change TIME
      or: on serializable-get N stale [TIME]
      or: on REQUEST N delay TIME
      or: on REQUEST N kill-program [TIME]
      or: on REQUEST N pause-program TIME
      or: on REQUEST N FAULT
  REQUEST is any of the requests above, and N counts them from 1
  `on each REQUEST N` counts and fires for each client and key pattern separately
  TIME is a number and a unit, such as 500ms or 1.5s
  FAULT is a cluster fault, such as kill leader";

/// Options for request faults and findings.
#[derive(Clone, Debug, Default)]
pub struct RequestOptions {
    /// The prefixes of the keys that a fault may put again with their current value.
    pub writable_prefixes: Vec<String>,
    /// The findings that are not reported.
    pub waivers: Vec<Waiver>,
}

/// A class of requests that can trigger a fault, such as `txn` in `on txn 3 lose-response`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trigger {
    Get,
    List,
    SerializableGet,
    Put,
    Delete,
    Txn,
    Write,
    LockedWrite,
    /// A put of a key that the client has read.
    WriteBack,
    /// A request for a lock or for the leadership.
    Campaign,
    Watch,
    /// A response of a watch that contains events.
    Event,
    KeepAlive,
    Grant,
}

const TRIGGERS: [(Trigger, &str); 14] = [
    (Trigger::Get, "get"),
    (Trigger::List, "list"),
    (Trigger::SerializableGet, "serializable-get"),
    (Trigger::Put, "put"),
    (Trigger::Delete, "delete"),
    (Trigger::Txn, "txn"),
    (Trigger::Write, "write"),
    (Trigger::LockedWrite, "locked-write"),
    (Trigger::WriteBack, "write-back"),
    (Trigger::Campaign, "campaign"),
    (Trigger::Watch, "watch"),
    (Trigger::Event, "event"),
    (Trigger::KeepAlive, "keep-alive"),
    (Trigger::Grant, "grant"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    LoseResponse,
    /// Breaks the watch's stream after this time.
    Break(Duration),
    /// Like `Break`, but also compacts the store's history before the watch can resume.
    Compact(Duration),
    /// Cuts the watch's server off from its peers for at most this time.
    CutOff(Duration),
    ExpireLease,
    /// Expires a candidate's lease, and unless it campaigns again, those of its rivals.
    FailOver,
    Write,
    /// Holds a watch, write-back or read response for at most this time until its keys change.
    AwaitChange(Duration),
    Stale,
    /// Like `Stale`, but for all serializable reads during this time.
    StaleFor(Duration),
    Delay(Duration),
    /// Kills the sender after this time. If that is zero, the request is lost.
    KillProgram(Duration),
    /// Pauses the sender for this time, while its request proceeds.
    PauseProgram(Duration),
    Cluster(Fault),
}

impl Effect {
    pub(crate) fn targets_program(&self) -> bool {
        matches!(self, Self::KillProgram(_) | Self::PauseProgram(_))
    }

    fn applies_to(&self, trigger: Trigger) -> bool {
        use Trigger::{Delete, Event, Get, Grant, KeepAlive, List, LockedWrite, Put, Txn};
        match self {
            Self::LoseResponse => {
                matches!(trigger, Put | Delete | Txn | Trigger::Write | Grant | KeepAlive | Event)
            }
            Self::Break(_) | Self::Compact(_) | Self::CutOff(_) => trigger == Trigger::Watch,
            Self::ExpireLease => matches!(trigger, KeepAlive | LockedWrite | Trigger::Campaign),
            Self::FailOver => trigger == Trigger::Campaign,
            Self::Write => matches!(trigger, Get | List),
            Self::AwaitChange(_) => {
                matches!(trigger, Get | List | Trigger::Watch | Trigger::WriteBack)
            }
            Self::Stale | Self::StaleFor(_) => trigger == Trigger::SerializableGet,
            Self::Delay(_) | Self::KillProgram(_) | Self::PauseProgram(_) | Self::Cluster(_) => {
                true
            }
        }
    }
}

/// A plan line that ties a fault to a request, such as `on txn 3 lose-response`.
///
/// The fault fires once, on that request or on the first later one that it can affect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestFault {
    pub(crate) trigger: Trigger,
    /// Whether the line starts with `on each`, and so applies to each client and key pattern.
    pub(crate) is_per_site: bool,
    pub(crate) ordinal: u64,
    pub(crate) effect: Effect,
}

impl fmt::Display for RequestFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, name) = TRIGGERS.iter().find(|it| it.0 == self.trigger).ok_or(fmt::Error)?;
        let each = if self.is_per_site { "each " } else { "" };
        write!(f, "on {each}{name} {} ", self.ordinal)?;
        match &self.effect {
            Effect::LoseResponse => f.write_str("lose-response"),
            Effect::Break(time) => write!(f, "break {time:?}"),
            Effect::Compact(time) => write!(f, "compact {time:?}"),
            Effect::ExpireLease => f.write_str("expire-lease"),
            Effect::Write => f.write_str("write"),
            Effect::AwaitChange(time) => write!(f, "await-change {time:?}"),
            Effect::Stale => f.write_str("stale"),
            Effect::StaleFor(time) => write!(f, "stale {time:?}"),
            Effect::CutOff(time) => write!(f, "cut-off {time:?}"),
            Effect::FailOver => f.write_str("fail-over"),
            Effect::Delay(time) => write!(f, "delay {time:?}"),
            Effect::KillProgram(Duration::ZERO) => f.write_str("kill-program"),
            Effect::KillProgram(time) => write!(f, "kill-program {time:?}"),
            Effect::PauseProgram(time) => write!(f, "pause-program {time:?}"),
            Effect::Cluster(fault) => fault.fmt(f),
        }
    }
}

impl FromStr for RequestFault {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let wrong = |reason: &str| format!("{reason}\n{SYNTAX}");
        let mut words: Vec<_> = line.split_whitespace().collect();
        let is_per_site = words.get(1) == Some(&"each");
        if is_per_site {
            words.remove(1);
        }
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
            ["await-change", limit] => Effect::AwaitChange(time(limit)?),
            ["stale"] => Effect::Stale,
            ["stale", lasts] => Effect::StaleFor(time(lasts)?),
            ["cut-off", limit] => Effect::CutOff(time(limit)?),
            ["fail-over"] => Effect::FailOver,
            ["delay", lasts] => Effect::Delay(time(lasts)?),
            ["kill-program"] => Effect::KillProgram(Duration::ZERO),
            ["kill-program", after] => Effect::KillProgram(time(after)?),
            ["pause-program", lasts] => Effect::PauseProgram(time(lasts)?),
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
        Ok(Self { trigger, is_per_site, ordinal, effect })
    }
}

impl RequestFault {
    /// The name that selects this fault, unless it is a cluster fault.
    pub(crate) fn kind(&self) -> Option<&'static str> {
        Some(match (&self.effect, self.trigger) {
            (Effect::ExpireLease | Effect::FailOver, Trigger::Campaign) => "expire-candidate",
            (Effect::ExpireLease | Effect::FailOver, _)
            | (Effect::LoseResponse, Trigger::KeepAlive) => "expire-lease",
            (Effect::Break(_) | Effect::Compact(_), _) | (Effect::LoseResponse, Trigger::Event) => {
                "break-watch"
            }
            (Effect::LoseResponse, _) => "lose-response",
            (Effect::CutOff(_), _) => "cut-off",
            (Effect::AwaitChange(_), Trigger::WriteBack) => "write-race",
            (Effect::AwaitChange(_) | Effect::Write, _) | (Effect::Delay(_), Trigger::Watch) => {
                "list-gap"
            }
            (Effect::Delay(_), _) => "delay",
            (Effect::Stale | Effect::StaleFor(_), _) => "stale-read",
            (Effect::KillProgram(_), _) => "kill-program",
            (Effect::PauseProgram(_), _) => "pause-program",
            (Effect::Cluster(_), _) => return None,
        })
    }

    /// The cluster fault that the request triggers, if any.
    pub(crate) fn cluster_fault(&self) -> Option<&Fault> {
        if let Effect::Cluster(fault) = &self.effect { Some(fault) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_lines_name_the_cause() {
        for (line, reason) in [
            ("on txn", "incomplete"),
            ("on each txn", "incomplete"),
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
}
