//! Detects candidates that lost their lease while they waited, and did not campaign again.
//!
//! A candidate may notice the loss only when its turn comes, and still take over. So the mistake is
//! proven only once the election has stayed without a leader.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use bytes::Bytes;

use super::{
    Cases, Evidence, Ignored, Offence, Outcome, RETRY_TIME_MAX,
    coverage::Obstacle,
    keys::{pattern, quoted},
    leases,
    log::{Call, Change, Lease, Log, LogEnd},
};

/// Maximum number of lost leases that are checked. Each check scans the recorded calls.
const CHECK_COUNT_MAX: usize = 50;

/// Minimum number of requests with an expired lease that counts as a retry loop.
const RETRY_COUNT_MIN: usize = 3;

/// How long an election may have no leader before the candidate with this lost lease is blamed.
pub(crate) fn takeover_time(lease: &Lease) -> Duration {
    leases::patience(lease).max(RETRY_TIME_MAX)
}

pub(super) fn judge(log: &Log, ignored: Ignored<'_>) -> Cases {
    // A worker that goes on to the lock of the next job has not given up, so group by pattern.
    let mut series = BTreeMap::<_, Vec<&Call>>::new();
    for call in &log.calls {
        let Some((key, _)) = &call.claim else { continue };
        let client = log.processes.owner(call.sender.process);
        series.entry((client, pattern(log.lock_name(key)))).or_default().push(call);
    }
    let lease_of = |call: &Call| call.claim.as_ref().map(|(_, lease)| *lease);
    let mut candidacies = Vec::new();
    for requests in series.values() {
        let mut runs = requests.chunk_by(|a, b| lease_of(a) == lease_of(b)).peekable();
        while let Some(run) = runs.next() {
            candidacies.extend(Candidacy::new(log, run, runs.peek().map(|next| next[0])));
        }
    }
    candidacies.retain(|it| !ignored.contains(it.key));
    candidacies.sort_by_key(|it| (it.comeback.is_some(), it.lease.expired_at.is_none()));
    let outcomes = candidacies.iter().take(CHECK_COUNT_MAX).filter_map(Candidacy::judge).collect();
    let obstacle = match series.len() {
        0 => Obstacle::Unused("joined no election"),
        _ if log.is_blind => Obstacle::NoHistory,
        1 => Obstacle::NoCandidate,
        _ => Obstacle::NoFault("no lease of a waiting candidate expired", "expire-candidate"),
    };
    Cases { outcomes, obstacle }
}

/// One client's requests for a lock with a lease that was then lost.
struct Candidacy<'a> {
    log: &'a Log,
    requests: &'a [&'a Call],
    /// The first request for `key`.
    first: &'a Call,
    key: &'a Bytes,
    lease_id: i64,
    lease: &'a Lease,
    lost_at: Duration,
    /// The client's next request, with another lease.
    comeback: Option<&'a Call>,
}

/// The history of a lock, as it concerns one candidacy.
#[derive(Default)]
struct Election {
    /// Whether another lease held the lock when the candidate lost its own.
    was_taken: bool,
    /// Whether the candidate's key was created and deleted.
    is_dequeued: bool,
    /// Whether another contender gave the lock up, or tried to.
    has_release: bool,
    /// The periods without a holder. An open one ends at `Duration::MAX`.
    vacancies: Vec<Range<Duration>>,
}

