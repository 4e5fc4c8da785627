//! The limit on the cost in flight, which adapts to the measured latency.
//!
//! The target latency is twice the unloaded latency plus a fixed delay. The factor allows for group
//! commit, in which a write waits for the previous sync before its own. After each round of
//! requests the window is scaled by `target / mean latency`, so it needs no knowledge of disks or
//! networks.
//!
//! Under constant load, the unloaded latency is measured by running one round with the smallest
//! window (Cardwell et al.: "BBR: Congestion-Based Congestion Control", 2016).

use std::time::Duration;

use kvraft_base::Instant;

/// The minimum time between two measurements of the unloaded latency.
const PROBE_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// The time between two measurements of the unloaded latency, as a multiple of that latency. A
/// measurement shrinks the window, so this bounds the throughput lost on a slow network.
const PROBE_INTERVAL_FACTOR: u32 = 100;

/// The bounds and the latency target of a window.
#[derive(Clone, Copy, Debug)]
pub struct WindowOptions {
    /// The lower bound of the window, which limits the total cost of requests in flight. At least
    /// 1.
    pub cost_min: u64,
    /// The upper bound of the window, which limits the total cost of requests in flight.
    pub cost_max: u64,
    /// The tolerated queueing delay: `target latency = 2 * unloaded latency + delay`.
    pub delay: Duration,
}

/// The requests that have started since the window last changed.
#[derive(Debug, Default)]
struct Round {
    began: Instant,
    /// The highest total cost in flight during this round, sampled whenever a request starts.
    peak: u64,
    /// The total cost, count and latency of this round's finished requests.
    cost: u64,
    count: u32,
    latency: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Window {
    /// The size, before it is clamped to the bounds in the options.
    size: u64,
    in_flight: u64,
    round: Round,
    /// The mean latency of the last round.
    latency: Duration,
    /// Estimates of the unloaded latency: the lowest mean latency of any round since the last probe
    /// began, and the same for the probe interval before that.
    lowest: [Option<Duration>; 2],
    probe_due: Instant,
    /// Whether this round runs with the smallest window.
    is_probing: bool,
}

impl Window {
    pub(super) fn limit(&self, options: WindowOptions) -> u64 {
        let size = if self.is_probing { 0 } else { self.size };
        size.min(options.cost_max).max(options.cost_min)
    }

    pub(super) fn has_room(&self, options: WindowOptions) -> bool {
        self.in_flight < self.limit(options)
    }

    pub(super) fn on_start(&mut self, cost: u64) {
        self.in_flight += cost;
        self.round.peak = self.round.peak.max(self.in_flight);
    }

    /// Ends a request. `started` is `None` if its latency is not a measure of the load.
    pub(super) fn on_finish(
        &mut self,
        now: Instant,
        options: WindowOptions,
        cost: u64,
        started: Option<Instant>,
    ) {
        self.in_flight -= cost;
        let Some(started) = started.filter(|started| *started >= self.round.began) else { return };
        self.round.cost += cost;
        self.round.count += 1;
        self.round.latency += now.since(started);
        let used = self.round.peak.min(self.limit(options));
        if self.round.cost >= used {
            self.end_round(now, options, used);
        }
    }

    /// Resizes the window. The new size is scaled from the cost that was actually in flight
    /// (`used`), not from the old size, so that an underused window does not keep growing.
    fn end_round(&mut self, now: Instant, options: WindowOptions, used: u64) {
        let round = std::mem::replace(&mut self.round, Round { began: now, ..Round::default() });
        let latency = round.latency / round.count;
        self.lowest[0] = Some(self.lowest[0].map_or(latency, |lowest| lowest.min(latency)));
        if std::mem::take(&mut self.is_probing) && used >= options.cost_min {
            return;
        }
        self.latency = latency;
        self.size = self.scale(used, options).clamp(used / 2, used * 2);
        if now >= self.probe_due {
            self.probe_due = now + PROBE_INTERVAL_MIN.max(self.unloaded() * PROBE_INTERVAL_FACTOR);
            self.lowest = [None, self.lowest[0]];
            self.is_probing = true;
        }
    }

    /// Shrinks the window at once for a lower latency target.
    pub(super) fn shrink_for(&mut self, options: WindowOptions) {
        self.size = self.size.min(self.scale(self.size, options));
    }

    fn unloaded(&self) -> Duration {
        self.lowest.into_iter().flatten().min().unwrap_or_default()
    }

    /// Multiplies `size` by the ratio of the target latency to that of the last round.
    fn scale(&self, size: u64, options: WindowOptions) -> u64 {
        let target = self.unloaded() * 2 + options.delay;
        let scaled = u128::from(size) * target.as_nanos() / self.latency.as_nanos().max(1);
        u64::try_from(scaled).unwrap_or(u64::MAX)
    }
}
