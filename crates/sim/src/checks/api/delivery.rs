//! Checks the steps between the output of a lane and the messages that a client receives.
//!
//! Invariants:
//! - merging and splitting change nothing that a watcher sees, except the number of responses;
//! - the parts of a streamed range add up to the model's response;
//! - a defragmentation ends;
//! - deferred pairs have the announced size, and stay readable until a snapshot replaces the table.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId};
use kvraft_kv::{RangeRequest, RangeResponse, RequestError, WatchResponse};
use kvraft_replica::{LaneId, LaneOutput, NodeIn, Outcome, Reply};

use crate::{
    checks::storage::contents::contrast,
    types::{Counter, Rule},
    wording::plain,
    world::{Cause, DefragmentRequested, Findings, Notice, Observer, PairsReport, Stage, World},
};

/// The time for which a response keeps compacted records, on its server's clock.
const PIN_TIME: Duration = Duration::from_secs(120);

/// Reports that a server has sent all queued responses of a watch stream.
pub(crate) struct WatchFlushed {
    pub(crate) queued: Vec<WatchResponse>,
    pub(crate) sent: Vec<WatchResponse>,
    /// The sizes that the stream reports to the hub.
    pub(crate) reported_bytes: Vec<usize>,
}

/// Reports the joined parts of a streamed range.
pub(crate) struct RangeStreamed(pub(crate) RangeRequest, pub(crate) RangeResponse);

#[derive(Debug, Default)]
pub(crate) struct Delivery {
    /// When each server last loaded a snapshot, on its own clock.
    reloaded_at: BTreeMap<MemberId, Instant>,
    /// The servers whose current process was asked to defragment.
    defragmenting: BTreeSet<MemberId>,
}

impl Observer for Delivery {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Stepped { id, lane: LaneId::Machine, outputs }
                if outputs
                    .iter()
                    .any(|it| matches!(it, LaneOutput::Node(NodeIn::Reloaded { .. }))) =>
            {
                self.reloaded_at.insert(id, world.local_time(id));
            }
            Notice::Reply(id, Reply { outcome: Outcome::Answered(Ok(_)), index, .. }) => {
                let kv = world.servers.lanes(id).map(|lanes| lanes.machine.kv());
                let Some((kv, read)) = kv.zip(world.ledger.model.at(*index)) else { return };
                if out.counts.add_if(Counter::ReadOverlappedWrite, kv.revision().0 > read.revision)
                {
                    out.counts.add_if(
                        Counter::ReadOverlappedCompaction,
                        kv.compacted().0 > read.compacted,
                    );
                }
            }
            Notice::Report(_) => self.on_report(world, notice, out),
            Notice::Ended(id) => _ = self.defragmenting.remove(&id),
            _ => {}
        }
    }

    fn awaits(&self, world: &World) -> Option<(Rule, &'static str)> {
        let is_busy = |id: &MemberId| {
            // A partial snapshot may use the same file, and is kept for an hour.
            let since = world.ago(Duration::from_secs(3_600));
            let is_rewriting = world.servers[id].disk.peek_size("table.new").is_some()
                && !world.has_cause(*id, &[Cause::Snapshot], since);
            world
                .servers
                .lanes(*id)
                .is_some_and(|it| is_rewriting || it.table.defragmented().is_none())
                && world.members_in_use().contains(id)
        };
        (world.stage == Stage::Drain && self.defragmenting.iter().any(is_busy))
            .then_some((Rule::Convergence, "a defragmentation does not end"))
    }
}

impl Delivery {
    fn on_report(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        if let Some(flushed) = notice.report::<WatchFlushed>() {
            out.counts
                .add_if(Counter::WatchResponsesMerged, flushed.sent.len() < flushed.queued.len());
            if let Err(detail) = flushed.check() {
                out.fail_under(Rule::WatchIsComplete, Rule::DeliveryIsFaithful, detail);
            }
        } else if let Some(DefragmentRequested(id)) = notice.report() {
            self.defragmenting.insert(*id);
        } else if let Some(RangeStreamed(request, found)) = notice.report() {
            let expected = world.ledger.model.range(request, found.revision);
            if !out.counts.add_if(Counter::RangeStreamed, *found == expected) {
                let detail =
                    format!("a stream answers {} {}", plain(&request), contrast(found, &expected));
                out.fail(Rule::DeliveryIsFaithful, detail);
            }
        } else if let Some(Err(detail)) = notice.report().map(|it| self.check_pairs(world, it)) {
            out.fail(Rule::DeliveryIsFaithful, detail);
        }
    }

