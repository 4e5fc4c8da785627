//! The `on` lines: faults that wait for an event, such as `on vote 2 0s crash it`.

use std::time::Duration;

use kvraft_base::MemberId;

use super::syntax::Arguments;
use crate::{
    plan::{Fault, Words, named_enum},
    time::seconds,
};

named_enum! {
    /// A moment in a server's work at which a fault is most likely to expose a bug.
    /// Plans call it an EVENT, in `on` lines.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(crate) enum Milestone;
    /// The process has started.
    Start: "start",
    /// The server grants a vote.
    Vote: "vote",
    /// The server becomes leader.
    Election: "election",
    /// The server is the first to commit some entries.
    Commit: "commit",
    /// The server overwrites the end of its log.
    Truncation: "truncation",
    /// The leader appends a configuration.
    Change: "change",
    /// The leader begins to transfer leadership.
    Transfer: "transfer",
    /// The server begins a checkpoint.
    Checkpoint: "checkpoint",
    /// The server commits a compaction.
    Compaction: "compaction",
    /// The key index has changed on the disk.
    Index: "index",
    /// The table has been rewritten.
    Rewrite: "rewrite",
    /// The server has accepted a chunk of a snapshot.
    Chunk: "chunk",
    /// The server has received a whole snapshot, and is about to install it.
    Snapshot: "snapshot",
    /// The server has repaired records, or finished a scrub pass.
    Repair: "repair",
    /// The server becomes a candidate.
    Campaign: "campaign",
    /// The leader has opened a snapshot for a follower.
    Export: "export",
    /// A snapshot has replaced the table, and the journal is about to be reset.
    Install: "install",
    /// The server has found damage.
    Damage: "damage",
    /// The server has replaced damaged records, or the lost part of its log.
    Restore: "restore",
    /// The server is about to discard its table for space.
    Discard: "discard",
    /// A `prolong` line begins to hold the server in a transient state.
    Prolong: "prolong",
    /// The process has started with a log that lacks entries.
    Loss: "loss",
}

/// The triggers of one line. Each counts its events from the firing of the previous one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Chain {
    pub(crate) triggers: Vec<Trigger>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Trigger {
    pub(crate) milestone: Milestone,
    /// The number of occurrences until the trigger fires.
    pub(crate) number: u64,
    /// The faults, each with its delay after the previous one.
    faults: Vec<(Duration, FaultTemplate)>,
}

/// A fault in which `it` and `other` may stand for servers. Those are known only at the event.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FaultTemplate(String);

/// Stand-ins for `it` and `other` outside a run.
const ANY_SERVERS: [MemberId; 2] = [MemberId(1), MemberId(2)];

impl FaultTemplate {
    fn resolve(&self, [it, other]: [MemberId; 2]) -> Result<Fault, String> {
        let parts = self.0.split_inclusive([' ', ':', ',']).map(|part| {
            match part.split_at(part.trim_end_matches([' ', ',']).len()) {
                ("it", rest) => format!("{it}{rest}"),
                ("other", rest) => format!("{other}{rest}"),
                _ => part.to_owned(),
            }
        });
        parts.collect::<String>().parse()
    }
}

impl Trigger {
    /// The faults with these servers for `it` and `other`, each with its delay after the event.
    pub(crate) fn faults(&self, servers: [MemberId; 2]) -> Vec<(Duration, Fault)> {
        let mut faults = Vec::new();
        let mut since_event = Duration::ZERO;
        for (delay, template) in &self.faults {
            since_event += *delay;
            // A fault that also names a server by its number may have become invalid.
            if let Ok(fault) = template.resolve(servers) {
                faults.push((since_event, fault));
            }
        }
        faults
    }

    fn parse(words: &mut Words<'_>) -> Result<Self, String> {
        let milestone = words.named("event", Milestone::ALL, Milestone::name)?;
        let number = words.positive("number")?;
        let mut faults = Vec::new();
        loop {
            let delay = words.duration()?;
            let fault: Vec<_> = words.0.by_ref().take_while(|word| *word != "then").collect();
            let template = FaultTemplate(fault.join(" "));
            let first_line = |error: String| error.lines().next().unwrap_or_default().to_owned();
            template.resolve(ANY_SERVERS).map_err(first_line)?;
            faults.push((delay, template));
            if words.peek().is_none() {
                return Ok(Self { milestone, number, faults });
            }
        }
    }

    fn format(&self) -> String {
        let timed =
            |(delay, FaultTemplate(fault)): &(Duration, _)| format!("{} {fault}", seconds(*delay));
        let faults: Vec<_> = self.faults.iter().map(timed).collect();
        format!("{} {} {}", self.milestone, self.number, faults.join(" then "))
    }
}

impl Chain {
    /// All faults that the line may inject, as if its events were on server 1.
    pub(crate) fn possible_faults(&self) -> impl Iterator<Item = Fault> {
        self.triggers.iter().flat_map(|trigger| trigger.faults(ANY_SERVERS)).map(|(_, fault)| fault)
    }
}

impl Arguments for Chain {
    fn parse(words: &mut Words<'_>) -> Result<Self, String> {
        let all: Vec<_> = words.0.by_ref().collect();
        let parse =
            |clause: &[&str]| Trigger::parse(&mut Words(clause.join(" ").split_whitespace()));
        let triggers = all.split(|word| *word == "on").map(parse).collect::<Result<_, _>>()?;
        Ok(Self { triggers })
    }

    fn format(&self) -> Vec<String> {
        let clauses: Vec<_> = self.triggers.iter().map(Trigger::format).collect();
        vec![clauses.join(" on ")]
    }
}
