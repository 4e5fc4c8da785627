//! Detection of replaced disks, and admission of a server with an empty disk.
//!
//! A server whose disk was replaced has lost its votes and acknowledged entries, and cannot detect
//! that itself. For example, servers 1 and 2 acknowledge a write that 3 misses. Then 1 goes down
//! and 2 restarts with an empty disk. Server 2 would vote for 3, and the write would be lost. Its
//! peers prevent this by reporting that they know member 2 with a different data directory.
//!
//! Each directory gets a random id when it is created. Servers exchange these ids in a greeting
//! when they connect, persist the peer's id, and respond with the id they have on record. A founder
//! with an empty disk neither votes nor responds to its peers until either:
//! - enough peers that have taken part in consensus have recorded its directory as the first one
//!   they know for this member. A majority, including the server itself, records each directory
//!   before its first vote, so one of these peers would know of an earlier directory; or
//! - all initial members are connected and new, and any members that were added later have had
//!   time to connect to one of them. The cluster is then being founded.
//!
//! A greeting from a member that was added later proves that the cluster exists.
//!
//! With `founds_with_majority`, both rules are weaker, as in etcd. The first also counts empty
//! peers, and the second needs only a majority. If a majority of the disks is lost at once, the
//! cluster is then founded a second time. The new state has a different founding id, and servers
//! with different founding ids ignore each other.
//!
//! Invariants:
//! - a greeting reports only durable state;
//! - if a peer's founding id differs, or its directory is not the recorded one, all its frames
//!   except greetings are ignored.
//!
//! Limitations: nothing detects an added member that is started in an empty directory without
//! `--join`, if no peer has recorded its directory yet. If all initial members are empty, and no
//! member that was added later connects within `founding_delay`, they found another cluster.

mod first_start;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Position, Term, majority};
use kvraft_raft::{AppendOutcome, Body, Event, IgnoreReason, Input, Message};
use kvraft_store::Directories;
use serde::{Deserialize, Serialize};

use super::context::Context;
use crate::messages::{ConnectionKind, DiskIdentity, Fatal, Frame, JournalIn, LaneOutput, send};

/// The time after which a server first reports that it is waiting for admission.
const FIRST_REMINDER_DELAY: Duration = Duration::from_secs(5);

/// The interval at which it repeats that report.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

/// The peers' known data directories, and this server's admission status.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Greetings {
    /// The id of this server's data directory. 0 disables the exchange of these ids (greetings).
    directory: u64,
    /// The founding id in this server's state, which distinguishes clusters with equal cluster ids.
    founding: u64,
    /// The ids of the peers' data directories that this server has persisted.
    persisted: Directories,
    /// The ids of the peers' data directories, including those not yet persisted.
    known: Directories,
    /// Connected peers, and whether each one's last greeting since it connected was accepted.
    connected: BTreeMap<MemberId, bool>,
    /// Peers whose frames are ignored.
    strangers: BTreeSet<MemberId>,
    /// The last entry that each peer has acknowledged as durable.
    confirmed: BTreeMap<MemberId, Position>,
    /// Set while this server, which started with an empty disk, waits for its peers to admit it.
    admission: Option<AdmissionAnswers>,
    /// When to resend greetings to peers that have not responded.
    greet_at: Option<Instant>,
    /// Set after a fatal error. The server may run for a moment longer, but must ignore its peers.
    has_failed: bool,
}

/// The peers' responses to a new server that is waiting for admission.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct AdmissionAnswers {
    /// When this server began to wait for admission. Set to [`Instant::NEVER`] once a cluster is
    /// known to exist, so that this server never founds another.
    since: Instant,
    remind_at: Instant,
    /// The initial members that know this server by its current directory, and the state of each.
    answers: BTreeMap<MemberId, PeerState>,
    /// Whether a cluster may be founded only while all initial members are connected.
    needs_all_founders: bool,
    /// Whether all initial members have been connected at once, before the cluster was established.
    has_met_all_founders: bool,
}

