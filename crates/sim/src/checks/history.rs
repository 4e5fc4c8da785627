//! The verdict on a finished run: checks the clients' responses against the committed log.
//!
//! The log shows where each write took effect. The history is annotated with these positions and
//! then checked like any other: in the order that the servers report (`witness`), and by a search
//! that uses only client observations (`judge`).
//!
//! Sessions are replayed by a small independent implementation, so that the check does not have to
//! trust the servers about which duplicate of an operation took effect.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::{ClientId, EntryKind, Index, Instant, LeaseId, OpId, Term};
use kvraft_history::{
    History, HistoryEvent, OpName, Operation, PastModel, Place, Role, Searched, StoreState,
    WitnessViolation, Witnessed, check_witness, describe_violation, words::describe_operation,
};
use kvraft_kv::{Command, Request, Requester, SessionOp};
use kvraft_replica::{Outcome as ReplicaOutcome, Reply};

use crate::{
    checks::CommittedEntry,
    model::accounts::{Accounts, is_denial},
    types::violation::{Check, Violation},
    workloads::clients::client::{Opened, OriginKey},
};

/// An attempt that reached a server.
#[derive(Clone, Debug)]
pub(crate) struct Sent {
    pub(crate) name: OpName,
    /// The requester's identity, as the server knew it.
    pub(crate) by: Requester,
    /// Whether the server reported a definite failure.
    pub(crate) failed: bool,
}

/// The authorization decision for a read.
#[derive(Debug)]
struct JudgedRead {
    name: OpName,
    by: Requester,
    /// The applied index at the time of the decision.
    index: Index,
    is_denied: bool,
}

/// The client activity observed by the simulator.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    pub(crate) history: History,
    pub(crate) sent: BTreeMap<OriginKey, Sent>,
    pub(crate) opened: Vec<Opened>,
    /// The first response to each write.
    answers: BTreeMap<OpName, Bytes>,
    judged_reads: Vec<JudgedRead>,
    /// Writes that were denied for lack of permission.
    denied: BTreeSet<OpName>,
    /// The result of the black-box linearizability search, if it ran.
    pub(crate) searched: Option<Searched>,
    /// The history operations that represent the deletion of keys when a lease ended, by log index.
    pub(crate) lease_ends: BTreeMap<Index, OpName>,
    /// The operations that demonstrate the violation, if one was found.
    pub(crate) blamed: Vec<OpName>,
}

/// A violation and the operations that demonstrate it.
#[derive(Debug)]
struct Blame {
    violation: Violation,
    names: Vec<OpName>,
}

impl Blame {
    fn new(check: Check, detail: String, name: OpName) -> Self {
        Self { violation: Violation::new(check, detail), names: vec![name] }
    }
}

impl From<Violation> for Blame {
    fn from(violation: Violation) -> Self {
        Self { violation, names: Vec::new() }
    }
}

impl Evidence {
    /// Fails if the same write got a different response before.
    pub(crate) fn on_answer(&mut self, name: OpName, answer: Bytes) -> Result<(), String> {
        let first = self.answers.entry(name).or_insert_with(|| answer.clone());
        if *first == answer {
            return Ok(());
        }
        Err(format!("{name} got two different responses: {first:?} and {answer:?}"))
    }

    /// Records a server's authorization decision. Returns whether the request was denied.
    pub(crate) fn note_denial(&mut self, key: OriginKey, reply: &Reply) -> bool {
        let Some(Sent { name, by, .. }) = self.sent.get(&key) else { return false };
        match &reply.outcome {
            ReplicaOutcome::Answered(result) => {
                let is_denied = result.as_ref().is_err_and(is_denial);
                let (name, by) = (*name, by.clone());
                self.judged_reads.push(JudgedRead { name, by, index: reply.index, is_denied });
                is_denied
            }
            ReplicaOutcome::Done(Err(refused)) if is_denial(refused) => {
                self.denied.insert(*name);
                true
            }
            _ => false,
        }
    }
}

/// The result of checking a run.
#[derive(Debug)]
pub(crate) struct Judged {
    /// The final state of the store.
    pub(crate) state: StoreState,
    /// The number of entries that duplicated an already applied operation.
    pub(crate) duplicate_count: u64,
    /// Entries whose session had expired.
    pub(crate) expired_count: u64,
}

/// Assigns each operation its log position, and then checks the history. Returns the first
/// violation. The operations that demonstrate it are stored in `evidence.blamed`.
pub(crate) fn check(
    agreed: &[CommittedEntry],
    evidence: &mut Evidence,
    at: Instant,
) -> Result<Judged, Violation> {
    judge(agreed, evidence, at).map_err(|Blame { violation, names }| {
        evidence.blamed = names;
        violation
    })
}

