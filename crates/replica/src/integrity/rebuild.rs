//! Permission to discard a damaged table and receive a snapshot instead.
//!
//! A discarded table may have held the only intact copy of records that are damaged elsewhere. The
//! server therefore keeps it, and keeps serving, until a voter grants permission.
//!
//! Invariants:
//! - a voter grants permission only if a pass over all its data, begun after the request arrived,
//!   has left no damage, and its table is at least as new as the requester's;
//! - a voter grants it to one server at a time, so at most half of the voters restart at once.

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
    /// The last peer that got permission, and the time before which no other peer gets it.
    granted: Option<(MemberId, Instant)>,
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
        let is_busy = self.granted.is_some_and(|(to, until)| to != from && now < until);
        let is_granted = self.requests.verify(now, (from, round), is_intact && !is_busy, scrubber);
        if is_granted {
            self.granted = Some((from, now + options.repair_timeout() * 3));
        }
        is_granted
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
