//! The state of one peer: addresses, connections, queues and counters.
//!
//! Invariants:
//! - `Connected` and `Disconnected` alternate, starting with `Connected`;
//! - frames of one kind are delivered in send order, possibly with gaps. A new incoming connection
//!   disables the older one of its kind before it delivers its first frame.

use std::{
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use kvraft_base::{Index, MemberId};
use tokio::{
    sync::{Notify, watch},
    time,
};

use super::{Events, PeerCounts, PeerEvent, frame::ConnectionKind, queue::Queue};
use crate::observe::metrics::Histogram;

/// One peer, shared by the tasks of its connections.
pub(super) struct Peer {
    pub(super) id: MemberId,
    /// The peer's membership status.
    pub(super) standing: watch::Sender<Standing>,
    places: Mutex<Places>,
    /// Changes when the addresses change, so that dialers retry.
    pub(super) moved: watch::Sender<u64>,
    events: Events,
    queues: [Queue; 2],
    state: Mutex<State>,
    /// A change closes all connections.
    pub(super) kick: watch::Sender<u64>,
    /// The number of the current incoming connection of each kind. Older ones close.
    incoming: [watch::Sender<u64>; 2],
    /// Notified when the peer connects, to trigger an immediate dial.
    pub(super) nudge: Notify,
    pub(super) counters: Counters,
    /// Ping round-trip times on the control connection.
    pub(super) round_trips: Histogram,
}

/// The candidate addresses of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Places {
    /// From the membership or the configuration, most likely first.
    pub(super) known: Vec<String>,
    /// From the peer's own greeting, since the known addresses may be wrong or stale.
    pub(super) said: Vec<String>,
}

/// A peer's membership status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// In the configuration.
    Member,
    /// Connected, but not in the configuration.
    Guest {
        /// The time of the next check.
        until: time::Instant,
    },
    /// Removed from the configuration, but still receiving its last messages.
    Leaving {
        /// The time at which its connections close.
        until: time::Instant,
    },
    /// No longer a peer.
    Gone,
}

#[derive(Debug, Default)]
struct State {
    /// The outgoing control connection is up.
    outgoing: bool,
    /// The number of the current incoming connection of each kind.
    incoming: [Option<u64>; 2],
    /// The incarnation of the process that opened them.
    incarnation: u64,
    incoming_count: u64,
    /// The last reported connection state.
    connected: bool,
    disconnected_at: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) frames_sent: AtomicU64,
    pub(super) bytes_sent: AtomicU64,
    pub(super) frames_received: AtomicU64,
    pub(super) bytes_received: AtomicU64,
    pub(super) frames_dropped: AtomicU64,
    pub(super) connects: AtomicU64,
    pub(super) bad_frames: AtomicU64,
    pub(super) frames_refused: AtomicU64,
}

impl Peer {
    pub(super) fn new(id: MemberId, places: Places, standing: Standing, events: Events) -> Self {
        Self {
            id,
            standing: watch::Sender::new(standing),
            places: Mutex::new(places),
            moved: watch::Sender::new(0),
            events,
            queues: Default::default(),
            state: Mutex::default(),
            kick: watch::Sender::new(0),
            incoming: [watch::Sender::new(0), watch::Sender::new(0)],
            nudge: Notify::new(),
            counters: Counters::default(),
            // As etcd: up to 3 seconds.
            round_trips: Histogram::doubling(Duration::from_micros(100), 16),
        }
    }

    /// The peer's addresses, most likely first.
    pub(super) fn addresses(&self) -> Vec<String> {
        let Places { known, said } =
            self.places.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let further: Vec<_> = said.into_iter().filter(|it| !known.contains(it)).collect();
        [known, further].concat()
    }

