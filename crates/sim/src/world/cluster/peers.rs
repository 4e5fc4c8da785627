//! Simulated delivery of frames between servers, and of connection notifications.
//!
//! Invariants:
//! - a process's notifications about a peer alternate, start with "connected", and stay in order.
//!   Only real connections repeat "disconnected" after late frames;
//! - two processes that can reach each other are both eventually notified that they are connected.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId};
use kvraft_raft::{Body, Message};
use kvraft_replica::{ConnectionKind, Frame, LaneIn, NodeIn, NotSent};

use crate::{
    network::Endpoint,
    types::{Counter, draw_index},
    wording::brief,
    world::{
        Event, LANE_DELAY, NOTICE_MAX, Purpose, Signal, Stage, World,
        observers::Notice,
        recording::{Sent, message_line},
    },
};

#[derive(Debug, Default)]
pub(crate) struct Links {
    /// For each running process and peer: the connection state in the last notification, and its
    /// arrival time.
    reported: BTreeMap<(MemberId, MemberId), (bool, Instant)>,
    signals_frames: bool,
}

impl Links {
    /// Records a notification that the connection to a peer is up or down. Returns its arrival
    /// time, or `None` if the previous notification reported the same state.
    fn on_notice(
        &mut self,
        at: MemberId,
        peer: MemberId,
        is_up: bool,
        on: Instant,
    ) -> Option<Instant> {
        let (was_up, before) = self.reported.get(&(at, peer)).copied().unwrap_or_default();
        if was_up == is_up {
            return None;
        }
        let on = on.max(before + Duration::from_nanos(1));
        self.reported.insert((at, peer), (is_up, on));
        Some(on)
    }

    fn is_up(&self, at: MemberId, peer: MemberId) -> bool {
        self.reported.get(&(at, peer)).is_some_and(|(is_up, _)| *is_up)
    }

    /// Discards the notification state of a process that has ended.
    pub(in crate::world) fn forget(&mut self, at: MemberId) {
        self.reported.retain(|(other, _), _| *other != at);
    }
}

impl World {
    /// Whether the links between two servers are open in both directions.
    pub(crate) fn can_connect(&self, one: MemberId, other: MemberId) -> bool {
        let [one, other] = [one, other].map(Endpoint::Server);
        self.network.is_open(one, other) && self.network.is_open(other, one)
    }

    /// Whether a server leads, or its links to and from the leader are open.
    pub(crate) fn reaches_leader(&self, id: MemberId) -> bool {
        self.leader().is_some_and(|leader| leader == id || self.can_connect(id, leader))
    }

    /// Whether a process has known for longer than `span` that it is connected with a peer.
    pub(crate) fn is_settled_link(&self, at: MemberId, peer: MemberId, span: Duration) -> bool {
        let reported = self.links.reported.get(&(at, peer));
        reported.is_some_and(|(is_up, on)| *is_up && self.now.since(*on) > span)
    }

    /// Enables [`Signal::FrameSent`], which is too frequent for runs that do not need it.
    pub(crate) fn signal_sent_frames(&mut self) {
        self.links.signals_frames = true;
    }

    /// Delivers a copy of a frame that was sent long ago, unless the link is blocked.
    pub(crate) fn deliver_late_frame(&mut self, from: MemberId, to: MemberId, bytes: Bytes) {
        self.trace_server(to, "late frame", from.0, || {
            format!("from s{from} {}", brief(&Frame::decode(bytes.clone())))
        });
        self.record_world("Fault", format_args!("late frame from server{from} to server{to}"));
        let sent = Sent::default();
        self.heap.push(self.now, Event::Frame { from, to, bytes, sent, is_damaged: false });
    }

    pub(in crate::world) fn send_frame(
        &mut self,
        from: MemberId,
        to: MemberId,
        kind: ConnectionKind,
        bytes: Bytes,
    ) -> Result<(), NotSent> {
        let frame = Frame::decode(bytes.clone()).expect("a server sends valid frames");
        if let Frame::Raft(messages) = &frame {
            messages.iter().for_each(|message| self.note_message(from, message));
        }
        let result = self.transmit((from, to), kind, &frame, &bytes);
        if !matches!(frame, Frame::Raft(_)) {
            self.publish(&Notice::FrameSent { from, to, frame: &frame, bytes: &bytes, result });
        }
        result
    }

