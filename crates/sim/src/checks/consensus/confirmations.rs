//! Checks each read index and read lease against the heartbeats that voters have answered.
//!
//! A mistake here gives a stale read only if the leader changes at that moment. The violation is
//! reported at the end of the run, so that an actual stale read takes precedence.
//!
//! Invariants:
//! - a read index covers all entries that were committed when the read arrived;
//! - a quorum has answered heartbeats that were sent after that arrival, or a read lease has held.
//!   A follower that forms a quorum with its leader may instead have asked it after that arrival;
//! - a read lease ends before the election timeout of a quorum, allowing for clock drift;
//! - it rests on no heartbeat from before a pause, a suspend or a change of the members;
//! - there is none in a term whose leader has asked a successor to campaign;
//! - except in a transfer, no server votes while a read lease may rest on its answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use kvraft_base::{Index, Instant, MemberId, Members, Term, Ticket};
use kvraft_raft::{Body, Message, RoleName};
use kvraft_replica::{ClientRequest, LaneId, LaneOutput, MachineIn};

use super::read_leases::{has_excess_drift, wall_offset_ms};
use crate::{
    types::Rule,
    world::{Findings, Notice, Observer, Stage, Turn, World},
};

/// The largest change between two roundings of the same clock offset.
const ROUNDING_MS: u64 = 2;

/// Allows for the rounding of a read lease's duration.
const ROUNDING: Duration = Duration::from_micros(1);

/// The time at which a heartbeat was sent, on three clocks.
#[derive(Clone, Copy, Debug)]
struct Heartbeat {
    world: Instant,
    leader: Instant,
    follower: Instant,
}

/// The leader of one term.
#[derive(Debug, Default)]
struct Leadership {
    id: MemberId,
    /// The unanswered heartbeats, by follower and round.
    sent: BTreeMap<(MemberId, u64), Heartbeat>,
    /// The newest heartbeat that each follower has answered.
    answered: BTreeMap<MemberId, Heartbeat>,
    /// The time of each follower's last read index request.
    asked_at: BTreeMap<MemberId, Instant>,
    /// The configurations of the term by index, each with the last time at which it was active.
    configurations: BTreeMap<Index, (Arc<Members>, Instant)>,
    /// The last turn in which the answers justified a read lease.
    leased_at: Option<Instant>,
    /// On the leader's clock: its last turn, and the last event that invalidated its read lease.
    stepped_at: Instant,
    invalidated_at: Instant,
    wall_offset_ms: u64,
    has_successor: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    leaderships: BTreeMap<Term, Leadership>,
    /// Each server's term before and after its last turn.
    terms: BTreeMap<MemberId, [Term; 2]>,
    /// The arrival of each pending linearizable read, and the last committed entry at that time.
    reads: BTreeMap<(MemberId, Ticket), (Instant, Index)>,
    /// The terms that began with a leadership transfer.
    transfers: BTreeSet<Term>,
    had_excess_drift: bool,
    violation: Option<(Rule, String)>,
}

impl Observer for Confirmations {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Request {
                id,
                ticket,
                request: ClientRequest::Query { linearizable: true, .. },
                ..
            } => _ = self.reads.insert((id, ticket), (world.now, world.ledger.end())),
            Notice::Turn(turn) => self.on_turn(world, turn),
            Notice::Message(message) => self.on_message(world, message),
            Notice::Stepped { id, lane: LaneId::Node, outputs } => {
                for output in outputs {
                    // `Responses` judges the reads that have no read index.
                    if let LaneOutput::Machine(MachineIn::Query { ticket, at, .. }) = *output
                        && at > Index::ZERO
                    {
                        self.check_read(id, ticket, at);
                    }
                }
            }
            Notice::ClockRateChanged => self.had_excess_drift |= has_excess_drift(world),
            Notice::Stage(Stage::Verdict) => {
                if let Some((rule, detail)) = self.violation.take() {
                    out.fail(rule, detail);
                }
            }
            _ => {}
        }
    }
}

impl Confirmations {
    /// Whether the leader of this server's last turn is known to have led at or after `since`.
    pub(crate) fn is_confirmed(&self, id: MemberId, since: Instant) -> bool {
        self.leaderships_of(id).any(|leadership| {
            leadership.leased_at >= Some(since)
                || leadership.has_quorum(since, |sent| sent.world >= since)
        })
    }

    /// The leaders of the terms in this server's last turn.
    fn leaderships_of(&self, id: MemberId) -> impl Iterator<Item = &Leadership> {
        let [first, last] = self.terms[&id];
        self.leaderships.range(first..=last).map(|(_, leadership)| leadership)
    }

    fn check_read(&mut self, id: MemberId, ticket: Ticket, index: Index) {
        let Some((arrival, committed)) = self.reads.remove(&(id, ticket)) else { return };
        let is_confirmed = self.is_confirmed(id, arrival)
            || self.leaderships_of(id).any(|it| it.is_confirmed_by_request(id, arrival));
        let mistake = if !is_confirmed {
            "no quorum had confirmed the leader since the read arrived".to_owned()
        } else if index < committed && !self.had_excess_drift {
            format!("entry {committed} was committed before the read arrived")
        } else {
            return;
        };
        let detail = format!("server {id} served a read at entry {index}, although {mistake}");
        self.violation.get_or_insert((Rule::ReadsAreConfirmed, detail));
    }

