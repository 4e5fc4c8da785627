//! Delivers copies of frames several terms late, just as their receiver changes its role or state.
//!
//! Delayed links rarely hold a frame for more than one election. An old response is most dangerous
//! when its receiver campaigns or leads again, and waits for a response of the same kind.
//!
//! Only frames that name their term, attempt or snapshot are copied. Forwarded requests and status
//! reports rely on their connection.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{MemberId, Prng, Term};
use kvraft_replica::Frame;

use crate::{
    plan::{FaultKind, Milestone, directive},
    types::{Counter, Draft},
    world::{Actor, Draw, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let term_count = world.plan.last::<directive::LateFrames>()?.term_count;
        world.signal_sent_frames();
        let prng = world.root.fork("late frames");
        Some(Box::new(LateFrames { term_count, kept: BTreeMap::new(), prng }))
    },
    draw: Some(Draw::of::<directive::LateFrames>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    let is_allowed = draft.allows(FaultKind::Duplicate) && draft.allows(FaultKind::Reorder);
    if is_allowed && prng.chance(1, 3) {
        draft.add(directive::LateFrames { term_count: prng.one_of(&[1, 1, 2]) });
    }
}

/// The maximum number of frames kept for one receiver. The oldest terms are dropped first.
const KEPT_COUNT_MAX: usize = 64;

/// The maximum number of frames delivered at one event.
const BURST_COUNT_MAX: usize = 8;

/// The last frame for each sender's term, sender and kind. Rare kinds are thus delivered as often as
/// heartbeats.
type Kept = BTreeMap<(Term, MemberId, &'static str), Bytes>;

struct LateFrames {
    /// The least number of terms by which a frame is late.
    term_count: u64,
    /// By receiver.
    kept: BTreeMap<MemberId, Kept>,
    prng: Prng,
}

impl Actor for LateFrames {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        use Milestone::{Campaign, Election, Export, Install, Start, Transfer, Truncation, Vote};
        match *signal {
            _ if world.stage != Stage::Faults => {}
            Signal::FrameSent { from, to, ref bytes } => {
                let Some((term, kind)) = term_of(world, from).zip(kind_of(bytes)) else { return };
                let kept = self.kept.entry(to).or_default();
                kept.insert((term, from, kind), bytes.clone());
                if kept.len() > KEPT_COUNT_MAX {
                    kept.pop_first();
                }
            }
            Signal::Milestone(
                id,
                Campaign | Election | Export | Install | Start | Transfer | Truncation | Vote,
            ) => self.deliver(world, id),
            Signal::Milestone(id, Milestone::Chunk) if self.prng.chance(1, 16) => {
                self.deliver(world, id);
            }
            _ => {}
        }
    }
}

impl LateFrames {
    fn deliver(&mut self, world: &mut World, to: MemberId) {
        let Some((term, kept)) = term_of(world, to).zip(self.kept.get(&to)) else { return };
        let is_old = |sent: Term| term.0.saturating_sub(sent.0) >= self.term_count;
        let old: Vec<_> = kept.iter().filter(|((sent, ..), _)| is_old(*sent)).collect();
        for _ in 0..old.len().min(BURST_COUNT_MAX) {
            let Some(&(&(_, from, _), bytes)) = self.prng.pick(&old) else { return };
            let config = &world.config;
            let bytes = bytes.clone();
            let most = self.prng.one_of(&[config.network.delay_min, config.heartbeat_interval]);
            world.after(self.prng.duration(Duration::ZERO, most), move |world| {
                if world.stage == Stage::Faults && world.is_settled_link(to, from, Duration::ZERO) {
                    world.counts.add(Counter::LateFrameDelivered, 1);
                    world.deliver_late_frame(from, to, bytes);
                }
            });
        }
    }
}

fn term_of(world: &World, id: MemberId) -> Option<Term> {
    Some(world.servers.lanes(id)?.node.raft().hard_state().term)
}

fn kind_of(bytes: &Bytes) -> Option<&'static str> {
    Some(match Frame::decode(bytes.clone()).ok()? {
        Frame::Raft(messages) => messages.first()?.body.name(),
        Frame::SnapshotChunk(chunk) if chunk.seq == 0 => "first chunk",
        Frame::SnapshotChunk(_) => "chunk",
        Frame::SnapshotTaken { .. } | Frame::SnapshotUnknown { .. } => "chunk response",
        Frame::ForwardRefused { .. } | Frame::ForwardLost { .. } => "forwarding failure",
        Frame::LeaseResponse { .. } | Frame::ChangeDone { .. } => "forwarding result",
        Frame::Versions { .. } => "versions",
        _ => return None,
    })
}
