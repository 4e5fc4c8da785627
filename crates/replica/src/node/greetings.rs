//! Who the peers are by the disks on which they keep their promises, and whether this server, whose
//! disk is empty, may take part.
//!
//! Why: a server whose disk was replaced has forgotten its votes and what it acknowledged, and
//! cannot know that. An example: servers 1 and 2 have acknowledged a write that 3 missed. Then 1 is
//! down, and 2 comes back with an empty disk. It would vote for 3, and the write would be gone.
//! But its peers have met member 2 with another data directory, and say so.
//!
//! Each directory has a number that is drawn when it is made. Servers greet each other with it when
//! they connect, note durably whom they have met, and answer with what they have noted. A founder
//! with an empty disk neither votes nor answers its peers until
//! - so many others have noted its directory, and had noted none before, that one of them would know
//!   of an earlier one: a server is noted by a majority, itself included, before it first votes; or
//! - a majority, itself included, is as new, nobody who answers is not, and the others have had time
//!   to answer: the cluster begins now.
//!
//! If a majority of the disks is lost at once, the second rule lets the cluster begin a second
//! time. Its state then has another founding id, and servers with different ones do not listen to
//! each other.
//!
//! Invariants:
//! - a greeting says only what is durable here;
//! - nothing but greetings is heard from a peer of another state, or with another directory than the
//!   one that was noted.
//!
//! What it lacks: any protection where a server that joins later is started without `--join` in an
//! empty directory before anybody has met it. Who founded the cluster alone and is started on an
//! empty disk has nobody to ask: it only waits for two election timeouts whether somebody comes who
//! knows it, and otherwise begins another cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Position, Term, majority};
use kvraft_raft::{AppendOutcome, Body, Event, IgnoreReason, Message};
use kvraft_store::Directories;
use serde::{Deserialize, Serialize};

use super::Node;
use crate::{
    fatal::Fatal,
    frame::{Frame, Greeting},
    lane_output::{ConnectionKind, JournalIn, LaneOutput},
    outgoing::send,
};

/// A server that waits to be admitted says so again after this long.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

/// Whom this server has met on which disk, and whether it may take part.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Greetings {
    /// This server's directory. 0: it greets nobody.
    directory: u64,
    /// The founding id of the state here.
    founding: u64,
    /// The directories of the peers, as they are on the disk.
    met: Directories,
    /// The directories of the peers, with those that are on their way to the disk.
    noted: Directories,
    /// Peers that are connected, and whether they have greeted since then.
    connected: BTreeMap<MemberId, bool>,
    /// Peers that are not listened to.
    strangers: BTreeSet<MemberId>,
    /// The last entry that each peer has said to have on its disk.
    confirmed: BTreeMap<MemberId, Position>,
    /// While this server waits to be admitted.
    admission: Option<AdmissionAnswers>,
    /// When those are greeted again who have not answered.
    greet_at: Option<Instant>,
}

/// What peers have said to a new server that wants to take part.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct AdmissionAnswers {
    /// Since when it waits; [`Instant::NEVER`] if there is a cluster already, so that none begins.
    since: Instant,
    remind_at: Instant,
    /// Who has noted this server's directory and knows no other, and whether it is new itself.
    answers: BTreeMap<MemberId, bool>,
}

impl Greetings {
    pub(super) fn deadline(&self) -> Instant {
        self.greet_at.unwrap_or(Instant::NEVER)
    }

    pub(super) fn on_founding(&mut self, founding: u64) {
        self.founding = founding;
    }

    pub(super) fn on_disconnected(&mut self, peer: MemberId) {
        self.connected.remove(&peer);
    }

    /// Whether this server has ever met a peer, as far as greetings say.
    pub(super) fn has_met(&self, peer: MemberId) -> bool {
        // Who greets nobody cannot tell.
        self.directory == 0 || self.connected.contains_key(&peer) || self.noted.contains_key(&peer)
    }

    /// Whether what this peer says is of another state, or of a disk that nobody knows.
    pub(super) fn is_stranger(&self, peer: MemberId) -> bool {
        self.strangers.contains(&peer)
    }

    /// Remembers what a peer says to have on its disk: if it ever comes back with less, somebody
    /// has put an older copy of it in its place.
    pub(super) fn on_message(&mut self, message: &Message) {
        if let Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } }
        | Body::HeartbeatAnswer { matched, .. } = &message.body
        {
            let known = self.confirmed.entry(message.from).or_insert(Position::ZERO);
            *known = (*known).max(*matched);
        }
    }

    fn is_anybody_silent(&self) -> bool {
        self.admission.is_some() || self.connected.values().any(|has_greeted| !has_greeted)
    }
}