    fn on_turn(&mut self, world: &World, turn: &Turn<'_>) {
        let id = turn.status.id;
        let term = turn.status.term;
        // A crash can lose a term that was not durable.
        let previous = self.terms.get(&id).map_or(term, |[_, last]| term.min(*last));
        self.terms.insert(id, [previous, term]);
        if turn.status.role == RoleName::Leader {
            self.leaderships.entry(term).or_default().id = id;
        }
        for (_, leadership) in self.leaderships.range_mut(previous..=term) {
            if leadership.id != id {
                continue;
            }
            for (index, members) in &turn.active {
                leadership.configurations.insert(*index, (Arc::clone(members), world.now));
            }
            if let Some(mistake) = leadership.check_lease(world, turn) {
                let detail = format!("server {id} held a read lease in term {term} {mistake}");
                self.violation.get_or_insert((Rule::ReadLeaseIsExclusive, detail));
            }
        }
    }

    fn on_message(&mut self, world: &World, message: &Message) {
        let Message { from, to, term, .. } = *message;
        match (&message.body, self.leaderships.get_mut(&term)) {
            (Body::Heartbeat { round, .. }, Some(leadership))
                if world.servers.contains_key(&to) =>
            {
                leadership.sent.entry((to, *round)).or_insert_with(|| Heartbeat {
                    world: world.now,
                    leader: world.local_time(from),
                    follower: world.local_time(to),
                });
            }
            (Body::HeartbeatAnswer { round, .. }, Some(leadership)) => {
                if let Some(sent) = leadership.sent.remove(&(from, *round))
                    && leadership.answered.get(&from).is_none_or(|it| it.world < sent.world)
                {
                    leadership.answered.insert(from, sent);
                }
            }
            (Body::ReadRequest { .. }, Some(leadership)) => {
                leadership.asked_at.insert(from, world.now);
            }
            (Body::TimeoutNow, Some(leadership)) => leadership.has_successor = true,
            (Body::VoteRequest { transfer: true, .. }, _) => _ = self.transfers.insert(term),
            (Body::VoteRequest { .. } | Body::VoteAnswer { granted: true }, _) => {
                self.check_vote(world, from, term);
            }
            _ => {}
        }
    }

    fn check_vote(&mut self, world: &World, id: MemberId, term: Term) {
        if world.config.lease.is_none() || self.transfers.contains(&term) {
            return;
        }
        let mut earlier = self.leaderships.range(..term).rev();
        if let Some(sent) = earlier.find_map(|(_, leadership)| leadership.answered.get(&id))
            && world.local_time(id) < sent.follower + world.config.election_timeout
        {
            let detail = format!("server {id} voted in term {term} during an earlier read lease");
            self.violation.get_or_insert((Rule::ReadLeaseIsExclusive, detail));
        }
    }
}

impl Leadership {
    /// Whether `follower` has asked for a read index at or after `since`, and formed a quorum with
    /// the leader in a configuration that was active at or after `since`.
    fn is_confirmed_by_request(&self, follower: MemberId, since: Instant) -> bool {
        let is_pair = |id| id == self.id || id == follower;
        let mut configurations = self.configurations.values();
        self.asked_at.get(&follower).is_some_and(|at| *at >= since)
            && configurations.any(|(members, until)| *until >= since && members.is_quorum(is_pair))
    }

    /// Whether a quorum has answered recent heartbeats, in a configuration that was active at or
    /// after `since`.
    fn has_quorum(&self, since: Instant, is_recent: impl Fn(&Heartbeat) -> bool) -> bool {
        let has_answered = |id| id == self.id || self.answered.get(&id).is_some_and(&is_recent);
        let mut configurations = self.configurations.values();
        configurations.any(|(members, until)| *until >= since && members.is_quorum(has_answered))
    }

    /// Records a turn of the leader. Returns the reason why its read lease is invalid, if it is.
    fn check_lease(&mut self, world: &World, turn: &Turn<'_>) -> Option<&'static str> {
        let settings = world.config.lease?;
        let timeout = world.config.election_timeout;
        let drift = timeout * settings.drift_ppm_max / 1_000_000;
        let duration = timeout.saturating_sub(drift + settings.margin);
        let now = world.local_time(self.id);
        let offset_ms = wall_offset_ms(world, self.id);
        let was_paused = now.since(self.stepped_at) > world.config.heartbeat_interval * 2;
        let was_suspended =
            offset_ms.cast_signed().abs_diff(self.wall_offset_ms.cast_signed()) > ROUNDING_MS;
        if was_paused || was_suspended || turn.active[0].0 != turn.active[1].0 {
            self.invalidated_at = now;
        }
        self.stepped_at = now;
        self.wall_offset_ms = offset_ms;
        if self.has_quorum(world.now, |sent| now < sent.leader + duration) {
            self.leased_at = Some(world.now);
        }
        let until = turn.status.lease_until?;
        if self.has_successor {
            Some("after it had asked a successor to campaign")
        } else if until + ROUNDING < self.invalidated_at + duration {
            Some("from before a pause, a suspend or a change of the members")
        } else if !self.has_quorum(world.now, |sent| until <= sent.leader + duration) {
            Some("for longer than a quorum had confirmed")
        } else {
            None
        }
    }
}
