//! Compares hashes between members, to detect a divergence that no checksum shows.
//!
//! The leader picks a log index that the members are about to apply. Each member hashes its state
//! at exactly that index, and reports the result. A member that has already passed the index, or
//! whose hash is interrupted by a compaction, a snapshot or a damaged record, reports nothing.
//! Neither does it report a state hash for an index that it passes while it expands a deletion.
//!
//! A large store cannot hash all its records between two compactions. Once a compaction has
//! interrupted the leader's hash, the leader therefore compares the records in parts, one per round.
//!
//! Invariants:
//! - only hashes of the same kind and index are compared, so a slow, restarted or damaged member
//!   never raises the alarm;
//! - the alarm names a member only if a majority of the voters, and at least two members, agree on
//!   another hash.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use kvraft_base::{Damage, Index, Instant, MemberId, Members, Records, Revision};
use kvraft_kv::{HashPart, HashProgress, Kv, RecordHash, VERSION_STORAGE, WorkBudget};

use super::{IntegrityOptions, Message};
use crate::messages::{ComparisonIn, HashKind, IntegrityEvent, LaneOutput, NodeIn};

/// The longest interval between comparisons of state hashes, which cost almost nothing.
const STATE_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The longest delay before the first comparison, and after one without a result.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60 * 60);
/// The pause between two slices of a record hash. It limits the default slices to 32 MiB/s.
const SLICE_PAUSE: Duration = Duration::from_millis(8);
/// The size of a part of the records, in slices: 256 MiB by default.
const PART_SLICE_COUNT: u64 = 1024;
/// The longest pause between two parts. Slower members finish the previous part meanwhile.
const PART_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The comparisons of both kinds of hash, as the leader and as a member.
#[derive(Debug)]
pub(crate) struct Comparison {
    me: MemberId,
    options: IntegrityOptions,
    /// The configuration in force, while this server leads.
    led: Option<Members>,
    /// Indexed by [`HashKind`].
    schedules: [Schedule; 2],
    /// The hashes that this member has yet to report, indexed by [`HashKind`].
    jobs: [Option<Job>; 2],
}

/// The leader's rounds for one kind of hash.
#[derive(Debug)]
struct Schedule {
    interval: Option<Duration>,
    due_at: Instant,
    /// The applied index shortly before the next round, from which the write rate is estimated.
    sample: Option<Index>,
    round: Option<Round>,
    /// The revisions that are left, while the records are compared in parts.
    remaining: Option<RangeInclusive<Revision>>,
}

impl Schedule {
    fn retry_delay(&self) -> Duration {
        let delay_max = if self.remaining.is_some() { PART_PAUSE_MAX } else { RETRY_DELAY_MAX };
        self.interval.unwrap_or_default().min(delay_max)
    }

    fn next_part(&self, options: &IntegrityOptions) -> HashPart {
        let Some(remaining) = &self.remaining else { return HashPart::WHOLE };
        let size_bytes = (options.slice_size_bytes as u64).saturating_mul(PART_SLICE_COUNT);
        HashPart { first: *remaining.start(), size_bytes }
    }

    /// Handles a compaction during the leader's own hash. `newest` is the store's revision.
    fn on_interrupted(&mut self, now: Instant, newest: Revision) {
        self.remaining.get_or_insert(Revision(0)..=newest);
        self.due_at = now + self.retry_delay();
    }

    /// Handles the end of the leader's own hash. The next part follows even without a majority,
    /// because members with an earlier build never respond.
    fn on_hashed(&mut self, now: Instant, next: Option<Revision>) {
        let Some(remaining) = self.remaining.take() else { return };
        self.remaining = next.map(|next| next..=*remaining.end()).filter(|rest| !rest.is_empty());
        self.due_at = match self.remaining {
            Some(_) => now + self.retry_delay(),
            None => now + self.interval.unwrap_or_default(),
        };
    }
}

#[derive(Debug)]
struct Round {
    /// The start time, which also identifies the round in messages.
    began: Instant,
    index: Index,
    hashes: BTreeMap<MemberId, u64>,
    has_majority: bool,
    blamed: BTreeSet<MemberId>,
}

#[derive(Debug)]
struct Job {
    leader: MemberId,
    round: u64,
    index: Index,
    part: HashPart,
    step: Step,
}

#[derive(Debug)]
enum Step {
    /// The log index at which to hash has not been applied yet.
    Waiting,
    Scanning {
        hash: Box<RecordHash>,
        slice_at: Instant,
    },
    /// A compaction has ended the scan. Members apply it at different points of their scans, so
    /// their hashes would differ.
    Interrupted,
    /// `next` is the first revision after the hashed part, if there may be more records.
    Done {
        hash: u64,
        next: Option<Revision>,
    },
}