impl Node {
    /// Greets peers from now on, as the server of `directory`, whose disk says that it has `met`
    /// others. `is_new`: it knows of no promise that it has made.
    pub fn introduce(
        &mut self,
        now: Instant,
        directory: u64,
        met: Directories,
        founding: u64,
        is_new: bool,
    ) {
        let lone_founder_waits = self.options.lone_founder_waits;
        let waits =
            self.founding_members().is_some_and(|it| 1 < it.voters().len() || lone_founder_waits);
        // Its own entry says that it was admitted once on this disk.
        let is_admitted = met.contains_key(&self.me);
        let admission = (is_new && waits && !is_admitted).then(|| {
            self.raft.await_admission();
            AdmissionAnswers {
                since: now,
                remind_at: now + REMINDER_INTERVAL,
                answers: BTreeMap::new(),
            }
        });
        let greet_at = admission.is_some().then_some(now);
        let noted = met.clone();
        self.greetings = Greetings {
            directory,
            founding,
            met,
            noted,
            admission,
            greet_at,
            ..Greetings::default()
        };
    }

    /// The founding id of the state and the directories of the peers that were met, for
    /// [`PeerIdentity::new`](crate::PeerIdentity::new).
    #[must_use]
    pub fn lineage(&self) -> (u64, &Directories) {
        (self.greetings.founding, &self.greetings.noted)
    }

    /// A peer is reached: greets it.
    pub(super) fn on_peer_reached(
        &mut self,
        now: Instant,
        peer: MemberId,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.greetings.directory != 0 {
            self.greetings.connected.insert(peer, false);
            let again = now + self.patience();
            self.greetings.greet_at.get_or_insert(again);
            self.greet(peer, true, out);
        }
    }

    /// How long peers have to answer a greeting.
    fn patience(&self) -> Duration {
        self.raft.election_timeout()
    }

    fn is_new(&self) -> bool {
        let status = self.raft.hard_state();
        status.term == Term::ZERO && self.raft.last() == Position::ZERO
    }

    fn greet(&self, to: MemberId, wants_answer: bool, out: &mut Vec<LaneOutput>) {
        let it = &self.greetings;
        let greeting = Greeting {
            directory: it.directory,
            founding: it.founding,
            is_new: self.is_new(),
            knows: it.met.get(&to).copied().unwrap_or(0),
            confirmed: it.confirmed.get(&to).copied().unwrap_or(Position::ZERO),
            wants_answer,
        };
        send(to, ConnectionKind::Control, &Frame::Greeting(greeting), out);
    }

    /// Greets again who has not answered, and looks whether a new server may take part by now.
    pub(super) fn tick_greetings(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        self.decide_admission(now, out);
        if self.greetings.greet_at.is_none_or(|at| now < at) {
            return;
        }
        let silent: BTreeSet<MemberId> = match &self.greetings.admission {
            Some(admission) => {
                let others = self.bootstrap.ids().into_iter().filter(|id| *id != self.me);
                others.filter(|id| !admission.answers.contains_key(id)).collect()
            }
            None => {
                let connected = self.greetings.connected.iter();
                connected.filter(|(_, greeted)| !**greeted).map(|(id, _)| *id).collect()
            }
        };
        for peer in &silent {
            self.greet(*peer, true, out);
        }
        let pause = match self.greetings.admission {
            Some(_) => self.patience() / 10,
            None => self.patience(),
        };
        self.greetings.greet_at = self.greetings.is_anybody_silent().then_some(now + pause);
        if let Some(admission) = &mut self.greetings.admission
            && admission.remind_at <= now
        {
            admission.remind_at = now + REMINDER_INTERVAL;
            let silent = silent.into_iter().collect();
            out.push(LaneOutput::Event(Event::AdmissionAwaited { silent }));
        }
    }