/// The state of a peer that has responded. Flight recordings store the variant's position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum PeerState {
    /// The peer belongs to a cluster that already exists.
    Established,
    /// The peer has no term and no log, so it may have lost its records of other directories.
    Empty,
    /// With `needs_all_founders`: the peer has taken part in consensus, but has no founding id yet.
    /// That lasts until the cluster version is first raised, which one stopped member can prevent.
    Founding,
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
        // Discard the peer's response if it reported an empty disk: it may reconnect with its
        // original disk, which would show that the cluster already exists.
        if let Some(admission) = self.admission.as_mut().filter(|it| it.needs_all_founders) {
            admission.answers.retain(|id, state| *id != peer || *state == PeerState::Established);
        }
    }

    /// Whether `peer` is connected. With greetings disabled, only closed connections are tracked.
    pub(super) fn is_connected(&self, cx: &Context, peer: MemberId) -> bool {
        (self.directory == 0 || self.connected.contains_key(&peer))
            && !cx.unreachable.contains(&peer)
    }

    /// Whether this server has ever been in contact with `peer`, according to the greetings.
    pub(super) fn has_met(&self, peer: MemberId) -> bool {
        // With greetings disabled, contact is not tracked, so assume that there was some.
        self.directory == 0 || self.connected.contains_key(&peer) || self.known.contains_key(&peer)
    }

    /// Whether the peer has a different founding id or an unrecognized disk, or has rejected this
    /// server's disk.
    pub(super) fn is_stranger(&self, peer: MemberId) -> bool {
        self.has_failed || self.strangers.contains(&peer)
    }

    /// Records the position that a peer acknowledges as durable. If the peer later returns with
    /// less, its directory was replaced with an older copy.
    pub(super) fn on_message(&mut self, now: Instant, message: &Message) {
        assert!(!self.is_stranger(message.from), "no message of a rejected peer reaches Raft");
        if let Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } }
        | Body::HeartbeatAnswer { matched, .. } = &message.body
        {
            let known = self.confirmed.entry(message.from).or_insert(Position::ZERO);
            *known = (*known).max(*matched);
        }
        // The sender takes part in consensus, so its next response may admit this server.
        if self.admission.as_ref().is_some_and(|admission| admission.has_met_all_founders) {
            self.greet_at = Some(now);
        }
    }

    fn has_silent_peers(&self) -> bool {
        self.admission.is_some() || self.connected.values().any(|has_greeted| !has_greeted)
    }
}

impl Greetings {
    pub(super) fn introduce(
        &mut self,
        cx: &mut Context,
        now: Instant,
        directory: u64,
        persisted: Directories,
        founding: u64,
        is_new: bool,
    ) {
        let has_delay = !cx.options.founding_delay.is_zero();
        let waits = cx.founding_members().is_some_and(|it| it.voters().len() > 1 || has_delay);
        // A server records its own id in `persisted` when it is admitted, so that it need not wait
        // again after a restart with the same disk.
        let is_admitted = persisted.contains_key(&cx.me);
        let admission = (is_new && waits && !is_admitted).then(|| {
            cx.raft.await_admission();
            AdmissionAnswers {
                since: now,
                remind_at: now + FIRST_REMINDER_DELAY,
                answers: BTreeMap::new(),
                needs_all_founders: cx.options.auto_rejoin || !cx.options.founds_with_majority,
                has_met_all_founders: false,
            }
        });
        let greet_at = admission.is_some().then_some(now);
        let known = persisted.clone();
        *self =
            Self { directory, founding, persisted, known, admission, greet_at, ..Self::default() };
    }

    pub(super) fn lineage(&self) -> (u64, &Directories) {
        (self.founding, &self.known)
    }

    /// Sends a greeting to a newly connected peer.
    pub(super) fn on_connected(
        &mut self,
        cx: &Context,
        now: Instant,
        peer: MemberId,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.directory != 0 {
            self.connected.insert(peer, false);
            let again = now + cx.raft.election_timeout();
            self.greet_at.get_or_insert(again);
            self.greet(cx, peer, true, out);
        }
    }

