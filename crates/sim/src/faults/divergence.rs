//! Checks that the `CORRUPT` alarm is raised for a real divergence, and for nothing else.
//!
//! After its history is checked, a run may make one server apply a different value from the others,
//! as a nondeterministic state machine would. All checksums on that server stay valid.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, Instant, MemberId};
use kvraft_kv::{Command, Origin, PutRequest, Request, Requester, VERSION_STORAGE, set_time};
use kvraft_replica::{ClientRequest, IntegrityEvent};

use crate::{
    types::violation::{Check, Violation},
    world::{World, server::Waiter},
};

/// The time allowed for raising the `CORRUPT` alarm, in intervals between hash comparisons. It is
/// long, because many comparisons fail to complete on a lossy network.
const ALARM_INTERVALS_MAX: u32 = 40;

/// The retry interval of the write that makes a server diverge. Retries stop once it has diverged.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// The server that is made to diverge.
#[derive(Debug)]
pub(crate) struct Divergence {
    server: MemberId,
    /// Whether the server's state differs from the replayed log. This becomes false again if a
    /// snapshot replaces the diverged state.
    is_diverged: bool,
    write_at: Instant,
}

impl World {
    /// If this run tests divergence, picks the server whose state will diverge, and returns the
    /// deadline for the `CORRUPT` alarm.
    pub(crate) fn begin_divergence(&mut self) -> Option<Instant> {
        let ids = self.members_in_use();
        let is_compared = self.config.compares_hashes
            && !self.config.scrub_interval.is_zero()
            && self.checks.cluster_version() >= VERSION_STORAGE
            && ids.len() >= 2;
        if !self.config.diverges || !is_compared {
            return None;
        }
        let server = ids[self.checks.agreed().len() % ids.len()];
        self.divergence = Some(Divergence { server, is_diverged: false, write_at: self.now });
        Some(self.now + self.config.scrub_interval * ALARM_INTERVALS_MAX)
    }

    /// Submits a write for the server to apply wrongly, unless it has diverged already.
    pub(crate) fn provoke_divergence(&mut self) {
        let (now, Some(leader)) = (self.now, self.leader()) else { return };
        let is_due = |it: &&mut Divergence| !it.is_diverged && it.write_at <= now;
        let Some(divergence) = self.divergence.as_mut().filter(is_due) else { return };
        divergence.write_at = now + WRITE_INTERVAL;
        let ticket = self.server(leader).ticket(Waiter::Administrator);
        self.submit_request(leader, ticket, ClientRequest::Propose(put("right")));
    }

    /// Alters the entries that the diverging server is about to apply.
    pub(crate) fn tamper(&self, id: MemberId, entries: &mut [Entry]) {
        if self.divergence.as_ref().is_none_or(|it| it.server != id) {
            return;
        }
        // The leader has overwritten the command's timestamp, so reset it to 0 before comparing.
        let is_marked = |entry: &&mut Entry| set_time(&entry.payload, 0) == Ok(put("right"));
        for entry in entries.iter_mut().filter(is_marked) {
            *entry = Entry::new(entry.term, entry.index, EntryKind::Command, put("wrong"));
        }
    }

    /// Reports the result of comparing a server's state with the replayed log.
    pub(crate) fn on_state_checked(&mut self, id: MemberId, checked: Result<(), Violation>) {
        match self.divergence.as_mut().filter(|it| it.server == id) {
            Some(divergence) => divergence.is_diverged = checked.is_err(),
            None => self.checks.report(checked),
        }
    }

    /// Fails if the server has diverged and no alarm is committed.
    pub(crate) fn end_divergence(&mut self) -> Result<(), Violation> {
        let is_alarmed = self.states.has_corrupt_alarm();
        self.sometimes.divergences_detected += u64::from(is_alarmed);
        match &self.divergence {
            Some(Divergence { server, is_diverged: true, .. }) if !is_alarmed => {
                let detail = format!("server {server} has diverged, but no alarm was raised");
                Err(Violation::new(Check::DivergenceIsDetected, detail))
            }
            _ => Ok(()),
        }
    }

    /// Handles an event of a server's scrubbing, repair or hash comparison.
    pub(crate) fn on_integrity(&mut self, id: MemberId, event: &IntegrityEvent) {
        if !matches!(event, IntegrityEvent::Scrubbed(_)) {
            self.trace_server(id, "integrity", id.0, || format!("{event:?}"));
        }
        match *event {
            IntegrityEvent::Scrubbed(_) | IntegrityEvent::Status(_) => {}
            IntegrityEvent::PassFinished { .. } => {
                self.sometimes.scrub_passes += 1;
                self.cold_rot.on_changed(id);
            }
            IntegrityEvent::Found { count, .. } => self.sometimes.damage_found += count,
            IntegrityEvent::Repaired { count, from, .. } => {
                self.sometimes.records_fetched += from.map_or(0, |_| count);
                self.cold_rot.on_changed(id);
            }
            IntegrityEvent::Rebuilding { .. } => self.sometimes.rebuilds += 1,
            IntegrityEvent::Compared(_) => self.sometimes.hashes_compared += 1,
            IntegrityEvent::Diverged { kind, index, member } => {
                let is_right = |it: &Divergence| [it.server, MemberId::ZERO].contains(&member);
                if !self.divergence.as_ref().is_some_and(is_right) {
                    let detail = format!(
                        "server {id} blames member {member} for the {kind:?} hash at index {index}"
                    );
                    self.checks.fail(Check::AlarmIsJustified, detail);
                }
            }
        }
    }
}

fn put(value: &'static str) -> Bytes {
    let put = PutRequest { key: "diverged".into(), value: value.into(), ..PutRequest::default() };
    Command::new(Origin::default(), 0, Request::Put(put)).by(Requester::server()).encode()
}