    fn check_pairs(&self, world: &World, report: &PairsReport) -> Result<(), String> {
        match report {
            PairsReport::Sent(sizes, rows) => {
                let length_size =
                    |row: &Bytes| 1 + (1..5).filter(|it| row.len() >> (7 * it) > 0).count();
                let encoded: usize = rows.iter().map(|row| 1 + length_size(row) + row.len()).sum();
                let largest = rows.iter().map(Bytes::len).max().unwrap_or(0);
                ((sizes.encoded, sizes.largest) == (encoded, largest)).then_some(()).ok_or_else(
                    || {
                        format!(
                            "a response announces {}, but has {encoded} and {largest} bytes",
                            plain(&sizes)
                        )
                    },
                )
            }
            PairsReport::Rejected(id, began, RequestError::Compacted)
                if self.reloaded_at.get(id) >= Some(began)
                    || world.local_time(*id).since(*began) >= PIN_TIME =>
            {
                Ok(())
            }
            PairsReport::Rejected(id, _, error) => {
                Err(format!("server {id} aborts a partly sent response: {error}"))
            }
        }
    }
}

impl WatchFlushed {
    fn check(&self) -> Result<(), String> {
        let queued_bytes: usize = self.queued.iter().map(WatchResponse::size_bytes).sum();
        if queued_bytes != self.reported_bytes.iter().sum::<usize>() {
            return Err(format!(
                "a stream sends {queued_bytes} bytes, but reports {}",
                plain(&self.reported_bytes)
            ));
        }
        if self.queued == self.sent {
            return Ok(());
        }
        let all = self.queued.iter().chain(&self.sent);
        let ids: BTreeSet<_> = all.flat_map(|it| it.also.iter().chain([&it.watch_id])).collect();
        for id in ids {
            let found = seen_by(*id, &self.sent);
            let expected = merge_like(&found, seen_by(*id, &self.queued));
            if found != expected {
                return Err(format!(
                    "a stream serves watcher {id} {}",
                    contrast(&found, &expected)
                ));
            }
        }
        Ok(())
    }
}

/// The messages for one watcher, and those for the whole stream.
fn seen_by(id: i64, responses: &[WatchResponse]) -> Vec<WatchResponse> {
    let mut seen = Vec::new();
    for response in responses {
        let ids = response.also.iter().copied().chain([response.watch_id]);
        let copy = |watch_id| WatchResponse { watch_id, also: Vec::new(), ..response.clone() };
        seen.extend(ids.filter(|it| [id, -1].contains(it)).map(copy));
    }
    seen
}

/// Merges one watcher's queued responses to match the boundaries in `sent`, where that is allowed.
fn merge_like(sent: &[WatchResponse], queued: Vec<WatchResponse>) -> Vec<WatchResponse> {
    let mut merged = Vec::<WatchResponse>::new();
    let mut may_grow = false;
    for response in queued {
        let is_fragment = response.fragment || merged.last().is_some_and(|it| it.fragment);
        let is_mergeable = !is_fragment && !response.events.is_empty();
        let size_bytes = sent.get(merged.len().wrapping_sub(1)).map_or(0, |it| it.events.len());
        match merged.last_mut() {
            Some(last) if may_grow && is_mergeable && last.events.len() < size_bytes => {
                last.events = [&last.events[..], &response.events[..]].concat().into();
                last.revision = response.revision;
            }
            _ => merged.push(response),
        }
        may_grow = is_mergeable;
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_adjacent_events_may_be_merged() {
        let responses = |all: &[(i64, &'static str)]| -> Vec<_> {
            let response = |&(revision, events): &(i64, &'static str)| WatchResponse {
                revision,
                events: events.into(),
                ..Default::default()
            };
            all.iter().map(response).collect()
        };
        let passes = |sent: &[_]| {
            let queued = responses(&[(1, "a"), (2, "b"), (2, ""), (3, "c")]);
            let reported_bytes = queued.iter().map(WatchResponse::size_bytes).collect();
            WatchFlushed { queued, sent: responses(sent), reported_bytes }.check().is_ok()
        };
        assert!(passes(&[(2, "ab"), (2, ""), (3, "c")]));
        assert!(!passes(&[(1, "ab"), (2, ""), (3, "c")]), "the revision is old");
        assert!(!passes(&[(3, "abc"), (2, "")]), "an event passes a notification");
        assert!(!passes(&[(2, "ab"), (2, "")]), "an event is lost");
    }
}
