//! Compares every response of every watch stream with the model's events.
//!
//! Invariants:
//! - a watcher receives every matching event once, in order and in whole revisions;
//! - a progress notification follows all events that it covers;
//! - a watcher is cancelled only on request, or if its next revision has been compacted;
//! - a watcher that has received a live event outlives every compaction, with all previous values,
//!   unless its client has stalled or its server's state was replaced;
//! - a stream is ended only if its client has stopped reading, or its server has read damage.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Revision};
use kvraft_kv::{
    Event as WatchEvent, EvictionCause, WatchIn, WatchRequest, WatchResponse, decode_events,
};

use crate::{
    checks::storage::contents::contrast,
    model::{Model, is_watched, is_within},
    types::{Counter, Rule},
    wording::plain,
    world::{Cause, Findings, Notice, Observer, Stage, World},
};

/// The watch id of a progress notification for a whole stream.
const ALL_WATCHERS: i64 = -1;

#[derive(Debug)]
struct Watcher {
    request: WatchRequest,
    /// The next expected revision.
    next: i64,
    /// The events of a response whose last fragment has not been sent yet.
    fragments: Vec<WatchEvent>,
    /// Whether it has no start revision, and has received an event.
    is_live: bool,
}

#[derive(Debug, Default)]
struct Stream {
    /// The requests that have no response yet, with the server's revision on their arrival.
    creating: VecDeque<(WatchRequest, Revision)>,
    cancelling: BTreeSet<i64>,
    watchers: BTreeMap<i64, Watcher>,
    /// The size of the responses that the client has not consumed.
    unread_bytes: usize,
    /// The last time at which the client consumed responses, or had none to consume.
    read_at: Instant,
    /// The longest time for which the client has left responses unread.
    longest_pause: Duration,
    opened_at: Option<Instant>,
    /// Whether nothing has happened that permits the server to drop the stream's history.
    is_prompt: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Watches(BTreeMap<u64, Stream>);

impl Observer for Watches {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::WatchInput(WatchIn::Create { stream, request, revision }) => {
                let it = self.0.entry(*stream).or_default();
                it.opened_at.get_or_insert(world.now);
                it.creating.push_back((request.clone(), *revision));
            }
            Notice::WatchInput(WatchIn::Cancel { stream, watch_id }) => {
                self.0.entry(*stream).or_default().cancelling.insert(*watch_id);
            }
            Notice::WatchInput(WatchIn::Sent { stream, size_bytes }) => {
                let it = self.0.entry(*stream).or_default();
                it.record_pause(world.now);
                it.unread_bytes = it.unread_bytes.saturating_sub(*size_bytes);
                it.read_at = world.now;
            }
            Notice::WatchEvicted(id, stream, cause)
                if world.stage < Stage::Divergence
                    && !self.0.entry(stream).or_default().may_be_evicted(world, id, cause) =>
            {
                let detail = format!("server {id} ends stream {stream} as {}", plain(&cause));
                out.fail_under(Rule::WatchIsComplete, Rule::FailureHasACause, detail);
            }
            // A server that is made to diverge sends wrong events.
            Notice::WatchOutput(id, stream, response) if world.stage < Stage::Divergence => {
                let it = self.0.entry(stream).or_default();
                it.record_pause(world.now);
                it.is_prompt = it.has_been_prompt(world, id);
                if it.unread_bytes == 0 {
                    it.read_at = world.now;
                }
                it.unread_bytes += response.size_bytes();
                if let Err(detail) = it.on_response(&world.ledger.model, response, out) {
                    out.fail(Rule::WatchIsComplete, format!("stream {stream}: {detail}"));
                }
            }
            _ => {}
        }
    }
}

impl Stream {
    fn must_reject(&self, request: &WatchRequest) -> bool {
        request.start_revision < 0
            || !is_within(&request.key, &request.key, &request.range_end)
            || (request.watch_id != 0 && self.watchers.contains_key(&request.watch_id))
    }

    fn record_pause(&mut self, now: Instant) {
        if self.unread_bytes > 0 {
            self.longest_pause = self.longest_pause.max(now.since(self.read_at));
        }
    }

    fn has_been_prompt(&self, world: &World, id: MemberId) -> bool {
        let causes = [Cause::Blocked, Cause::Snapshot, Cause::PartialSnapshot, Cause::Damage];
        // The server's clock may be a tenth faster, and it learns of a read with a delay.
        let pause_max = world.open_options(id, 0).watch.stall_timeout * 3 / 4;
        self.longest_pause < pause_max
            && self.opened_at.is_some_and(|since| !world.has_cause(id, &causes, since))
    }

    fn may_be_evicted(&self, world: &World, id: MemberId, cause: EvictionCause) -> bool {
        match cause {
            EvictionCause::Stalled => {
                // The server's clock may be a tenth faster.
                let since = world.ago(world.open_options(id, 0).watch.stall_timeout * 9 / 10);
                self.unread_bytes > 0
                    && (self.read_at <= since || world.has_cause(id, &[Cause::Blocked], since))
            }
            EvictionCause::Damaged => {
                world.servers[&id].has_read_bad_record() && world.had_disk_fault(id, world.now)
            }
        }
    }

