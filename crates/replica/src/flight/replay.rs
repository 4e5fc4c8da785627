//! Replays a recording through the lanes.

use std::fmt;

use kvraft_kv::Redaction;
use kvraft_raft::Status;

use super::{Image, Turn, digest, segment::Step, turns::End};
use crate::{
    lanes::{machine::MachineLane, node::Node},
    messages::{LaneOutput, MachineIn},
};

/// A divergence between the replay and the recorded server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Difference {
    /// The node's digest after a turn: the recorded one, then the replay's.
    Node(u32, u32),
    /// The machine's digest after a turn: the recorded one, then the replay's.
    Machine(u32, u32),
    /// The hash of the machine's whole state: the recorded one, then the replay's.
    State(u64, u64),
    /// The number of recorded table rows that the replay did not read.
    Unread(usize),
    /// The replayed state at the end of a segment differs from the next segment's image.
    Border,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(was, is) => {
                write!(
                    f,
                    "the node's digest is {was:08x} in the recording, but {is:08x} in the replay"
                )
            }
            Self::Machine(was, is) => {
                write!(
                    f,
                    "the machine's digest is {was:08x} in the recording, but {is:08x} in the \
                     replay"
                )
            }
            Self::State(was, is) => write!(
                f,
                "the state's hash is {was:016x} in the recording, but {is:016x} in the replay"
            ),
            Self::Unread(count) => write!(f, "the replay did not read {count} recorded rows"),
            Self::Border => write!(f, "the state differs from the next segment's image"),
        }
    }
}

/// The result of replaying one turn.
#[derive(Debug)]
pub struct Played {
    /// The node's outputs.
    pub node: Vec<LaneOutput>,
    /// The machine's outputs.
    pub(crate) machine: Vec<LaneOutput>,
    /// The divergence from the recording, if any.
    pub difference: Option<Difference>,
    /// The number of digests and hashes compared.
    pub(crate) compared: u64,
}

/// A replay of one server's `Node` and `MachineLane`.
#[derive(Debug)]
pub struct Replay {
    node: Node,
    machine: Option<MachineLane>,
}

impl Replay {
    /// Starts from a recorded state.
    #[must_use]
    pub fn new(image: Image) -> Self {
        let Image { mut node, machine } = image;
        node.recompute_checksums();
        Self { node, machine: machine.map(MachineLane::restore) }
    }

    /// The current role, term, positions and progress.
    #[must_use]
    pub fn status(&self) -> Status {
        self.node.status()
    }

    /// The replayed node.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The replayed machine, if the recording includes it.
    #[must_use]
    pub fn machine(&self) -> Option<&MachineLane> {
        self.machine.as_ref()
    }

    /// Replays one recorded turn.
    pub fn play(&mut self, step: Step) -> Played {
        if step.turn.machine_stop_reason().is_some() {
            self.machine = None;
        }
        let Step {
            turn: Turn { now, node: mut inbox, machine: mut machine_inbox, .. }, end, ..
        } = step;
        let mut sent = Vec::new();
        let mut answered = Vec::new();
        self.node.step(now, &mut inbox, &mut sent);
        let node_digest = digest::of_node(&self.node, &sent);
        let mut machine_digest = None;
        let mut unread = 0;
        if let Some(machine) = &mut self.machine {
            // The recording omits committed entries, because the node produces them again.
            machine_inbox.extend(sent.iter().filter_map(committed));
            machine.replay(end.as_ref().map_or_else(Vec::new, |end| end.rows.clone()));
            machine.step(now, &mut machine_inbox, &mut answered);
            unread = machine.unread_count();
            machine_digest = Some(digest::of_machine(machine, &answered));
        }
        let (difference, compared) = match end {
            None => (None, 0),
            Some(end) => self.compare(&end, node_digest, machine_digest, unread),
        };
        Played { node: sent, machine: answered, difference, compared }
    }

    fn compare(
        &self,
        end: &End,
        node: u32,
        machine: Option<u32>,
        unread: usize,
    ) -> (Option<Difference>, u64) {
        if end.node != node {
            return (Some(Difference::Node(end.node, node)), 1);
        }
        let Some(digest) = machine else { return (None, 1) };
        if end.machine != digest {
            return (Some(Difference::Machine(end.machine, digest)), 2);
        }
        if unread != 0 {
            return (Some(Difference::Unread(unread)), 2);
        }
        let Some(was) = end.state_hash else { return (None, 2) };
        let Some(machine) = &self.machine else { return (None, 2) };
        let is = machine.kv().state_hash();
        ((was != is).then_some(Difference::State(was, is)), 3)
    }

    /// Compares the current state with the next segment's image; the machine only if both have it.
    /// If only the image has a machine, the replay restarts from the image.
    pub(crate) fn enter_segment(&mut self, next: Image) -> Option<Difference> {
        let Image { node: mut next_node, machine: next_machine } = next;
        let mut recorded = Image { node: next_node.image()?, machine: next_machine };
        let mut replayed = Image { node: self.node.image()?, machine: None };
        let mut resumed = None;
        if let Some(machine) = &self.machine {
            replayed.machine = recorded.has_machine().then(|| machine.image());
        } else {
            // The replayed log may hold zeroes in place of large values.
            replayed.node.redact(Redaction::Values);
            recorded.node.redact(Redaction::Values);
            resumed = recorded.machine.take();
        }
        let difference = (replayed.encode() != recorded.encode()).then_some(Difference::Border);
        if resumed.is_some() {
            *self = Self::new(Image { node: next_node, machine: resumed });
        }
        difference
    }
}

impl Turn {
    /// The reason why the machine cannot be replayed from this turn on, if there is one.
    pub(super) fn machine_stop_reason(&self) -> Option<&'static str> {
        // The index rows that the machine reads from the disk are not recorded.
        if self.machine.iter().any(|input| matches!(input, MachineIn::Indexed(_))) {
            return Some("the key index moved to the disk");
        }
        self.has_omitted_values.then_some("large values were not recorded")
    }
}

/// Selects the committed entries for the machine. Queries are not replayed, because they change no
/// state and need the table.
fn committed(output: &LaneOutput) -> Option<MachineIn> {
    match output {
        LaneOutput::Machine(MachineIn::Committed(entries)) => {
            Some(MachineIn::Committed(entries.clone()))
        }
        _ => None,
    }
}