    fn transmit(
        &mut self,
        (from, to): (MemberId, MemberId),
        kind: ConnectionKind,
        frame: &Frame,
        bytes: &Bytes,
    ) -> Result<(), NotSent> {
        if !self.servers.contains_key(&to) {
            return Err(NotSent::Closed); // The member's server has not been set up yet.
        }
        if self.links.signals_frames {
            self.signal(Signal::FrameSent { from, to, bytes: bytes.clone() });
        }
        let ends = (Endpoint::Server(from), Endpoint::Server(to));
        let purpose = Purpose::Frame(ends.0, ends.1);
        let prng = self.draws.stream(self.now, purpose);
        let mut arrivals =
            self.network.send_on(kind.number(), self.now, ends.0, ends.1, bytes.len(), prng);
        // Never duplicate forwarded requests: they rely on a connection delivering each frame at
        // most once. All other frames must tolerate duplication.
        if matches!(frame, Frame::Forward { .. } | Frame::ForwardChange { .. }) {
            arrivals.truncate(1);
        }
        let sent = self.recording.as_mut().map_or_else(Sent::default, |recording| {
            recording.on_frame_sent(self.now, (from, to), frame, arrivals.is_empty())
        });
        if arrivals.is_empty() {
            self.on_frame_lost(from, to);
        }
        // A sender learns of some lost frames, and must then fail the requests in them.
        if arrivals.is_empty() && self.prng(purpose).chance(1, 2) {
            return Err(self.prng(purpose).one_of(&[NotSent::Closed, NotSent::Full]));
        }
        for at in arrivals {
            self.on_frame_scheduled(from, to, at);
            let is_damaged = self.network.draw_damage(self.draws.stream(self.now, purpose));
            self.heap.push(at, Event::Frame { from, to, bytes: bytes.clone(), sent, is_damaged });
        }
        Ok(())
    }

    /// Handles a frame that arrives with flipped bits or truncated. The connection's checksum
    /// detects it, and the connection is re-established. Other frames on that connection are not
    /// dropped here, since frame loss is drawn separately. Damage that the checksum misses must
    /// still not crash a server.
    pub(in crate::world) fn on_damaged(
        &mut self,
        from: MemberId,
        to: MemberId,
        bytes: &Bytes,
        sent: Sent,
    ) {
        self.on_frame_lost(from, to);
        if let Some(recording) = &mut self.recording {
            recording.on_frame_arrived(self.now, to, sent, true);
        }
        if !self.network.is_open(Endpoint::Server(from), Endpoint::Server(to)) {
            return;
        }
        self.counts.add(Counter::DamagedFrames, 1);
        let mut damaged = bytes.to_vec();
        let prng = self.prng(Purpose::Corruption(to));
        if prng.chance(1, 4) {
            damaged.truncate(draw_index(prng, bytes.len()));
        } else {
            for _ in 0..prng.between(1, 3) {
                let bit = draw_index(prng, bytes.len() * 8);
                damaged[bit / 8] ^= 1 << (bit % 8);
            }
        }
        self.publish(&Notice::FrameDamaged { sent: bytes, received: &damaged });
        for (at, peer) in [(from, to), (to, from)] {
            self.notify_link(at, peer, false, LANE_DELAY);
        }
        let delay = self.prng(Purpose::Corruption(to)).duration(LANE_DELAY * 2, NOTICE_MAX * 10);
        for (at, peer) in [(from, to), (to, from)] {
            self.notify_link(at, peer, true, delay);
        }
    }

    fn note_message(&mut self, from: MemberId, message: &Message) {
        self.publish(&Notice::Message(message));
        if matches!(message.body, Body::PreVoteRequest { .. } | Body::VoteRequest { .. }) {
            let (_, members) = self.ledger.committed_members();
            let is_removed = members.has_removed(from);
            self.counts.add(Counter::RemovedRequestedVotes, u64::from(is_removed));
        }
        let digest = message.term.0 ^ (message.to.0 << 48);
        let name = message.body.name();
        self.trace_server(from, name, digest, || message_line(message));
    }

    pub(in crate::world) fn on_frame(
        &mut self,
        from: MemberId,
        to: MemberId,
        frame: Bytes,
        sent: Sent,
    ) {
        let is_open = self.network.is_open(Endpoint::Server(from), Endpoint::Server(to));
        if let Some(recording) = &mut self.recording {
            let is_lost = !is_open || !self.servers[&to].is_up();
            recording.on_frame_arrived(self.now, to, sent, is_lost);
        }
        if !is_open {
            return self.on_frame_lost(from, to);
        }
        // A healthy network resets a half-open connection.
        if self.stage >= Stage::Recovery && !self.servers[&to].is_up() {
            self.notify_link(from, to, false, LANE_DELAY);
        }
        let incarnation = self.servers[&to].incarnation;
        self.on_deliver(to, incarnation, LaneIn::Node(NodeIn::Frame { from, frame }));
    }

