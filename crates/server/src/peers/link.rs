//! The state of one peer: addresses, connections, queues and counters.
//!
//! Invariants:
//! - `Connected` and `Disconnected` alternate, starting with `Connected`. The exception: if frames
//!   arrive after `Disconnected`, it is repeated when an incoming connection closes, or a new
//!   process replaces it. `on_silent` may stand for `Disconnected`;
//! - frames of one kind are delivered in send order, possibly with gaps. A new incoming connection
//!   disables the older one of its kind before it delivers its first frame;
//! - all connections belong to the [`Arbiter`]'s holder, and close when that changes.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_replica::{Arbiter, Claim, ClaimError, Occupant};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time,
};
use tokio_util::sync::CancellationToken;

use super::{
    Events, Net, PeerCounts, PeerEvent, contact::Contact, frame::ConnectionKind, queue::Queue,
    source_address, writer::SharedWriter,
};
use crate::observe::{
    logs::hex,
    metrics::{Histogram, RecentLatency},
};

/// One peer, shared by the tasks of its connections.
pub(super) struct Peer {
    pub(super) id: MemberId,
    pub(super) status: watch::Sender<PeerStatus>,
    addresses: Mutex<Addresses>,
    /// The latest reason for the dialers to try again without waiting for a timeout.
    pub(super) redial: watch::Sender<Redial>,
    events: Events,
    queues: [Queue; 2],
    state: Mutex<State>,
    /// Changed only while `state` is locked. Dialers watch its holder.
    arbiter: watch::Sender<Arbiter>,
    /// The origin of the arbiter's clock.
    created_at: Instant,
    /// Cancelled when the peer is removed or the server stops.
    pub(super) closed: CancellationToken,
    /// Tests notify this to abort the outgoing connections in the middle of a frame.
    pub(super) aborted: Notify,
    /// Notified when the outgoing control connection, or an attempt to open it, fails.
    pub(super) control_failed: Notify,
    pub(super) contact: Mutex<Contact>,
    /// Traffic counters. This lock is last in the lock order, and is held only briefly.
    pub(super) counts: Mutex<PeerCounts>,
    /// Ping round-trip times on the control connection.
    pub(super) round_trips: Histogram,
    pub(super) recent_round_trips: RecentLatency,
}

/// The candidate addresses of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Addresses {
    /// The addresses from the membership or the settings, in the order in which to dial them.
    pub(super) known: Vec<String>,
    /// The addresses from the peer's own greeting. They are dialled too, since `known` may be wrong
    /// or stale.
    pub(super) advertised: Vec<String>,
}

/// An event after which a new attempt to connect is likely to succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Redial {
    AddressesChanged,
    /// An incoming connection of the peer was accepted.
    PeerConnected,
}

/// A peer's membership status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerStatus {
    /// In the configuration.
    Member,
    /// Connected, but not in the configuration.
    Guest {
        /// The time at which this peer is forgotten, unless it is still connected.
        until: time::Instant,
    },
    /// Removed from the configuration, but still receiving its last messages.
    Leaving {
        /// The time at which the removed peer's connections are closed.
        until: time::Instant,
    },
}

#[derive(Debug, Default)]
struct State {
    /// The outgoing control connection is up.
    has_outgoing: bool,
    /// An outgoing bulk connection has been up.
    has_had_bulk: bool,
    /// The current incoming connection of each kind: its sequence number, and the cancellation
    /// token that closes it.
    incoming: [Option<(u64, CancellationToken)>; 2],
    incoming_count: u64,
    /// The last reported connection state.
    connected: bool,
    disconnected_at: Option<Instant>,
    /// A frame was delivered after the last report of the connection state.
    has_delivered: bool,
}

impl State {
    /// Returns whether the state has changed.
    fn set_connected(&mut self, connected: bool) -> bool {
        if self.connected == connected {
            return false;
        }
        self.connected = connected;
        self.has_delivered = false;
        self.disconnected_at = (!connected).then(Instant::now);
        true
    }

    fn has_incoming(&self) -> bool {
        self.incoming.iter().any(Option::is_some)
    }