fn judge(agreed: &[CommittedEntry], evidence: &mut Evidence, at: Instant) -> Result<Judged, Blame> {
    let mut replayed = Replayed::default();
    replayed.replay(agreed, evidence)?;
    for (name, index) in &replayed.places {
        evidence.history.place(at, *name, Place { order: index.0, role: Role::Executed });
    }
    check_opened(&replayed, evidence)?;
    check_read_indexes(agreed, evidence)?;
    check_judged_reads(&replayed, evidence)?;
    if let Some(name) = evidence.history.dishonest().first() {
        let executed = replayed.places.get(name);
        let check = match executed {
            _ if replayed.denied.contains(name) || evidence.denied.contains(name) => {
                Check::RightsHold
            }
            Some(_) => Check::FailedIsHonest,
            None => Check::Linearizable,
        };
        let detail = format!(
            "{}: the response contradicts the log, in which the operation's index is \
             {executed:?}",
            describe(evidence, *name)
        );
        return Err(Blame::new(check, detail, *name));
    }
    let state = check_order(&replayed, evidence)?;
    let Replayed { duplicate_count, expired_count, .. } = replayed;
    Ok(Judged { state, duplicate_count, expired_count })
}

/// The log positions at which operations took effect. For a log with violations, covers only the
/// prefix that can be replayed.
pub(crate) fn places(agreed: &[CommittedEntry], evidence: &Evidence) -> BTreeMap<OpName, Place> {
    let mut replayed = Replayed::default();
    let _reported_by_check = replayed.replay(agreed, evidence);
    let place = |index: Index| Place { order: index.0, role: Role::Executed };
    replayed.places.into_iter().map(|(name, index)| (name, place(index))).collect()
}

/// A session, as derived from the log.
#[derive(Debug, Default)]
struct LoggedSession {
    /// The user that opened the session. Empty if authentication was disabled.
    owner: Bytes,
    ttl_ms: u64,
    expires_ms: u64,
    acked: OpId,
    done: BTreeSet<OpId>,
}

/// The clock by which sessions expire.
#[derive(Debug, Default)]
struct ReplicatedClock {
    now_ms: u64,
    /// The term of the last leader that supplied a timestamp, and that leader's highest timestamp.
    /// `None` before cluster version 2.
    leader: Option<(Term, u64)>,
}

impl ReplicatedClock {
    fn advance(&mut self, term: Term, time_ms: u64) {
        match self.leader {
            // Before cluster version 2, the clock is the highest timestamp from any server.
            None => self.now_ms = self.now_ms.max(time_ms),
            // Advance by the time elapsed between two timestamps of one leader, and never go back.
            Some((of, before)) if of == term => {
                self.now_ms += time_ms.saturating_sub(before);
                self.leader = Some((term, time_ms.max(before)));
            }
            Some(_) => self.leader = Some((term, time_ms)),
        }
    }

    fn raise(&mut self, version: u32, term: Term, time_ms: u64) {
        if version >= 2 && self.leader.is_none() {
            self.leader = Some((term, time_ms));
        }
    }
}

#[derive(Debug, Default)]
struct Replayed {
    clock: ReplicatedClock,
    sessions: BTreeMap<ClientId, LoggedSession>,
    /// The index at which each write took effect.
    places: BTreeMap<OpName, Index>,
    opened: BTreeMap<ClientId, OpName>,
    numbered: BTreeSet<OpName>,
    origins: BTreeSet<OriginKey>,
    /// The existing leases.
    leases: BTreeSet<LeaseId>,
    accounts: Accounts,
    /// The users and roles after each log entry that changed them, by index.
    accounts_at: BTreeMap<Index, Accounts>,
    /// Writes that their users lacked permission for.
    denied: BTreeSet<OpName>,
    duplicate_count: u64,
    expired_count: u64,
}

