//! Permission to discard a damaged table and receive a snapshot instead.
//!
//! A discarded table may have held the only intact copy of records that are damaged elsewhere. The
//! server therefore keeps it, and keeps serving, until a voter grants permission.
//!
//! Invariants:
//! - a voter grants permission only if a pass over all its data, begun after the request arrived,
//!   has left no damage, and its table is at least as new as the requester's;
//! - a voter grants it to one server at a time, so at most half of the voters restart at once;
//! - requesters take turns, so one that never receives its permission cannot starve the others.

use std::collections::BTreeMap;

use kvraft_base::{Index, Instant, MemberId};

use super::{IntegrityOptions, scrub::Scrubber};

/// A peer's request, which it repeats until it is granted.
#[derive(Clone, Copy, Debug)]
struct Request {
    round: u64,
    first_at: Instant,
}

/// The latest request of each peer, for which this server verifies all its data.
#[derive(Debug, Default)]
pub(crate) struct Verifications(BTreeMap<MemberId, Request>);

impl Verifications {
    /// Returns whether a pass that began after the request first arrived has finished, and
    /// otherwise requests one. `may_grant` means that all other conditions hold.
    pub(crate) fn verify(
        &mut self,
        now: Instant,
        (from, round): (MemberId, u64),
        may_grant: bool,
        scrubber: &mut Scrubber,
    ) -> bool {
        if !may_grant {
            // Forget when the request first arrived, so that a later grant requires a new scrub
            // pass instead of relying on an old one.
            self.0.remove(&from);
            return false;
        }
        let known = self.0.get(&from).copied().filter(|it| it.round == round);
        let request = known.unwrap_or(Request { round, first_at: now });
        self.0.insert(from, request);
        scrubber.request_pass(request.first_at);
        scrubber.has_verified(request.first_at)
    }

    /// Forgets the requests of servers that are no longer members.
    pub(crate) fn retain(&mut self, is_member: impl Fn(MemberId) -> bool) {
        self.0.retain(|peer, _| is_member(*peer));
    }
}

/// Decides on peers' requests for permission to rebuild their tables.
#[derive(Debug, Default)]
pub(crate) struct RebuildGrants {
    requests: Verifications,
    /// The requesters in the order of their turns, each with the time of its latest request.
    queue: Vec<(MemberId, Instant)>,
    granted: Option<Grant>,
}

/// The last permission. It is repeated on request, because it may have been lost.
#[derive(Clone, Copy, Debug)]
struct Grant {
    to: MemberId,
    /// After this time, it is repeated only while no other peer waits.
    turn_ends_at: Instant,
    /// Before this time, no other peer gets permission.
    expires_at: Instant,
}

impl RebuildGrants {
    /// Handles a request, and returns whether to grant it. `is_intact` means that this server is a
    /// voter that knows of no damage and has applied at least as much as the requester.
    pub(crate) fn on_request(
        &mut self,
        (now, options): (Instant, &IntegrityOptions),
        (from, round): (MemberId, u64),
        is_intact: bool,
        scrubber: &mut Scrubber,
    ) -> bool {
        self.update_queue((now, options), from, is_intact);
        // Grant to one peer at a time, so that the others keep their tables meanwhile.
        let current = self.granted.filter(|it| now < it.expires_at);
        let may_grant = self.is_first(from) && current.is_none_or(|it| it.to == from);
        let is_granted = self.requests.verify(now, (from, round), may_grant, scrubber);
        if is_granted {
            self.granted = Some(Grant {
                to: from,
                turn_ends_at: current
                    .map_or_else(|| now + options.query_timeout(), |it| it.turn_ends_at),
                expires_at: now + options.repair_timeout() * 3,
            });
        }
        is_granted
    }

    fn update_queue(
        &mut self,
        (now, options): (Instant, &IntegrityOptions),
        from: MemberId,
        is_eligible: bool,
    ) {
        match self.queue.iter_mut().find(|(peer, _)| *peer == from) {
            Some((_, requested_at)) => *requested_at = now,
            None => self.queue.push((from, now)),
        }
        self.queue.retain(|(peer, requested_at)| {
            now < *requested_at + options.repair_timeout() && (is_eligible || *peer != from)
        });
        // A peer that keeps asking must not block the queue.
        if self.granted.is_some_and(|it| now >= it.turn_ends_at && self.is_first(it.to)) {
            self.queue.rotate_left(1);
        }
    }

    fn is_first(&self, peer: MemberId) -> bool {
        self.queue.first().is_some_and(|(first, _)| *first == peer)
    }

    /// Forgets the requests of servers that are no longer members.
    pub(crate) fn retain(&mut self, is_member: impl Fn(MemberId) -> bool) {
        self.requests.retain(is_member);
    }
}

/// A damaged server's request for permission to rebuild its table. It is repeated, with the same
/// round number, for as long as the damage lasts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RebuildRequest {
    /// Identifies the round in responses.
    pub(crate) round: u64,
    /// The table's applied index when the round began, which a peer must reach to grant the
    /// request. It stays fixed because, under load, peers might never catch up with the current
    /// index.
    pub(crate) applied: Index,
    pub(crate) repeat_at: Instant,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_that_keep_requesting_take_turns_and_never_overlap() {
        let options = IntegrityOptions { scrub_interval: None, ..IntegrityOptions::default() };
        let mut scrubber = Scrubber::new(&options, Instant::ZERO);
        let mut grants = RebuildGrants::default();
        let mut turns = vec![];
        let mut granted_at = None;
        for now in (0..250).map(|step| Instant::ZERO + options.retry_interval * step) {
            if scrubber.take_due(now).is_some() {
                scrubber.on_verified(now, (1, 1), None);
            }
            for peer in [1, 2, 3] {
                if !grants.on_request((now, &options), (MemberId(peer), 0), true, &mut scrubber) {
                    continue;
                }
                if turns.last() != Some(&peer) {
                    assert!(granted_at.is_none_or(|at| now >= at + options.repair_timeout() * 3));
                    turns.push(peer);
                }
                granted_at = Some(now);
            }
        }
        assert_eq!(turns, [1, 2, 3, 1]);
    }
}