    /// Whether the incoming connection with this sequence number is open and has not been replaced.
    fn is_current(&self, kind: ConnectionKind, number: u64) -> bool {
        self.incoming[usize::from(kind.number())].as_ref().is_some_and(|it| it.0 == number)
    }
}

impl Peer {
    pub(super) fn new(id: MemberId, addresses: Addresses, status: PeerStatus, net: &Net) -> Self {
        Self {
            id,
            status: watch::Sender::new(status),
            addresses: Mutex::new(addresses),
            redial: watch::Sender::new(Redial::AddressesChanged),
            events: Arc::clone(&net.events),
            queues: Default::default(),
            state: Mutex::default(),
            arbiter: watch::Sender::new(Arbiter::new(net.config.move_grace())),
            created_at: Instant::now(),
            closed: net.stop.child_token(),
            aborted: Notify::new(),
            control_failed: Notify::new(),
            contact: Mutex::default(),
            counts: Mutex::default(),
            // As etcd: up to 3 seconds.
            round_trips: Histogram::doubling(Duration::from_micros(100), 16),
            recent_round_trips: RecentLatency::default(),
        }
    }

    /// The peer's addresses, most likely first.
    pub(super) fn addresses(&self) -> Vec<String> {
        let Addresses { known, advertised } = self.addresses.lock().clone();
        let extra: Vec<_> = advertised.into_iter().filter(|it| !known.contains(it)).collect();
        [self.source_address().into_iter().collect(), known, extra].concat()
    }

    /// The holder's address, if it was found only at the source of its connection.
    fn source_address(&self) -> Option<String> {
        self.holder_address().filter(|address| source_address::split(address).is_some())
    }

    fn holder_address(&self) -> Option<String> {
        self.arbiter.borrow().holder_address().map(str::to_owned)
    }

    /// The index in [`Self::addresses`] at which to dial after the latest [`Redial`] event.
    pub(super) fn address_index(&self) -> usize {
        if *self.redial.borrow() == Redial::AddressesChanged {
            return 0;
        }
        let holder = self.holder_address();
        self.addresses().iter().position(|address| Some(address) == holder.as_ref()).unwrap_or(0)
    }

    /// The addresses from the member list and the settings, without those that the peer advertises.
    pub(super) fn known_addresses(&self) -> Vec<String> {
        self.addresses.lock().known.clone()
    }

    /// Sets the addresses from the membership or the configuration.
    pub(super) fn set_known_addresses(&self, addresses: Vec<String>) {
        self.update_addresses(|all| all.known = addresses);
    }

    /// Sets the addresses from the peer's greeting.
    pub(super) fn set_advertised_addresses(&self, addresses: Vec<String>) {
        self.update_addresses(|all| all.advertised = addresses);
    }

    fn update_addresses(&self, change: impl FnOnce(&mut Addresses)) {
        let mut addresses = self.addresses.lock();
        let before = addresses.clone();
        change(&mut addresses);
        if *addresses != before {
            self.redial.send_replace(Redial::AddressesChanged);
        }
    }

    pub(super) fn is_guest(&self) -> bool {
        matches!(*self.status.borrow(), PeerStatus::Guest { .. })
    }

    /// Whether the peer has an incoming connection to this server.
    pub(super) fn has_incoming(&self) -> bool {
        self.state.lock().has_incoming()
    }

    /// Waits until the `until` deadline of a `Guest` or `Leaving` peer has passed. Does not return
    /// while the peer is a `Member`.
    pub(super) async fn expired(&self) {
        let mut status = self.status.subscribe();
        loop {
            let current = *status.borrow_and_update();
            // `changed` cannot fail, because `self` holds the sender.
            match current {
                PeerStatus::Member => drop(status.changed().await),
                PeerStatus::Guest { until } | PeerStatus::Leaving { until } => {
                    if time::timeout_at(until, status.changed()).await.is_err() {
                        return;
                    }
                }
            }
        }
    }

    pub(super) fn queue(&self, kind: ConnectionKind) -> &Queue {
        &self.queues[usize::from(kind.number())]
    }