impl Replayed {
    fn replay(&mut self, agreed: &[CommittedEntry], evidence: &Evidence) -> Result<(), Blame> {
        for (index, entry) in (1..).map(Index).zip(agreed) {
            if entry.kind == EntryKind::Command {
                let command = Command::decode(entry.payload.clone()).map_err(|error| {
                    Violation::new(Check::Recovery, format!("cannot decode entry {index}: {error}"))
                })?;
                self.apply(entry.term, index, &command, evidence)?;
            }
        }
        Ok(())
    }
    fn apply(
        &mut self,
        term: Term,
        index: Index,
        command: &Command,
        evidence: &Evidence,
    ) -> Result<(), Blame> {
        self.clock.advance(term, command.time_ms);
        if let Request::RaiseVersion { version } = command.request {
            // The leader itself proposes raising the cluster version, so there is no client
            // operation to match.
            self.clock.raise(version, term, command.time_ms);
            return Ok(());
        }
        if let Request::GrantLease { lease, .. } = command.request {
            // Lease grants come from lock holders, whose requests are not in the history.
            self.leases.insert(lease);
            return Ok(());
        }
        if let Request::TendLeases { ended, .. } = &command.request {
            self.leases.retain(|lease| !ended.contains(lease));
            self.places.extend(evidence.lease_ends.get(&index).map(|name| (*name, index)));
            return Ok(());
        }
        if let Request::Auth(change) = &command.request {
            self.accounts.apply(change);
            self.accounts_at.insert(index, self.accounts.clone());
            return Ok(());
        }
        if crate::workloads::greedy::is_load(&command.request) {
            return Ok(());
        }
        let name = self.attempt_of(index, command, evidence)?;
        if let Request::OpenSession { ttl_ms } = command.request {
            self.open(index, ttl_ms, &command.user, name);
            return Ok(());
        }
        if command.session.is_some() {
            self.numbered.insert(name);
        }
        if command.session.is_some_and(|session| !self.admit(session, &command.user)) {
            return Ok(());
        }
        if !self.allows(command, name, evidence) {
            self.denied.insert(name);
            return Ok(());
        }
        if let Request::Put(put) = &command.request
            && put.lease != LeaseId::NONE
            && !self.leases.contains(&put.lease)
        {
            return Ok(()); // The lease does not exist, so the put is rejected.
        }
        if let Some(first) = self.places.insert(name, index) {
            let what = describe(evidence, name);
            let detail = format!("{what} was applied at {first} and again at {index}");
            return Err(Blame::new(Check::ExactlyOnce, detail, name));
        }
        Ok(())
    }

    /// Returns the client operation whose attempt produced this entry. An attempt may appear in the
    /// log at most once, and never if it was reported as failed.
    fn attempt_of(
        &mut self,
        index: Index,
        command: &Command,
        evidence: &Evidence,
    ) -> Result<OpName, Blame> {
        let origin = &command.origin;
        let key = (origin.member, origin.incarnation, origin.ticket);
        let Some(sent) = evidence.sent.get(&key) else {
            let detail = format!("entry {index} has origin {key:?}, but no client sent it");
            return Err(Violation::new(Check::Linearizable, detail).into());
        };
        if !self.origins.insert(key) {
            let detail = format!("the attempt {key:?} is in the log twice, again at {index}");
            return Err(Blame::new(Check::ExactlyOnce, detail, sent.name));
        }
        if sent.failed {
            let what = describe(evidence, sent.name);
            let detail =
                format!("{what}: an attempt was reported as failed, but is committed at {index}");
            return Err(Blame::new(Check::FailedIsHonest, detail, sent.name));
        }
        Ok(sent.name)
    }

    fn open(&mut self, index: Index, ttl_ms: u64, user: &Bytes, name: OpName) {
        if !self.accounts.may_open_session(user) {
            return;
        }
        let owner = self.accounts.owner(user).cloned().unwrap_or_default();
        let expires_ms = self.clock.now_ms.saturating_add(ttl_ms);
        let session = LoggedSession { owner, ttl_ms, expires_ms, ..LoggedSession::default() };
        self.sessions.insert(ClientId(index.0), session);
        self.opened.insert(ClientId(index.0), name);
    }

    /// Whether the user has permission for a write. If not, the write's sequence number is removed
    /// from its session's completed operations, so that a retry is not treated as a duplicate.
    fn allows(&mut self, command: &Command, name: OpName, evidence: &Evidence) -> bool {
        let by = Requester { user: command.user.clone(), auth_revision: command.auth_revision };
        let operation = operation_of(evidence, name).filter(|_| self.accounts.is_on());
        let is_allowed = operation.is_none_or(|operation| self.accounts.allow(&by, operation));
        if !is_allowed
            && let Some(SessionOp { client, op, .. }) = command.session
            && let Some(session) = self.sessions.get_mut(&client)
        {
            session.done.remove(&op);
        }
        is_allowed
    }