impl Comparison {
    pub(crate) fn new(me: MemberId, options: IntegrityOptions, now: Instant) -> Self {
        let schedule = |interval: Option<Duration>| Schedule {
            interval,
            due_at: interval.map_or(Instant::NEVER, |it| now + it.min(RETRY_DELAY_MAX)),
            sample: None,
            round: None,
            remaining: None,
        };
        let interval = options.comparison_interval;
        let schedules = [interval.map(|it| it.min(STATE_INTERVAL_MAX)), interval].map(schedule);
        Self { me, options, led: None, schedules, jobs: [None, None] }
    }

    pub(crate) fn deadline(&self) -> Instant {
        let slices = self.jobs.iter().flatten().map(|job| match job.step {
            Step::Waiting => Instant::NEVER,
            Step::Scanning { slice_at, .. } => slice_at,
            Step::Interrupted | Step::Done { .. } => Instant::ZERO,
        });
        let slice_at = slices.min().unwrap_or(Instant::NEVER);
        // Only the leader starts rounds.
        if self.led.is_none() {
            return slice_at;
        }
        self.schedules.iter().map(|it| it.due_at).fold(slice_at, Instant::min)
    }

    /// Handles an input. `kv` is `None` while the state is not loaded.
    pub(crate) fn handle(
        &mut self,
        input: ComparisonIn,
        kv: Option<&Kv>,
        out: &mut Vec<LaneOutput>,
    ) {
        match input {
            ComparisonIn::Cluster { members, is_leader } => {
                self.led = is_leader.then_some(members);
                if !is_leader {
                    for schedule in &mut self.schedules {
                        schedule.sample = None;
                        schedule.round = None;
                    }
                }
            }
            ComparisonIn::Message { from, bytes } => match Message::decode(bytes) {
                Ok(Message::HashWanted { kind, round, index, part }) => {
                    if let Some(kv) = kv {
                        self.begin_job(
                            kind,
                            Job { leader: from, round, index, part, step: Step::Waiting },
                            kv,
                        );
                    }
                }
                Ok(Message::Hash { kind, round, hash }) => {
                    self.on_hash(kind, round, from, hash, out)
                }
                Ok(_) | Err(_) => {}
            },
        }
    }

    pub(crate) fn has_job(&self) -> bool {
        self.jobs.iter().any(Option::is_some)
    }

    /// Drops the hashes in progress, because their state was replaced or cannot be read.
    pub(crate) fn abandon(&mut self) {
        self.jobs = [None, None];
    }

    fn begin_job(&mut self, kind: HashKind, job: Job, kv: &Kv) {
        self.jobs[kind as usize] = Some(job).filter(|job| job.index >= kv.applied().index);
        self.on_applied(kv);
    }

    /// Takes the state hash, or starts hashing the records, if a leader has requested a hash at the
    /// index just applied. Called after each applied entry.
    pub(crate) fn on_applied(&mut self, kv: &Kv) {
        for (kind, job) in [HashKind::State, HashKind::Records].into_iter().zip(&mut self.jobs) {
            let Some(job @ Job { step: Step::Waiting, .. }) = job else { continue };
            if job.index != kv.applied().index || kv.is_applying() {
                continue;
            }
            job.step = match kind {
                HashKind::State if kv.is_expanding() => continue,
                HashKind::State => Step::Done { hash: kv.state_hash(), next: None },
                HashKind::Records => {
                    let hash = Box::new(RecordHash::new(kv, job.part));
                    Step::Scanning { hash, slice_at: Instant::ZERO }
                }
            };
        }
    }

