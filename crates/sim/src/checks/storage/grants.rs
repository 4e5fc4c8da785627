//! Checks the permissions to discard or rebuild a table, from the frames that servers send.
//!
//! Invariants:
//! - a server grants one only after it has verified all its data since the request was first sent;
//! - its table is at least as new as the requester's, and newer for a discard;
//! - a server grants no discard while it requests one;
//! - a table is discarded only after a quorum of other voters has granted the latest request, and
//!   rebuilt from a peer only after that peer has.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::{Index, Instant, MemberId, Reader};
use kvraft_replica::{Fatal, Frame, IntegrityEvent};

use crate::{
    types::Rule,
    world::{Findings, Notice, Observer, World},
};

/// The first byte of each message between the table lanes. The round follows it.
const REBUILD_WANTED: u8 = 3;
const REBUILD_GRANTED: u8 = 4;
const DISCARD_WANTED: u8 = 7;
const DISCARD_GRANTED: u8 = 8;

/// A server's latest request of one kind.
#[derive(Debug, Default)]
struct Request {
    round: u64,
    applied: Index,
    /// When the request was first sent to each peer, on that peer's clock.
    sent_at: BTreeMap<MemberId, Instant>,
    granted_by: BTreeSet<MemberId>,
    /// Whether the requester has since granted such a request itself.
    has_granted: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Grants {
    requests: BTreeMap<(MemberId, u8), Request>,
    /// The start of each process's last complete scrub pass, on its own clock.
    verified_since: BTreeMap<MemberId, Instant>,
}

impl Observer for Grants {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let mut fail = |id: MemberId, mistake: &str| {
            out.fail(Rule::DiscardNeedsAQuorum, format!("server {id} {mistake}"));
        };
        match *notice {
            Notice::FrameSent { from, to, frame: Frame::Integrity(bytes), .. }
                if world.servers.contains_key(&to) =>
            {
                if let Some(mistake) = self.on_message(world, from, to, bytes) {
                    fail(from, mistake);
                }
            }
            Notice::Integrity(id, IntegrityEvent::PassFinished { took, .. }) => {
                let uptime = world.local_time(id).since(Instant::ZERO);
                self.verified_since.insert(id, Instant::ZERO + uptime.saturating_sub(*took));
            }
            Notice::Integrity(id, IntegrityEvent::Rebuilding { source: Some(peer) })
                if !self.is_granted((id, REBUILD_WANTED), *peer) =>
            {
                fail(id, "rebuilds its table without permission");
            }
            Notice::Exiting(id, Fatal::TableDiscarded) => {
                let (_, members) = world.ledger.members_of(id);
                if !members.is_quorum(|peer| self.is_granted((id, DISCARD_WANTED), peer)) {
                    fail(id, "discarded its table without a quorum's permission");
                }
            }
            Notice::Ended(id) => _ = self.verified_since.remove(&id),
            _ => {}
        }
    }
}

impl Grants {
    fn is_granted(&self, request: (MemberId, u8), peer: MemberId) -> bool {
        self.requests.get(&request).is_some_and(|request| request.granted_by.contains(&peer))
    }

    /// Records a message. Returns its sender's mistake, if any.
    fn on_message(
        &mut self,
        world: &World,
        from: MemberId,
        to: MemberId,
        bytes: &Bytes,
    ) -> Option<&'static str> {
        let mut reader = Reader::new(bytes.clone());
        let kind = reader.u8("kind").ok()?;
        let round = reader.u64("round").ok()?;
        match kind {
            REBUILD_WANTED | DISCARD_WANTED => {
                let applied = Index(reader.u64("applied").ok()?);
                let request = self.requests.entry((from, kind)).or_default();
                if request.round != round {
                    *request = Request { round, applied, ..Request::default() };
                }
                request.sent_at.entry(to).or_insert_with(|| world.local_time(to));
                request.has_granted.then_some("granted a discard while it requested one")
            }
            REBUILD_GRANTED => self.on_granted(world, from, (to, REBUILD_WANTED), round),
            DISCARD_GRANTED => {
                self.requests.entry((from, DISCARD_WANTED)).or_default().has_granted = true;
                self.on_granted(world, from, (to, DISCARD_WANTED), round)
            }
            _ => None,
        }
    }

    fn on_granted(
        &mut self,
        world: &World,
        from: MemberId,
        (to, kind): (MemberId, u8),
        round: u64,
    ) -> Option<&'static str> {
        let request = self.requests.get_mut(&(to, kind)).filter(|it| it.round == round)?;
        request.granted_by.insert(from);
        let needed = if kind == DISCARD_WANTED { request.applied.next() } else { request.applied };
        if self.verified_since.get(&from) < request.sent_at.get(&from) {
            Some("lets a peer give up its table, but has not verified its own since the request")
        } else if world.servers.lanes(from)?.table.checkpointed() < needed {
            Some("lets a peer give up its table, but its own is too old to replace it")
        } else {
            None
        }
    }
}
