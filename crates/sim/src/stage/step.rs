//! The API available to a server or client during a step.

use std::{fmt, time::Duration};

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_simdisk::SimDisk;

use super::System;
use crate::network::Endpoint;

/// The context of one step of a server or client: its environment and its requested effects.
pub struct Step<'a, S: System> {
    pub(super) me: Endpoint,
    pub(super) now: Instant,
    pub(super) wall_ms: u64,
    pub(super) servers: &'a [MemberId],
    pub(super) prng: &'a mut Prng,
    pub(super) disk: Option<&'a SimDisk>,
    pub(super) effects: Effects<S>,
}

/// The effects to apply when a step ends.
pub(super) struct Effects<S: System> {
    pub(super) sends: Vec<(Endpoint, S::Message)>,
    pub(super) wake_after: Option<Duration>,
    pub(super) answer: Option<S::Answer>,
}

impl<S: System> Effects<S> {
    pub(super) const NONE: Self = Self { sends: Vec::new(), wake_after: None, answer: None };
}

impl<S: System> Step<'_, S> {
    /// The endpoint that runs this step.
    #[must_use]
    pub fn me(&self) -> Endpoint {
        self.me
    }

    /// The local monotonic clock, whose rate may differ from other clocks.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.now
    }

    /// The local wall clock in milliseconds since 1970, which may jump in either direction.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        self.wall_ms
    }

    /// All servers, up or down.
    #[must_use]
    pub fn servers(&self) -> &[MemberId] {
        self.servers
    }

    /// The only permitted source of randomness.
    pub fn prng(&mut self) -> &mut Prng {
        self.prng
    }

    /// The disk of a server; it implements [`kvraft_base::Disk`].
    ///
    /// # Panics
    /// In a step of a client: clients have no disk.
    #[must_use]
    pub fn disk(&self) -> &SimDisk {
        self.disk.expect("clients have no disk")
    }

    /// Sends a message once the step and its disk operations are complete. The message may be lost,
    /// duplicated, delayed or reordered.
    pub fn send(&mut self, to: Endpoint, message: S::Message) {
        self.effects.sends.push((to, message));
    }

    /// Sends a message to every server, including the sender if it is one.
    pub fn send_to_all(&mut self, message: &S::Message) {
        for id in self.servers {
            self.send(Endpoint::Server(*id), message.clone());
        }
    }

    /// Sets the timer to expire after this time on the local clock, replacing any earlier timer.
    pub fn wake_after(&mut self, after: Duration) {
        self.effects.wake_after = Some(after);
    }

    /// Completes the client's current operation and cancels its timer. Only for clients.
    pub fn answer(&mut self, answer: S::Answer) {
        self.effects.answer = Some(answer);
    }
}

impl<S: System> fmt::Debug for Step<'_, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Step({:?} at {:?})", self.me, self.now)
    }
}