    /// Aborts the connections in both directions.
    #[cfg(test)]
    pub(super) fn abort_connections(&self) {
        self.aborted.notify_waiters();
        self.close_incoming();
    }

    /// Closes the connections that the peer has opened.
    pub(super) fn close_incoming(&self) {
        self.state.lock().incoming.iter().flatten().for_each(|(_, token)| token.cancel());
    }

    pub(super) fn count_sent(&self, size_bytes: usize) {
        let mut counts = self.counts.lock();
        counts.frames_sent += 1;
        counts.bytes_sent += size_bytes as u64;
    }

    /// Starts to accept frames for a new outgoing connection.
    pub(super) fn outgoing_up(&self, kind: ConnectionKind, writer: SharedWriter) {
        self.counts.lock().connects += 1;
        self.queue(kind).open(writer);
        let mut state = self.state.lock();
        if kind == ConnectionKind::Control {
            state.has_outgoing = true;
            self.report_connected(&mut state);
        } else if std::mem::replace(&mut state.has_had_bulk, true) && state.connected {
            self.events.on_bulk_reconnected(self.id);
        }
    }

    /// Drops the frames that are queued for a closed outgoing connection.
    pub(super) fn outgoing_down(&self, kind: ConnectionKind, is_silent: bool) {
        let dropped = self.queue(kind).close();
        self.counts.lock().frames_dropped += dropped;
        if kind == ConnectionKind::Control {
            let mut state = self.state.lock();
            state.has_outgoing = false;
            self.report_disconnected(&mut state, is_silent);
        }
    }

    /// Whether this process is the one that acts as the member.
    pub(super) fn is_held_by(&self, incarnation: u64) -> bool {
        self.arbiter.borrow().holder() == Some(incarnation)
    }

    /// Waits until this process acts as the member.
    pub(super) async fn held_by(&self, incarnation: u64) {
        let mut arbiter = self.arbiter.subscribe();
        // `wait_for` cannot fail, because `self` holds the sender.
        drop(arbiter.wait_for(|it| it.holder() == Some(incarnation)).await);
    }

    /// Waits until another process acts as the member.
    pub(super) async fn displaced(&self, incarnation: u64) {
        let mut arbiter = self.arbiter.subscribe();
        // `wait_for` cannot fail, because `self` holds the sender.
        drop(arbiter.wait_for(|it| it.holder() != Some(incarnation)).await);
    }

    /// Whether the outgoing control connection is up.
    pub(super) fn has_control(&self) -> bool {
        self.state.lock().has_outgoing
    }

    /// Whether a control connection is up, in either direction.
    pub(super) fn is_holder_connected(&self) -> bool {
        let state = self.state.lock();
        state.has_outgoing
            || state.incoming[usize::from(ConnectionKind::Control.number())].is_some()
    }

    pub(super) fn addresses_to_probe(&self, advertised: &[String]) -> Vec<String> {
        let listed = self.known_addresses();
        self.arbiter.borrow().addresses_to_probe(&listed, advertised)
    }

    /// Decides on a claim. If the holder changes, closes the previous one's connections.
    pub(super) fn decide(&self, claim: &Claim<'_>) -> Result<(), ClaimError> {
        let mut state = self.state.lock();
        let now = kvraft_base::Instant::ZERO + self.created_at.elapsed();
        let mut result = Ok(());
        let has_new_holder = self.arbiter.send_if_modified(|arbiter| {
            let before = arbiter.holder();
            result = arbiter.decide(now, claim);
            arbiter.holder() != before
        });
        if has_new_holder && state.has_incoming() {
            let previous = std::mem::take(&mut state.incoming);
            previous.iter().flatten().for_each(|(_, token)| token.cancel());
            self.report_disconnected(&mut state, false);
            self.repeat_disconnected(&mut state, false);
        }
        drop(state);
        if let Some((address, Occupant::Process(_))) = claim.probes.last()
            && has_new_holder
            && !claim.listed.is_empty()
            && !claim.listed.contains(address)
        {
            let peer = hex(self.id);
            if source_address::split(address).is_some() {
                tracing::info!(%peer, %address, "peer's name is stale; using its source address");
            } else {
                tracing::warn!(
                    %peer, %address,
                    "peer runs at an unregistered address; register it with 'kvraft member update'"
                );
            }
        }
        result
    }