    /// Whether an operation with a sequence number takes effect at this entry. False if it is a
    /// duplicate or its session rejects it.
    fn admit(&mut self, wanted: SessionOp, user: &Bytes) -> bool {
        let clock_ms = self.clock.now_ms;
        // A session opened before authentication was enabled belongs to no user.
        let user = self.accounts.owner(user);
        let is_own =
            |s: &LoggedSession| user.is_none_or(|user| !user.is_empty() && *user == s.owner);
        let known = self.sessions.get_mut(&wanted.client);
        let known = known.filter(|s| clock_ms < s.expires_ms && is_own(s));
        let Some(session) = known else {
            self.expired_count += 1;
            return false;
        };
        session.expires_ms = clock_ms.saturating_add(session.ttl_ms);
        session.acked = session.acked.max(wanted.acked);
        if wanted.op <= session.acked {
            return false;
        }
        let is_new = session.done.insert(wanted.op);
        self.duplicate_count += u64::from(!is_new);
        is_new
    }
}

/// Checks that each session returned to a client is the one that its entry opened.
fn check_opened(replayed: &Replayed, evidence: &Evidence) -> Result<(), Blame> {
    for Opened { name, session } in &evidence.opened {
        if replayed.opened.get(session) != Some(name) {
            let what = describe(evidence, *name);
            let detail = format!("{what} returned session {session}, which it did not open");
            return Err(Blame::new(Check::ExactlyOnce, detail, *name));
        }
    }
    Ok(())
}

/// Checks that no read was served at an uncommitted index.
fn check_read_indexes(agreed: &[CommittedEntry], evidence: &Evidence) -> Result<(), Blame> {
    let end = agreed.len() as u64;
    for event in evidence.history.events() {
        if let HistoryEvent::Placed { name, place, .. } = event
            && end < place.order
        {
            let (what, index) = (describe(evidence, *name), place.order);
            let detail =
                format!("{what} was served at index {index}, but the commit index is {end}");
            return Err(Blame::new(Check::Linearizable, detail, *name));
        }
    }
    Ok(())
}

/// Checks that each read was served if and only if it was permitted.
fn check_judged_reads(replayed: &Replayed, evidence: &Evidence) -> Result<(), Blame> {
    for JudgedRead { name, by, index, is_denied } in &evidence.judged_reads {
        let accounts = replayed.accounts_at.range(..=*index).next_back();
        let operation = operation_of(evidence, *name).filter(|_| accounts.is_some());
        let is_allowed = accounts
            .zip(operation)
            .is_none_or(|((_, accounts), operation)| accounts.allow(by, operation));
        if is_allowed == *is_denied {
            let what = describe(evidence, *name);
            let said = if *is_denied { "refused" } else { "served" };
            let detail = format!(
                "{what} by {by:?} was {said} at {index}, which contradicts the \
                 permissions in {accounts:?}"
            );
            return Err(Blame::new(Check::RightsHold, detail, *name));
        }
    }
    Ok(())
}

fn check_order(replayed: &Replayed, evidence: &Evidence) -> Result<StoreState, Blame> {
    let witnessed = evidence.history.witnessed();
    let checked = check_witness(&PastModel::of(&witnessed), &witnessed);
    checked.map(|state| state.store).map_err(|violation| {
        let (check, numbers) = match violation {
            WitnessViolation::WrongResult { operation }
                if replayed.numbered.contains(&witnessed[operation].op.name) =>
            {
                (Check::ExactlyOnce, vec![operation])
            }
            WitnessViolation::WrongResult { operation } => (Check::Linearizable, vec![operation]),
            WitnessViolation::OutOfTime { ordered_first, ordered_second } => {
                (Check::Linearizable, vec![ordered_first, ordered_second])
            }
            WitnessViolation::SharedPlace { first, second } => {
                (Check::Linearizable, vec![first, second])
            }
        };
        let mut detail = describe_violation(violation, &witnessed);
        let mut names = Vec::new();
        for number in numbers {
            let Witnessed { op, place, .. } = &witnessed[number];
            let what = describe(evidence, op.name);
            detail.push_str(&format!("; {what} is ordered at index {}", place.order));
            names.push(op.name);
        }
        Blame { violation: Violation::new(check, detail), names }
    })
}

pub(crate) fn operation_of(evidence: &Evidence, name: OpName) -> Option<&Operation> {
    evidence.history.events().iter().find_map(|event| match event {
        HistoryEvent::Invoked { name: other, operation, .. } if *other == name => Some(operation),
        _ => None,
    })
}

fn describe(evidence: &Evidence, name: OpName) -> String {
    let operation = operation_of(evidence, name);
    let what = operation.map_or_else(|| "open a session".to_owned(), describe_operation);
    format!("{name} ({what})")
}