    fn on_response(
        &mut self,
        model: &Model,
        response: &WatchResponse,
        out: &mut Findings,
    ) -> Result<(), String> {
        if response.revision > model.newest().revision {
            return Err(format!("no server has reached revision {}", response.revision));
        }
        if response.created {
            let (request, revision) =
                self.creating.pop_front().ok_or("no watcher was requested")?;
            if self.must_reject(&request) {
                let is_rejected = response.canceled && response.watch_id == ALL_WATCHERS;
                return is_rejected
                    .then_some(())
                    .ok_or_else(|| format!("{} is accepted", plain(&request)));
            }
            let next = if request.start_revision == 0 {
                response.revision + 1
            } else {
                request.start_revision
            };
            let is_named_right = [0, response.watch_id].contains(&request.watch_id);
            let watcher = Watcher { request, next, fragments: Vec::new(), is_live: false };
            if response.revision < revision.0
                || !is_named_right
                || self.watchers.insert(response.watch_id, watcher).is_some()
            {
                return Err(format!(
                    "{} does not match its request at revision {revision}",
                    plain(&response)
                ));
            }
            out.counts.add(Counter::StreamShared, u64::from(self.watchers.len() > 1));
            if !response.canceled {
                return Ok(());
            }
        }
        if response.canceled {
            return self.on_cancelled(model, response, out);
        }
        let events = decode_events(&response.events).map_err(|error| error.to_string())?;
        out.counts.add(Counter::WatchEvents, events.len() as u64);
        out.counts.add(Counter::WatchProgress, u64::from(events.is_empty()));
        out.counts.add(Counter::WatchResponseFragmented, u64::from(response.fragment));
        let ids: Vec<i64> = match response.watch_id {
            ALL_WATCHERS => self.watchers.keys().copied().collect(),
            id => response.also.iter().copied().chain([id]).collect(),
        };
        ids.into_iter().try_for_each(|id| {
            let watcher =
                self.watchers.get_mut(&id).ok_or_else(|| format!("watcher {id} does not exist"))?;
            watcher.fragments.extend(events.iter().cloned());
            let checked = watcher.on_events(model, response, self.is_prompt, out);
            checked.map_err(|detail| {
                format!("watcher {id} {detail}; it asked for {}", plain(&watcher.request))
            })
        })
    }

    fn on_cancelled(
        &mut self,
        model: &Model,
        response: &WatchResponse,
        out: &mut Findings,
    ) -> Result<(), String> {
        let id = response.watch_id;
        let compacted = response.compact_revision;
        let watcher = self.watchers.remove(&id);
        if compacted != 0 && self.is_prompt && watcher.as_ref().is_some_and(|it| it.is_live) {
            return Err(format!("{} cancels a watcher that keeps up", plain(&response)));
        }
        let next = watcher.map(|watcher| watcher.next);
        let is_justified = match compacted {
            0 => self.cancelling.remove(&id) && response.revision > 0,
            _ => next.is_some_and(|next| next < compacted) && compacted <= model.newest().compacted,
        };
        out.counts.add(Counter::WatcherCancelled, u64::from(compacted == 0));
        out.counts.add(Counter::WatchesCompacted, u64::from(compacted != 0));
        let is_bare = response.events.is_empty() && response.also.is_empty() && !response.fragment;
        (is_justified && is_bare).then_some(()).ok_or_else(|| {
            let newest = model.newest().compacted;
            format!(
                "{} is wrong: the next revision is {}, and the log is compacted at {newest}",
                plain(&response),
                plain(&next)
            )
        })
    }
}

impl Watcher {
    fn on_events(
        &mut self,
        model: &Model,
        response: &WatchResponse,
        is_prompt: bool,
        out: &mut Findings,
    ) -> Result<(), String> {
        if response.fragment {
            return self
                .request
                .fragment
                .then_some(())
                .ok_or_else(|| "receives a fragment".to_owned());
        }
        let found = std::mem::take(&mut self.fragments);
        let from = self.next;
        let upto = response.revision;
        let mut expected: Vec<_> =
            model.events(from, upto).filter(|it| is_watched(&self.request, it)).cloned().collect();
        let is_protected = is_prompt && self.is_live;
        self.is_live |= self.request.start_revision == 0 && !found.is_empty();
        for (at, event) in expected.iter_mut().enumerate() {
            // The previous value of a compacted revision may be gone.
            let is_compacted = event.kv.mod_revision.0 <= model.newest().compacted;
            out.counts
                .add(Counter::WatcherOutlivedCompaction, u64::from(is_compacted && is_protected));
            let is_gone = is_compacted
                && !is_protected
                && found.get(at).is_some_and(|it| it.prev_kv.is_none());
            if is_gone || !self.request.prev_kv {
                event.prev_kv = None;
            }
        }
        self.next = from.max(upto + 1);
        if found == expected {
            return Ok(());
        }
        Err(format!("receives the revisions {from} to {upto} {}", contrast(&found, &expected)))
    }
}