    /// Registers an accepted incoming connection. Returns its sequence number, and the cancellation
    /// token that closes it. Returns `None` if another process was accepted in the meantime.
    pub(super) fn incoming_up(
        &self,
        kind: ConnectionKind,
        incarnation: u64,
    ) -> Option<(u64, CancellationToken)> {
        let mut state = self.state.lock();
        if !self.is_held_by(incarnation) {
            return None;
        }
        state.incoming_count += 1;
        let connection = (state.incoming_count, self.closed.child_token());
        let previous = state.incoming[usize::from(kind.number())].replace(connection.clone());
        if let Some((_, token)) = &previous {
            token.cancel();
        }
        if kind == ConnectionKind::Control {
            if previous.is_some() {
                // The peer has redialled, so its previous connection must have timed out.
                self.report_disconnected(&mut state, true);
            }
            self.report_connected(&mut state);
        }
        drop(state);
        self.redial.send_replace(Redial::PeerConnected);
        Some(connection)
    }

    /// Unregisters a closed incoming connection, unless a newer one has replaced it.
    pub(super) fn incoming_down(&self, kind: ConnectionKind, number: u64, is_silent: bool) {
        let mut state = self.state.lock();
        if !state.is_current(kind, number) {
            return;
        }
        state.incoming[usize::from(kind.number())] = None;
        if kind == ConnectionKind::Control {
            self.report_disconnected(&mut state, is_silent);
        }
        self.repeat_disconnected(&mut state, is_silent);
    }

    /// Reports a disconnection again, because a leader's late messages cancel Raft's fast failover.
    fn repeat_disconnected(&self, state: &mut State, is_silent: bool) {
        if state.disconnected_at.is_some() && std::mem::take(&mut state.has_delivered) {
            self.emit_disconnected(is_silent);
        }
    }

    /// Handles a pong on the outgoing control connection. If only the incoming connection was lost
    /// and has not returned, the peer counts as connected again after `grace`.
    pub(super) fn outgoing_alive(&self, grace: Duration) {
        let mut state = self.state.lock();
        if state.disconnected_at.is_some_and(|at| at.elapsed() >= grace) {
            self.report_connected(&mut state);
        }
    }

    /// Delivers a frame, unless its connection was replaced. Returns false if the inbox is full.
    pub(super) fn deliver(&self, kind: ConnectionKind, number: u64, payload: Bytes) -> bool {
        let mut state = self.state.lock();
        if !state.is_current(kind, number) {
            return true;
        }
        state.has_delivered = true;
        let size = payload.len() as u64;
        let is_accepted =
            self.events.on_event(PeerEvent::Frame { peer: self.id, lane: kind, payload });
        drop(state);
        if is_accepted {
            let mut counts = self.counts.lock();
            counts.frames_received += 1;
            counts.bytes_received += size;
        } else {
            self.counts.lock().frames_refused += 1;
        }
        is_accepted
    }

    /// Emits `Connected` if this server can newly send. Holding the lock keeps events in order.
    fn report_connected(&self, state: &mut State) {
        if state.has_outgoing && state.set_connected(true) {
            self.events.on_event(PeerEvent::Connected { peer: self.id });
        }
    }

    fn report_disconnected(&self, state: &mut State, is_silent: bool) {
        if state.set_connected(false) {
            self.emit_disconnected(is_silent);
        }
    }

    fn emit_disconnected(&self, is_silent: bool) {
        if is_silent {
            self.events.on_silent(self.id);
        } else {
            self.events.on_event(PeerEvent::Disconnected { peer: self.id });
        }
    }

    pub(super) fn snapshot(&self) -> PeerCounts {
        let connected = self.state.lock().connected;
        let control_bytes_waiting = self.queue(ConnectionKind::Control).size_bytes();
        let bulk_bytes_waiting = self.queue(ConnectionKind::Bulk).size_bytes();
        PeerCounts { connected, control_bytes_waiting, bulk_bytes_waiting, ..*self.counts.lock() }
    }
}