    /// Whether `peer` is not an initial member, while this server awaits admission. Such a peer
    /// proves that the cluster already exists and must not be founded again.
    fn is_later_member(&self, cx: &Context, peer: MemberId) -> bool {
        self.admission.is_some() && !cx.bootstrap.contains(peer)
    }

    fn greet(&self, cx: &Context, to: MemberId, wants_answer: bool, out: &mut Vec<LaneOutput>) {
        // Do not greet a member that was added later. It may have no record of this member's
        // original data directory, and would then accept the current, empty one as the original.
        if self.is_later_member(cx, to) {
            return;
        }
        let greeting = DiskIdentity {
            directory: self.directory,
            founding: self.founding,
            is_new: cx.raft.hard_state().term == Term::ZERO && cx.raft.last() == Position::ZERO,
            knows: self.persisted.get(&to).copied().unwrap_or(0),
            confirmed: self.confirmed.get(&to).copied().unwrap_or(Position::ZERO),
            wants_answer,
        };
        send(to, ConnectionKind::Control, &Frame::DiskIdentity(greeting), out);
    }

    /// Resends unanswered greetings, and checks whether a new server can now be admitted.
    pub(super) fn tick(&mut self, cx: &mut Context, now: Instant, out: &mut Vec<LaneOutput>) {
        self.decide_admission(cx, now, out);
        if self.greet_at.is_none_or(|at| now < at) {
            return;
        }
        let silent: BTreeSet<MemberId> = match &self.admission {
            Some(admission) => {
                let others = cx.bootstrap.ids().into_iter().filter(|id| *id != cx.me);
                others.filter(|id| !admission.answers.contains_key(id)).collect()
            }
            None => {
                let connected = self.connected.iter();
                connected.filter(|(_, greeted)| !**greeted).map(|(id, _)| *id).collect()
            }
        };
        for peer in &silent {
            self.greet(cx, *peer, true, out);
        }
        // Also greet the peers that have already responded: a peer that counted as new responds
        // differently once it has the cluster's state.
        if let Some(admission) = self.admission.as_ref().filter(|it| it.needs_all_founders) {
            for peer in admission.answers.keys() {
                self.greet(cx, *peer, true, out);
            }
        }
        let pause = match self.admission {
            Some(_) => cx.raft.election_timeout() / 10,
            None => cx.raft.election_timeout(),
        };
        self.greet_at = self.has_silent_peers().then_some(now + pause);
        if let Some(admission) = &mut self.admission
            && admission.remind_at <= now
        {
            admission.remind_at = now + REMINDER_INTERVAL;
            let silent = silent.into_iter().collect();
            out.push(LaneOutput::Event(Event::AdmissionAwaited { silent }));
        }
    }