impl<'a> Candidacy<'a> {
    fn new(log: &'a Log, requests: &'a [&'a Call], comeback: Option<&'a Call>) -> Option<Self> {
        let claim = &requests.last()?.claim;
        let first = requests.iter().find(|call| call.claim == *claim)?;
        let (key, lease_id) = claim.as_ref()?;
        let lease = log.leases.get(lease_id)?;
        let until = comeback.map_or(log.end, |call| call.sent_at);
        let lapsed_at = Some(lease.known_lost_at()).filter(|at| *at < until);
        let lost_at = lease.expired_at.into_iter().chain(lapsed_at).min()?;
        Some(Self { log, requests, first, key, lease_id: *lease_id, lease, lost_at, comeback })
    }

    /// Whether each contender has its own key, instead of competing for a fixed one.
    fn is_queued(&self) -> bool {
        self.log.lock_name(self.key) != self.key
    }

    /// Whether the request follows etcd's election recipe. Its mutex differs: it lists the queue
    /// in the same request, and checks its own key when its turn comes.
    fn is_campaign(&self) -> bool {
        self.is_queued() && self.first.reads.iter().all(|read| read.range.is_single_key())
    }

    fn replay(&self) -> Election {
        let log = self.log;
        let name = log.lock_name(self.key);
        let mut election = Election::default();
        let mut queue: Vec<&Change> = Vec::new();
        for change in log.changes.iter().filter(|it| log.lock_name(&it.key) == name) {
            match (queue.iter().position(|it| it.key == change.key), change.is_delete) {
                (None, false) => {
                    if let Some(vacancy) = election.vacancies.last_mut() {
                        vacancy.end = vacancy.end.min(change.at);
                    }
                    queue.push(change);
                }
                (Some(position), true) => {
                    let lease = queue.remove(position).lease;
                    if lease == self.lease_id {
                        election.is_dequeued = true;
                        election.was_taken = position > 0;
                    } else if !election.has_release {
                        election.has_release = !log.leases.get(&lease).is_some_and(Lease::is_lost)
                            || log.calls.iter().any(|call| call.releases(&change.key, lease));
                    }
                    if queue.is_empty() {
                        election.vacancies.push(change.at..Duration::MAX);
                    }
                }
                _ => {}
            }
            if !self.is_queued() && change.at < self.lost_at {
                election.was_taken = queue.first().is_some_and(|it| it.lease != self.lease_id);
            }
        }
        election
    }

    /// Whether the client keeps requesting the lock with its expired lease.
    fn is_retrying(&self) -> bool {
        let late = self.requests.iter().filter(|call| call.sent_at > self.lost_at);
        late.filter(|call| call.reply.is_none()).count() >= RETRY_COUNT_MIN
    }

    /// Whether the retries outlast those of a client that gives up after a few attempts.
    fn is_stuck(&self) -> bool {
        let mut late = self.requests.iter().filter(|call| call.sent_at > self.lost_at);
        let (Some(first), Some(last)) = (late.next(), late.next_back()) else { return false };
        self.is_retrying() && last.sent_at.saturating_sub(first.sent_at) >= RETRY_TIME_MAX
    }

    /// Whether the client was waiting for the lock when it lost its lease.
    fn was_waiting(&self, election: &Election) -> bool {
        let Self { log, first, key, lease, .. } = *self;
        if self.is_queued() {
            return election.was_taken && election.is_dequeued;
        }
        let process = first.sender.process;
        let last_answer = self.requests.iter().rev().find_map(|call| call.reply);
        let is_refused = last_answer.is_none_or(|reply| !reply.has_written);
        // A client that tries a lock once is no candidate.
        let since = lease.renewed_at.saturating_sub(lease.ttl);
        let polls =
            log.calls_of(process, since).any(|it| it.sent_at > first.sent_at && it.reveals(key));
        let watches = log.watches_of(process, first.sent_at).any(|it| {
            it.range.start == key && it.ended.is_none_or(|(at, _)| at > lease.renewed_at)
        });
        election.was_taken && is_refused && lease.is_lost() && (polls || watches)
    }

    /// Whether the client left the election before it could know of the loss.
    fn has_withdrawn(&self) -> bool {
        let last = self.requests.last().unwrap_or(&self.first);
        let calls = self.log.calls_of(last.sender.process, last.sent_at);
        let mut calls = calls.take_while(|call| call.sent_at < self.lease.known_lost_at());
        calls.any(|call| call.releases(self.key, self.lease_id))
    }

    /// Whether a correct program may no longer want the lock: it needed a mutex for one task, or
    /// has replaced its lease and is not eligible to lead, like a lagging database replica.
    fn may_decline(&self, election: &Election) -> bool {
        let is_replacement = |lease: &Lease| {
            lease.renewed_at > self.lost_at && lease.users.contains(&self.first.sender.process)
        };
        if self.log.ending == LogEnd::Succeeded {
            return true;
        }
        if self.is_queued() {
            return !self.is_campaign();
        }
        election.has_release || self.log.leases.values().any(is_replacement)
    }

    /// Returns `None` if the client was not a candidate when it lost its lease.
    fn judge(&self) -> Option<Outcome> {
        let Self { log, first, lease, comeback, .. } = *self;
        let election = self.replay();
        let was_waiting = self.was_waiting(&election);
        if !was_waiting && !self.is_retrying() {
            return None;
        }
        if self.has_withdrawn() {
            return comeback.map(|_| Outcome::Passed);
        }
        let departure = log.departure(first.sender);
        let since = lease.known_lost_at();
        let until = comeback.map(|call| call.sent_at).or(departure).unwrap_or(log.end);
        let absence_in = |period: &Range<Duration>| {
            log.undisturbed(first.sender.process, period.start.max(since)..period.end.min(until))
        };
        let vacancy = election.vacancies.iter().find(|it| absence_in(it) >= takeover_time(lease));
        if vacancy.is_some() && comeback.is_none() {
            let is_proven = self.is_stuck() || (was_waiting && !self.may_decline(&election));
            return Some(self.failure(is_proven, vacancy, until));
        }
        let is_overdue = absence_in(&(since..until)) >= RETRY_TIME_MAX;
        let is_vacant = election.vacancies.last().is_some_and(|it| it.end == Duration::MAX);
        Some(if is_overdue && self.is_campaign() {
            self.failure(false, None, until)
        } else if comeback.is_some() {
            Outcome::Passed
        } else if departure.is_some() {
            Outcome::of_departure(log)
        } else if is_vacant || !is_overdue {
            Outcome::Pending
        } else {
            Outcome::Undecided(Obstacle::NoVacancy)
        })
    }

    fn failure(
        &self,
        is_proven: bool,
        vacancy: Option<&Range<Duration>>,
        until: Duration,
    ) -> Outcome {
        let Self { log, first, lease_id, lost_at, .. } = *self;
        let name = quoted(log.lock_name(self.key));
        let text = format!("the candidate's lease {lease_id:x} expired");
        let mut evidence = vec![first.evidence(log), Evidence { at: lost_at, text }];
        if let Some(retry) = self.requests.last()
            && self.is_retrying()
        {
            evidence.push(retry.evidence(log));
        }
        evidence.push(match self.comeback {
            Some(call) => call.evidence(log),
            None => Evidence { at: until, text: "still no campaign with a new lease".to_owned() },
        });
        let harm = match vacancy {
            Some(vacancy) => {
                evidence
                    .push(Evidence { at: vacancy.start, text: format!("{name} has no leader") });
                "did not campaign with a new one, so no client took over".to_owned()
            }
            None => {
                let seconds = until.saturating_sub(lost_at).as_secs();
                format!("was missing from the election for {seconds} s")
            }
        };
        let summary = format!("A candidate for {name} lost its lease, and {harm}.");
        let process = first.sender.process;
        Outcome::Failed(Offence {
            is_proven,
            process,
            key: self.key.clone(),
            summary,
            evidence,
            culprit: first.evidence(log),
        })
    }
}