    /// Notifies a process that its connection to a peer came up or went down.
    fn notify_link(&mut self, at: MemberId, peer: MemberId, is_up: bool, delay: Duration) {
        let notice = if is_up { NodeIn::Connected(peer) } else { NodeIn::Disconnected(peer) };
        self.send_link_notice(at, peer, notice, delay);
    }

    fn send_link_notice(&mut self, at: MemberId, peer: MemberId, notice: NodeIn, delay: Duration) {
        if !self.servers[&at].is_up() {
            return;
        }
        let is_up = matches!(notice, NodeIn::Connected(_));
        if let Some(on) = self.links.on_notice(at, peer, is_up, self.now + delay) {
            self.record_link_fault(at, peer, on);
            self.network.close_connections(Endpoint::Server(at), Endpoint::Server(peer));
            self.deliver_to(at, on.since(self.now), LaneIn::Node(notice));
        }
    }

    /// Promptly notifies the reachable peers that a process has ended or its machine was
    /// disconnected.
    pub(crate) fn on_links_broken(&mut self, id: MemberId) {
        for peer in self.server_ids() {
            if peer != id && self.network.is_open(Endpoint::Server(id), Endpoint::Server(peer)) {
                let delay =
                    self.prng(Purpose::Connection(peer)).duration(Duration::ZERO, NOTICE_MAX);
                self.notify_link(peer, id, false, delay);
            }
        }
    }

    /// Called when links are blocked. A server that is cut off from a peer in both directions
    /// sometimes detects this after a long silence.
    pub(crate) fn on_links_stopped(&mut self) {
        if self.prng(Purpose::Silence).chance(1, 2) {
            // An operator may raise the election timeout above the connections' timeout.
            let divisor = self.prng(Purpose::Silence).one_of(&[1, 1, 4]);
            self.after(self.config.election_timeout / divisor, Self::on_silence);
        }
    }

    fn on_silence(&mut self) {
        for (one, other) in self.pairs() {
            let ends = (Endpoint::Server(one), Endpoint::Server(other));
            if !self.network.is_open(ends.0, ends.1) && !self.network.is_open(ends.1, ends.0) {
                for (at, peer) in [(one, other), (other, one)] {
                    self.counts.add(
                        Counter::UnresponsivePeerDetected,
                        u64::from(self.links.is_up(at, peer)),
                    );
                    self.send_link_notice(at, peer, NodeIn::Silent(peer), LANE_DELAY);
                }
            }
        }
    }

    /// Connects all pairs that can connect, after links heal or a process starts. A connection that
    /// one end has dropped is also re-established at the other end.
    pub(crate) fn connect_all(&mut self) {
        for (one, other) in self.pairs() {
            let are_up = self.servers[&one].is_up() && self.servers[&other].is_up();
            let are_notified = self.links.is_up(one, other) && self.links.is_up(other, one);
            if !self.can_connect(one, other) || !are_up || are_notified {
                continue;
            }
            let delay = self.prng(Purpose::Connection(one)).duration(Duration::ZERO, NOTICE_MAX);
            for (at, peer) in [(one, other), (other, one)] {
                self.notify_link(at, peer, false, delay);
                self.notify_link(at, peer, true, delay);
            }
        }
    }

    /// All unordered pairs of servers.
    fn pairs(&self) -> Vec<(MemberId, MemberId)> {
        let ids = self.server_ids();
        let after = |at: usize| ids[at + 1..].iter();
        let pairs = ids.iter().enumerate();
        pairs.flat_map(|(at, one)| after(at).map(|other| (*one, *other))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Notifications stay in order regardless of their delays, even if a connection is restored
    /// before its loss was reported.
    #[test]
    fn connection_notices_stay_in_order() {
        let one = MemberId(1);
        let other = MemberId(2);
        let mut links = Links::default();
        assert_eq!(links.on_notice(one, other, false, Instant(5)), None, "the first state is up");
        assert_eq!(links.on_notice(one, other, true, Instant(5)), Some(Instant(5)));
        assert_eq!(links.on_notice(one, other, true, Instant(6)), None, "states alternate");
        assert_eq!(links.on_notice(one, other, false, Instant(900)), Some(Instant(900)));
        assert_eq!(links.on_notice(one, other, true, Instant(100)), Some(Instant(901)));
        assert!(links.is_up(one, other) && !links.is_up(other, one));
        links.forget(one);
        assert_eq!(links.on_notice(one, other, true, Instant(7)), Some(Instant(7)));
    }
}
