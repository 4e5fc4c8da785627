//! The recent load of a client or flow.

use super::LIGHT_FACTOR;

/// Tracks the highest cost that was queued or in flight at one time, over two periods.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    outstanding: u64,
    peak: u64,
    previous_peak: u64,
}

impl Load {
    pub(super) fn add(&mut self, cost: u64) {
        self.outstanding += cost;
        self.peak = self.peak.max(self.outstanding);
    }

    /// Removes a request that was added with the cost `estimate`, and turned out to cost `actual`.
    pub(super) fn remove(&mut self, estimate: u64, actual: u64) {
        self.outstanding -= estimate;
        self.peak = self.peak.max(self.outstanding + actual);
    }

    pub(super) fn recent(&self) -> u64 {
        self.peak.max(self.previous_peak)
    }

    /// Begins a new period. Returns false if there was no load in the period that has ended.
    pub(super) fn begin_period(&mut self) -> bool {
        self.previous_peak = std::mem::replace(&mut self.peak, self.outstanding);
        self.previous_peak > 0
    }

    /// Returns this load if it is light compared with the load `heavy`. See [`Load::is_light`].
    pub(super) fn if_light(&self, heavy: u64, cost_min: u64) -> Option<u64> {
        Some(self.recent()).filter(|load| Self::is_light(*load, heavy, cost_min))
    }

    /// Whether `load` is light compared with `heavy`: at most `heavy / LIGHT_FACTOR`. Always false
    /// if `heavy` fits in the smallest window (`cost_min`), because such a load delays no other
    /// client.
    pub(super) fn is_light(load: u64, heavy: u64, cost_min: u64) -> bool {
        heavy > cost_min && load <= heavy / LIGHT_FACTOR
    }
}