    /// Starts the rounds that are due, continues the hashes, and reports the finished ones.
    pub(crate) fn tick(
        &mut self,
        now: Instant,
        kv: &Kv,
        records: &dyn Records,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Damage> {
        for kind in [HashKind::State, HashKind::Records] {
            if self.led.is_some() && self.schedules[kind as usize].due_at <= now {
                self.on_due(now, kind, kv, out);
            }
            let Some(job) = self.jobs[kind as usize].take() else { continue };
            let job = job.advance(now, kv, records, self.options.slice_size_bytes)?;
            match job {
                Some(Job { leader, round, step: Step::Done { hash, next }, .. })
                    if leader == self.me =>
                {
                    self.schedules[kind as usize].on_hashed(now, next);
                    self.on_hash(kind, round, leader, hash, out);
                }
                Some(Job { leader, round, step: Step::Done { hash, .. }, .. }) => {
                    Message::Hash { kind, round, hash }.send(leader, out);
                }
                Some(Job { leader, step: Step::Interrupted, .. }) if leader == self.me => {
                    self.schedules[kind as usize].on_interrupted(now, kv.revision());
                }
                Some(Job { step: Step::Interrupted, .. }) => {}
                job => self.jobs[kind as usize] = job,
            }
        }
        Ok(())
    }

    /// Starts a comparison round in two calls. The first samples the applied index. The second, one
    /// retry interval later, uses the growth since then to pick the index to compare at.
    fn on_due(&mut self, now: Instant, kind: HashKind, kv: &Kv, out: &mut Vec<LaneOutput>) {
        let peers = self.led.iter().flat_map(Members::ids).filter(|id| *id != self.me);
        let peers: Vec<_> = peers.collect();
        let is_scanning =
            matches!(self.jobs[kind as usize], Some(Job { step: Step::Scanning { .. }, .. }));
        let schedule = &mut self.schedules[kind as usize];
        let applied = kv.applied().index;
        let sample = schedule.sample.take();
        schedule.due_at = now + schedule.retry_delay();
        if peers.is_empty() || is_scanning || kv.cluster_version() < VERSION_STORAGE {
            return;
        }
        let Some(sample) = sample else {
            schedule.sample = Some(applied);
            schedule.due_at = now + self.options.retry_interval;
            return;
        };
        // Pick a future index, so that the request reaches the members before they apply it. The
        // margin is the number of entries applied since the sample.
        let index = Index(applied.0 + applied.0.saturating_sub(sample.0));
        let next = Round {
            began: now,
            index,
            hashes: BTreeMap::new(),
            has_majority: false,
            blamed: BTreeSet::new(),
        };
        if let Some(last) = schedule.round.replace(next) {
            last.finish(kind, out);
        }
        let round = now.0;
        let part = schedule.next_part(&self.options);
        let request = Message::HashWanted { kind, round, index, part };
        peers.into_iter().for_each(|to| request.send(to, out));
        self.begin_job(kind, Job { leader: self.me, round, index, part, step: Step::Waiting }, kv);
    }

    fn on_hash(
        &mut self,
        kind: HashKind,
        round: u64,
        from: MemberId,
        hash: u64,
        out: &mut Vec<LaneOutput>,
    ) {
        let schedule = &mut self.schedules[kind as usize];
        let current = schedule.round.as_mut().filter(|it| it.began.0 == round);
        let Some(members) = &self.led else { return };
        let Some(round) = current else { return };
        round.hashes.insert(from, hash);
        // Require two matching hashes as well as a quorum. A single voter forms a quorum, but is no
        // more likely to be right than a learner that disagrees with it.
        let is_majority = |hash: &u64| {
            members.is_quorum(|id| round.hashes.get(&id) == Some(hash))
                && round.hashes.values().filter(|other| *other == hash).count() >= 2
        };
        if let Some(agreed) = round.hashes.values().copied().find(is_majority) {
            if !std::mem::replace(&mut round.has_majority, true) {
                out.push(IntegrityEvent::Compared(kind).into());
                if schedule.remaining.is_none() {
                    schedule.due_at = round.began + schedule.interval.unwrap_or_default();
                }
            }
            for (member, _) in round.hashes.iter().filter(|(_, hash)| **hash != agreed) {
                if round.blamed.insert(*member) {
                    raise_alarm(kind, round.index, *member, out);
                    // Compare again soon, in case the proposal of the alarm is lost.
                    schedule.due_at = schedule.due_at.min(round.began + RETRY_DELAY_MAX);
                }
            }
        }
        if members.ids().iter().all(|id| round.hashes.contains_key(id))
            && let Some(round) = schedule.round.take()
        {
            round.finish(kind, out);
        }
    }
}

impl Round {
    /// Raises the `CORRUPT` alarm without naming a member if hashes differ and no majority agrees.
    fn finish(self, kind: HashKind, out: &mut Vec<LaneOutput>) {
        if !self.has_majority && self.hashes.values().min() != self.hashes.values().max() {
            raise_alarm(kind, self.index, MemberId::ZERO, out);
        }
    }
}

impl Job {
    /// Hashes the next slice of records if that is due. Returns `None` if the job is abandoned.
    fn advance(
        mut self,
        now: Instant,
        kv: &Kv,
        records: &dyn Records,
        size_bytes: usize,
    ) -> Result<Option<Self>, Damage> {
        match &mut self.step {
            Step::Waiting if kv.applied().index > self.index => return Ok(None),
            Step::Scanning { hash, slice_at } if *slice_at <= now => {
                *slice_at = now + SLICE_PAUSE;
                match hash.advance(kv, records, &mut WorkBudget::of_bytes(size_bytes))? {
                    HashProgress::Unfinished => {}
                    HashProgress::Compacted => self.step = Step::Interrupted,
                    HashProgress::Done { hash, next } => {
                        self.step = Step::Done { hash: hash.into(), next }
                    }
                }
            }
            Step::Waiting | Step::Scanning { .. } | Step::Interrupted | Step::Done { .. } => {}
        }
        Ok(Some(self))
    }
}

fn raise_alarm(kind: HashKind, index: Index, member: MemberId, out: &mut Vec<LaneOutput>) {
    out.push(IntegrityEvent::Diverged { kind, index, member }.into());
    out.push(LaneOutput::Node(NodeIn::Diverged(member)));
}