    /// The addresses from the member list and the settings, without those that the peer names.
    pub(super) fn known_addresses(&self) -> Vec<String> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner).known.clone()
    }

    /// Sets the addresses from the membership or the configuration.
    pub(super) fn move_to(&self, addresses: Vec<String>) {
        self.change_places(|places| places.known = addresses);
    }

    /// Sets the addresses from the peer's greeting.
    pub(super) fn says(&self, addresses: Vec<String>) {
        self.change_places(|places| places.said = addresses);
    }

    fn change_places(&self, change: impl FnOnce(&mut Places)) {
        let mut places = self.places.lock().unwrap_or_else(PoisonError::into_inner);
        let before = places.clone();
        change(&mut places);
        if *places != before {
            self.moved.send_modify(|count| *count += 1);
        }
    }

    pub(super) fn is_guest(&self) -> bool {
        matches!(*self.standing.borrow(), Standing::Guest { .. })
    }

    /// Whether the peer has an incoming connection to this server.
    pub(super) fn is_heard(&self) -> bool {
        self.state().incoming.iter().any(Option::is_some)
    }

    /// Waits until this is no longer a peer.
    pub(super) async fn gone(&self) {
        // An error means that the sender was dropped, in which case there are no waiters.
        self.standing.subscribe().wait_for(|standing| *standing == Standing::Gone).await.ok();
    }

    /// Waits until the peer's deadline passes or it is gone.
    pub(super) async fn expired(&self) {
        let mut standing = self.standing.subscribe();
        loop {
            let until = match *standing.borrow_and_update() {
                Standing::Gone => return,
                Standing::Member => None,
                Standing::Guest { until } | Standing::Leaving { until } => Some(until),
            };
            let expiry = async {
                match until {
                    Some(until) => time::sleep_until(until).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = expiry => return,
                changed = standing.changed() => if changed.is_err() { return },
            }
        }
    }

    pub(super) fn queue(&self, kind: ConnectionKind) -> &Queue {
        &self.queues[usize::from(kind.number())]
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that an outgoing connection is up.
    pub(super) fn outgoing_up(&self, kind: ConnectionKind) {
        self.counters.connects.fetch_add(1, Ordering::Relaxed);
        self.queue(kind).open();
        if kind == ConnectionKind::Control {
            let mut state = self.state();
            state.outgoing = true;
            self.report(&mut state, true);
        }
    }

    /// Records that an outgoing connection is down.
    pub(super) fn outgoing_down(&self, kind: ConnectionKind) {
        let dropped = self.queue(kind).close();
        self.counters.frames_dropped.fetch_add(dropped, Ordering::Relaxed);
        if kind == ConnectionKind::Control {
            let mut state = self.state();
            state.outgoing = false;
            self.report(&mut state, false);
        }
    }

    /// Returns the incarnation of a later process that is connected as this member, if any.
    pub(super) fn successor_of(&self, incarnation: u64) -> Option<u64> {
        let state = self.state();
        let connected = state.incoming.iter().any(Option::is_some);
        (connected && incarnation < state.incarnation).then_some(state.incarnation)
    }

    /// Registers an accepted incoming connection. Returns its number, and a signal that changes
    /// when it is replaced. Returns `None` if a later process has connected in the meantime.
    pub(super) fn incoming_up(
        &self,
        kind: ConnectionKind,
        incarnation: u64,
    ) -> Option<(u64, watch::Receiver<u64>)> {
        let mut state = self.state();
        let connected = state.incoming.iter().any(Option::is_some);
        if connected && incarnation < state.incarnation {
            return None;
        }
        if connected && state.incarnation < incarnation {
            self.end_earlier_process(&mut state);
        }
        state.incarnation = incarnation;
        let at = usize::from(kind.number());
        let replaced = state.incoming[at].is_some();
        state.incoming_count += 1;
        let number = state.incoming_count;
        state.incoming[at] = Some(number);
        self.incoming[at].send_replace(number);
        let replacement = self.incoming[at].subscribe();
        if kind == ConnectionKind::Control {
            if replaced {
                // The peer would not dial again if the older one still worked.
                self.report(&mut state, false);
            }
            let outgoing = state.outgoing;
            self.report(&mut state, outgoing);
        }
        drop(state);
        self.nudge.notify_waiters();
        Some((number, replacement))
    }

    /// Closes both incoming connections of the previous process, because a later one has connected.
    fn end_earlier_process(&self, state: &mut State) {
        for at in 0..state.incoming.len() {
            if state.incoming[at].take().is_some() {
                state.incoming_count += 1;
                self.incoming[at].send_replace(state.incoming_count);
            }
        }
        self.report(state, false);
    }

    /// Records that an incoming connection has closed.
    pub(super) fn incoming_down(&self, kind: ConnectionKind, number: u64) {
        let mut state = self.state();
        let at = usize::from(kind.number());
        if state.incoming[at] != Some(number) {
            return;
        }
        state.incoming[at] = None;
        if kind == ConnectionKind::Control {
            self.report(&mut state, false);
        }
    }

    /// Handles a pong on the outgoing control connection. If only the incoming connection was lost
    /// and has not returned, the peer counts as connected again after `grace`.
    pub(super) fn outgoing_alive(&self, grace: Duration) {
        let mut state = self.state();
        if state.disconnected_at.is_some_and(|at| grace <= at.elapsed()) {
            let outgoing = state.outgoing;
            self.report(&mut state, outgoing);
        }
    }

    /// Delivers a frame, unless its connection was replaced. Returns false if the inbox is full.
    pub(super) fn deliver(&self, kind: ConnectionKind, number: u64, payload: Bytes) -> bool {
        let state = self.state();
        if state.incoming[usize::from(kind.number())] != Some(number) {
            return true;
        }
        let size = payload.len() as u64;
        let taken = self.events.take(PeerEvent::Frame { peer: self.id, lane: kind, payload });
        drop(state);
        if taken {
            self.events.delivered();
            self.counters.frames_received.fetch_add(1, Ordering::Relaxed);
            self.counters.bytes_received.fetch_add(size, Ordering::Relaxed);
        } else {
            self.counters.frames_refused.fetch_add(1, Ordering::Relaxed);
        }
        taken
    }

    /// Reports the peer's repeated claim that a later process runs as this member.
    pub(super) fn superseded(&self, incarnation: u64) {
        self.events.take(PeerEvent::Superseded { peer: self.id, incarnation });
    }

    /// Reports the peer's claim that this server was removed from the cluster.
    pub(super) fn told_removed(&self, index: Index) {
        self.events.take(PeerEvent::Removed { peer: self.id, index });
    }

    /// Reports each change once, with the state locked so that reports stay in order.
    fn report(&self, state: &mut State, connected: bool) {
        if state.connected == connected {
            return;
        }
        state.connected = connected;
        state.disconnected_at = (!connected).then(Instant::now);
        let peer = self.id;
        let event = match connected {
            true => PeerEvent::Connected { peer },
            false => PeerEvent::Disconnected { peer },
        };
        self.events.take(event);
    }

    pub(super) fn counts(&self) -> PeerCounts {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PeerCounts {
            connected: self.state().connected,
            frames_sent: read(&self.counters.frames_sent),
            bytes_sent: read(&self.counters.bytes_sent),
            frames_received: read(&self.counters.frames_received),
            bytes_received: read(&self.counters.bytes_received),
            frames_dropped: read(&self.counters.frames_dropped),
            connects: read(&self.counters.connects),
            bad_frames: read(&self.counters.bad_frames),
            frames_refused: read(&self.counters.frames_refused),
            control_bytes_waiting: self.queue(ConnectionKind::Control).size_bytes(),
            bulk_bytes_waiting: self.queue(ConnectionKind::Bulk).size_bytes(),
        }
    }
}