    pub(super) fn on_greeting(
        &mut self,
        now: Instant,
        from: MemberId,
        greeting: &Greeting,
        out: &mut Vec<LaneOutput>,
    ) {
        let own = self.greetings.directory;
        if own == 0 {
            return;
        }
        let knows_another = greeting.knows != 0 && greeting.knows != own;
        let is_other_state = greeting.founding != 0
            && self.greetings.founding != 0
            && greeting.founding != self.greetings.founding;
        // A backup was restored here once more, for a server that has lost its disk since.
        let is_restored = self.greetings.met.is_empty() && !is_other_state;
        if knows_another && (self.greetings.admission.is_some() || is_restored) {
            let fatal = Fatal::DiskReplaced { member: self.me, peer: from };
            return self.end_by_greeting(fatal, out);
        }
        let noted = self.greetings.noted.get(&from).copied();
        let is_replaced = noted.is_some_and(|noted| noted != greeting.directory);
        self.greetings.connected.entry(from).and_modify(|greeted| *greeted = true);
        if knows_another || is_other_state || is_replaced {
            if self.greetings.strangers.insert(from) {
                out.push(LaneOutput::Event(Event::StrangerMet { peer: from, is_other_state }));
            }
            if greeting.wants_answer {
                self.greet(from, false, out);
            }
            return;
        }
        self.greetings.strangers.remove(&from);
        let (last, confirmed) = (self.raft.last(), greeting.confirmed);
        // Only a leader of a later term can have replaced what was confirmed.
        let is_replaceable = confirmed.term < self.raft.hard_state().term;
        if last < confirmed && !is_replaceable && !self.raft.is_log_incomplete_or_replaced() {
            let member = self.me;
            let fatal = Fatal::DiskOlder { member, peer: from, confirmed, last };
            return self.end_by_greeting(fatal, out);
        }
        if noted.is_none() {
            self.note(from, greeting.directory, out);
        } else if greeting.wants_answer {
            self.greet(from, false, out);
        }
        let Some(admission) = &mut self.greetings.admission else { return };
        if greeting.knows == own {
            admission.answers.insert(from, greeting.is_new);
            self.decide_admission(now, out);
        } else if !greeting.is_new {
            // There is a cluster, so none may begin here. This peer may never answer more: it notes
            // no directory of a server that was removed.
            admission.since = Instant::NEVER;
        }
    }

    /// Ends where a leader's log contradicts what is committed here: no majority elects such a
    /// leader unless its disks have lost entries. Who has not greeted yet may be of another cluster
    /// that began under the same ids, and is a stranger then.
    pub(super) fn end_if_contradicted(&mut self, events: &[Event], out: &mut Vec<LaneOutput>) {
        let by = |event: &Event| match event {
            Event::Ignored { from, reason: IgnoreReason::ContradictsCommit, .. } => Some(*from),
            _ => None,
        };
        let Some(leader) = events.iter().find_map(by) else { return };
        let has_greeted = self.greetings.connected.get(&leader) == Some(&true);
        if self.greetings.directory != 0 && has_greeted && !self.greetings.is_stranger(leader) {
            let (member, commit) = (self.me, self.raft.status().commit);
            self.end_by_greeting(Fatal::OthersOlder { member, leader, commit }, out);
        }
    }

    /// Notes whom it has met. The answer waits until this is on the disk.
    ///
    /// A removed server is not noted, and so gets no answer. It greets again and again, and if each
    /// greeting were written, a slow disk would have no time left for the log.
    fn note(&mut self, peer: MemberId, directory: u64, out: &mut Vec<LaneOutput>) {
        if self.raft.members().has_removed(peer) {
            return;
        }
        self.greetings.noted.insert(peer, directory);
        self.forget_removed_peers();
        out.push(LaneOutput::Journal(JournalIn::Remember(self.greetings.noted.clone())));
    }

    /// Said once: whoever hears it stops this server.
    fn end_by_greeting(&mut self, fatal: Fatal, out: &mut Vec<LaneOutput>) {
        (self.greetings.directory, self.greetings.greet_at) = (0, None);
        out.push(LaneOutput::Fatal(fatal));
    }

    /// Ids do not come back, so that nobody needs to know the disks of those who have left.
    fn forget_removed_peers(&mut self) {
        let members = self.raft.members();
        let is_removed = |id: &MemberId| members.has_removed(*id);
        self.greetings.noted.retain(|id, _| !is_removed(id));
        self.greetings.confirmed.retain(|id, _| !is_removed(id));
    }

    /// What was noted is on the disk: those who were met learn of it.
    pub(super) fn on_remembered(&mut self, met: Directories, out: &mut Vec<LaneOutput>) {
        let before = std::mem::replace(&mut self.greetings.met, met);
        let new = self.greetings.met.keys().filter(|id| !before.contains_key(id));
        for peer in new.copied().filter(|id| *id != self.me).collect::<Vec<_>>() {
            self.greet(peer, false, out);
        }
    }

    fn decide_admission(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        let Some(admission) = &self.greetings.admission else { return };
        let voters = self.bootstrap.voters();
        let answers = &admission.answers;
        let answered = voters.iter().filter(|id| answers.contains_key(id)).count();
        // Of so many others one at least has noted whatever directory this member had before.
        let majority = majority(voters.len());
        let is_known_enough = voters.len() - majority < answered;
        let is_founding = answers.values().all(|is_new| *is_new)
            && majority <= answered + 1
            && admission.since + self.patience() * 2 <= now;
        if is_known_enough || is_founding {
            self.greetings.admission = None;
            self.raft.admit();
            self.greetings.noted.insert(self.me, self.greetings.directory);
            out.push(LaneOutput::Journal(JournalIn::Remember(self.greetings.noted.clone())));
            out.push(LaneOutput::Event(Event::Admitted));
        }
    }
}
