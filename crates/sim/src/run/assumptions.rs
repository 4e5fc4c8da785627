//! The conditions under which correct servers pass every check. Drawn runs meet them, and written
//! plans need not.

use std::time::Duration;

use super::scenario::Scenario;
use crate::{
    clock::RATE_PPM,
    faults::{THIN_LINK_BYTES, conditions_of, triggered_faults},
    plan::{Fault, directive::ExpectLowLatency},
    time::seconds,
    types::{ClusterConfig, broadcast_time, election_timeout_min},
};

/// The rates of lost and corrupted frames that the checks' time limits allow for.
const LOSS_PPM_MAX: u64 = 200_000;
const CORRUPT_PPM_MAX: u64 = 10_000;

/// More frequent heartbeats exhaust a run's limit of events.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(1);

/// A disk of this size is too large for a run to fill.
const AMPLE_DISK_BYTES: u64 = 1 << 30;

impl Scenario {
    /// Describes where the scenario exceeds the simulator's assumptions. A violation in such a run
    /// does not indicate a server bug.
    #[must_use]
    pub fn beyond_assumptions(&self) -> Vec<String> {
        let ClusterConfig { election_timeout, network, free_disks, lease, .. } = &self.config;
        let mut beyond = Vec::new();
        let least =
            election_timeout_min(network, *free_disks, conditions_of(&self.plan).slowness_max());
        if *election_timeout < least {
            let is = seconds(*election_timeout);
            let least = seconds(least);
            beyond.push(format!("the election timeout is {is}, but these delays need {least}"));
        }
        let is_thin = |rate: &u64| {
            u128::from(*rate) * election_timeout.as_millis() < u128::from(THIN_LINK_BYTES) * 1_000
        };
        if let Some(rate) = conditions_of(&self.plan).rate_bytes.filter(is_thin) {
            beyond.push(format!(
                "at {rate} bytes per second, a link carries less than {THIN_LINK_BYTES} bytes in \
                 an election timeout"
            ));
        }
        let is_covered = |size_bytes: Option<usize>| {
            size_bytes.is_some_and(|size_bytes| size_bytes as u64 <= self.config.disk_reserve / 8)
        };
        let is_paced =
            is_covered(self.config.in_flight_bytes) || is_covered(self.config.uncommitted_bytes);
        if (1..=1 << 20).contains(&self.config.disk_reserve) && !is_paced {
            beyond.push("the disk reserve does not cover the entries in flight".to_owned());
        }
        let timed = self.plan.faults().iter().map(|timed| timed.fault.clone());
        let rates = timed.chain(triggered_faults(&self.plan)).filter_map(|fault| match fault {
            Fault::Drift { rate_ppm, .. } => Some(rate_ppm),
            _ => None,
        });
        let extremes = |(slow, fast): (u64, u64), rate: u64| (slow.min(rate), fast.max(rate));
        let (slowest, fastest) = rates.fold((RATE_PPM, RATE_PPM), extremes);
        let drift = ((fastest - slowest) * RATE_PPM).div_ceil(fastest);
        if let Some(lease) = lease.filter(|lease| u64::from(lease.drift_ppm_max) < drift) {
            let most = lease.drift_ppm_max;
            beyond.push(format!("clocks drift by {drift} ppm, but leases tolerate only {most}"));
        }
        beyond.extend(self.network_excesses());
        beyond.extend(self.disk_excess());
        beyond.extend(self.client_excesses());
        beyond
    }

    fn network_excesses(&self) -> Vec<String> {
        let network = &self.config.network;
        let mut beyond = Vec::new();
        if network.loss_ppm > LOSS_PPM_MAX {
            beyond.push(format!("the network loses more than {LOSS_PPM_MAX} ppm of frames"));
        }
        if network.corrupt_ppm > CORRUPT_PPM_MAX {
            beyond.push(format!("the network corrupts more than {CORRUPT_PPM_MAX} ppm of frames"));
        }
        let is_lossy = network.loss_ppm > 0 || network.corrupt_ppm > 0;
        if is_lossy && self.plan.has::<ExpectLowLatency>() {
            beyond.push("`expect-low-latency` needs a network without loss".to_owned());
        }
        if self.config.heartbeat_interval < HEARTBEAT_INTERVAL_MIN {
            let least = seconds(HEARTBEAT_INTERVAL_MIN);
            beyond.push(format!("the heartbeat interval is below {least}"));
        }
        beyond
    }

    fn disk_excess(&self) -> Option<String> {
        let capacity_bytes = conditions_of(&self.plan).capacity_bytes?;
        let reserve_bytes = self.config.disk_reserve;
        if reserve_bytes == 0 && capacity_bytes < AMPLE_DISK_BYTES {
            return Some("without `disk-reserve`, a server exits if its disk fills".to_owned());
        }
        (reserve_bytes > capacity_bytes / 2)
            .then(|| "the disk reserve takes more than half of the small disk".to_owned())
    }

    /// Opening a session takes a round trip to a server, and one between servers.
    fn client_excesses(&self) -> impl Iterator<Item = String> {
        let slowness = conditions_of(&self.plan).slowness_max();
        let least = broadcast_time(&self.config.network, self.config.free_disks, slowness) * 2;
        let with_session = self.plan.clients().iter().filter(|it| it.session.is_some());
        with_session.filter(move |it| it.attempt_timeout.min(it.operation_timeout) < least).map(
            move |it| format!("client {} needs timeouts of at least {}", it.id, seconds(least)),
        )
    }
}