    pub(super) fn on_greeting(
        &mut self,
        cx: &mut Context,
        now: Instant,
        from: MemberId,
        greeting: &DiskIdentity,
        out: &mut Vec<LaneOutput>,
    ) {
        let own = self.directory;
        if own == 0 {
            return;
        }
        let knows_another = greeting.knows != 0 && greeting.knows != own;
        let is_other_state =
            greeting.founding != 0 && self.founding != 0 && greeting.founding != self.founding;
        // A disk that was replaced and then restored from the cluster's backup is not empty, but
        // has no record of any peer's data directory.
        let is_restored = self.persisted.is_empty() && !is_other_state;
        if knows_another && self.may_be_forgotten_by(greeting) {
            // `tick` asks this peer again.
            self.strangers.insert(from);
            return;
        }
        let is_rejected = knows_another && (self.admission.is_some() || is_restored);
        // If there are several initial members, this server may merely have started late. It waits
        // for the others to confirm that, unless `auto_rejoin` replaces it.
        let may_be_late = !cx.options.auto_rejoin && cx.bootstrap.voters().len() > 1;
        if is_rejected || (self.is_later_member(cx, from) && !may_be_late) {
            let fatal = Fatal::DiskReplaced { member: cx.me, peer: from };
            return self.fail(fatal, out);
        }
        self.forget_unused_directory(cx, from, greeting);
        let known = self.known.get(&from).copied();
        let is_replaced = known.is_some_and(|known| known != greeting.directory);
        let is_stranger = knows_another || is_other_state || is_replaced;
        let was_silent = self.connected.get(&from) == Some(&false);
        self.connected.entry(from).and_modify(|greeted| *greeted = !is_stranger);
        if is_stranger {
            // Keep asking, because this may be a delayed greeting from the peer's previous process.
            self.greet_at.get_or_insert_with(|| now + cx.raft.election_timeout());
            if self.strangers.insert(from) {
                out.push(LaneOutput::Event(Event::StrangerMet { peer: from, is_other_state }));
            }
            if greeting.wants_answer {
                self.greet(cx, from, false, out);
            }
            return;
        }
        self.strangers.remove(&from);
        let last = cx.raft.last();
        let confirmed = greeting.confirmed;
        // The log may legitimately end before the acknowledged position only if a leader of a later
        // term has overwritten those entries.
        let is_replaceable = confirmed.term < cx.raft.hard_state().term;
        if last < confirmed && !is_replaceable && !cx.raft.is_log_incomplete_or_replaced() {
            let member = cx.me;
            let fatal = Fatal::DiskOlder { member, peer: from, confirmed, last };
            return self.fail(fatal, out);
        }
        if was_silent {
            // Each direction has its own connection. This greeting shows that the peer's is up too,
            // and its earlier responses may have been dropped.
            cx.raft.step(now, Input::Connected { peer: from });
        }
        if known.is_none() {
            self.note(cx, from, greeting.directory, out);
        } else if greeting.wants_answer {
            self.greet(cx, from, false, out);
        }
        self.record_answer(cx, now, from, greeting, out);
    }

    /// Counts an accepted greeting towards the admission, if this server awaits one.
    fn record_answer(
        &mut self,
        cx: &mut Context,
        now: Instant,
        from: MemberId,
        greeting: &DiskIdentity,
        out: &mut Vec<LaneOutput>,
    ) {
        let Some(admission) = &mut self.admission else { return };
        let is_initial_member = cx.bootstrap.contains(from);
        // If all initial members are needed, one that has merely voted in the first election must
        // not block the founding. So it is established only once it has a founding id, which proves
        // that a majority has committed one.
        let state = if !is_initial_member {
            PeerState::Established
        } else if greeting.is_new {
            PeerState::Empty
        } else if admission.needs_all_founders && greeting.founding == 0 {
            PeerState::Founding
        } else {
            PeerState::Established
        };
        if is_initial_member && greeting.knows == self.directory {
            admission.answers.insert(from, state);
            self.decide_admission(cx, now, out);
        } else if state == PeerState::Established {
            // The peer has state, so a cluster already exists and this server must not found
            // another. Do not wait for the peer to acknowledge this data directory: if this server
            // was removed, it never will.
            admission.since = Instant::NEVER;
        }
    }

    /// Stops the server if a leader's log contradicts locally committed entries. Such a leader can
    /// be elected only if its voters' disks have lost entries. A leader that has not sent a
    /// greeting does not stop the server, because it may belong to another cluster with the same
    /// ids.
    pub(super) fn end_if_contradicted(
        &mut self,
        cx: &Context,
        events: &[Event],
        out: &mut Vec<LaneOutput>,
    ) {
        let by = |event: &Event| match event {
            Event::Ignored { from, reason: IgnoreReason::ContradictsCommit, .. } => Some(*from),
            _ => None,
        };
        let Some(leader) = events.iter().find_map(by) else { return };
        let has_greeted = self.connected.get(&leader) == Some(&true);
        if self.directory != 0 && has_greeted && !self.is_stranger(leader) {
            let member = cx.me;
            let commit = cx.raft.status().commit;
            self.fail(Fatal::OthersOlder { member, leader, commit }, out);
        }
    }

    /// Records a peer's directory. The response is sent once the record is durable.
    ///
    /// A removed server is not recorded and gets no response. It keeps resending its greeting, and
    /// persisting each one would leave a slow disk no time for the log.
    fn note(&mut self, cx: &Context, peer: MemberId, directory: u64, out: &mut Vec<LaneOutput>) {
        if cx.raft.members().has_removed(peer) {
            return;
        }
        self.known.insert(peer, directory);
        self.forget_removed_peers(cx);
        out.push(LaneOutput::Journal(JournalIn::Remember(self.known.clone())));
    }

    /// Emits a fatal error once, which stops the server.
    fn fail(&mut self, fatal: Fatal, out: &mut Vec<LaneOutput>) {
        self.directory = 0;
        self.greet_at = None;
        self.admission = None;
        self.has_failed = true;
        out.push(LaneOutput::Fatal(fatal));
    }

    /// Drops the records of removed members, whose ids are never reused.
    fn forget_removed_peers(&mut self, cx: &Context) {
        let members = cx.raft.members();
        let is_removed = |id: &MemberId| members.has_removed(*id);
        self.known.retain(|id, _| !is_removed(id));
        self.confirmed.retain(|id, _| !is_removed(id));
    }

    /// Responds to the peers whose directory ids have just become durable.
    pub(super) fn on_remembered(
        &mut self,
        cx: &Context,
        persisted: Directories,
        out: &mut Vec<LaneOutput>,
    ) {
        let before = std::mem::replace(&mut self.persisted, persisted);
        let new = self.persisted.iter().filter(|(id, it)| before.get(*id) != Some(*it));
        for peer in new.map(|(id, _)| *id).filter(|id| *id != cx.me).collect::<Vec<_>>() {
            self.greet(cx, peer, false, out);
        }
    }

    fn decide_admission(&mut self, cx: &mut Context, now: Instant, out: &mut Vec<LaneOutput>) {
        let Some(admission) = &mut self.admission else { return };
        assert!(cx.raft.awaits_admission(), "an empty server does not vote before its admission");
        let voters = cx.bootstrap.voters();
        let answers = &admission.answers;
        let answered = answers.len();
        let majority = majority(voters.len());
        let (witnesses, founders_min) = if admission.needs_all_founders {
            (answers.values().filter(|state| **state != PeerState::Empty).count(), voters.len())
        } else {
            (answered, majority)
        };
        // If this member had an earlier data directory, a majority recorded it. So require enough
        // responses to include at least one peer from every majority.
        let is_known_enough = voters.len() - majority < witnesses;
        let mut delay = cx.options.founding_delay;
        // A silent initial member may have data. With `auto_rejoin`, empty disks are routine, so a
        // member that was added later is likely to have data.
        if answered + 1 < voters.len() || cx.options.auto_rejoin {
            delay = delay.max(cx.raft.election_timeout() * 2);
        }
        let may_found = answers.values().all(|state| *state != PeerState::Established)
            && founders_min <= answered + 1
            && admission.since != Instant::NEVER;
        let is_founding = may_found && admission.since + delay <= now;
        // A peer that started earlier ends its delay earlier. This server then follows it, so that
        // the cluster tolerates a failure from its first election on.
        admission.has_met_all_founders |= may_found && admission.needs_all_founders;
        let follows_peer = admission.has_met_all_founders && witnesses > 0;
        if is_known_enough || is_founding || follows_peer {
            self.admission = None;
            cx.raft.admit();
            // A sole initial member leads at once, and so never awaits admission again.
            if voters.len() > 1 {
                self.known.insert(cx.me, self.directory);
                out.push(LaneOutput::Journal(JournalIn::Remember(self.known.clone())));
            }
            out.push(LaneOutput::Event(Event::Admitted));
        }
    }
}
