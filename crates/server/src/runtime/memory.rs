//! Measures the process's memory, and runs its [`MemoryGovernor`].

use std::{
    collections::BTreeMap,
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::Duration,
};

use kvraft_kv::Request;
use kvraft_replica::{
    MachineLane, MemoryBudget, Node,
    policy::{MemoryGovernor, MemoryPressure, WriteAdmission},
};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::time::{Instant, sleep};

use crate::{observe::metrics::Registry, os::memory};

/// The assumed peak allocation rate. The next sample is due when it would reach the limit.
const GROWTH_BYTES_PER_MS: u64 = 2 << 20;
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(3);
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The time after which a delayed write asks for admission again.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Free pages count against the limit until a sample returns them to the system, so samples are
/// most frequent from this distance to the limit on.
const FREE_PAGES_BYTES: u64 = 16 << 20;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A label of `kvraft_memory_pool_bytes`, and its estimated size.
pub(crate) type Pool = (&'static str, usize);

pub(crate) struct MemoryMonitor {
    pub(crate) budget: MemoryBudget,
    sample: Mutex<Sample>,
    /// Only the core thread and the monitor change it, while they hold `sample`.
    governor: Mutex<MemoryGovernor>,
    is_core_sample_due: AtomicBool,
}

#[derive(Clone, Default)]
struct Sample {
    used_bytes: u64,
    pools: BTreeMap<&'static str, usize>,
}

impl Sample {
    /// All pools, and the memory that none of them explains.
    fn pools(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let pools = self.pools.iter().map(|(name, size)| (*name, *size as u64));
        let other = self.used_bytes.saturating_sub(pools.clone().map(|it| it.1).sum());
        pools.chain([("other", other)])
    }
}

impl MemoryMonitor {
    pub(crate) fn new(budget: MemoryBudget) -> Self {
        let governor = Mutex::new(MemoryGovernor::new(budget.limit_bytes()));
        Self {
            budget,
            sample: Mutex::default(),
            governor,
            is_core_sample_due: AtomicBool::new(true),
        }
    }

    pub(crate) fn governor(&self) -> MemoryGovernor {
        *self.governor.lock()
    }

    pub(crate) fn pressure(&self) -> MemoryPressure {
        self.governor().pressure()
    }

    /// The pressure as operators see it: any rejection of puts counts as the highest level.
    fn reported_pressure(&self) -> MemoryPressure {
        let governor = self.governor();
        if governor.is_full_of_leases() { MemoryPressure::Exhausted } else { governor.pressure() }
    }

    /// Delays a write while memory is short. Returns false if the write must be rejected.
    pub(crate) async fn admit_write(&self, request: &Request) -> bool {
        let began = Instant::now();
        loop {
            match self.governor().admit_write(request, began.elapsed()) {
                WriteAdmission::Propose => return true,
                WriteAdmission::Wait => sleep(WRITE_RETRY_INTERVAL).await,
                WriteAdmission::Reject => return false,
            }
        }
    }

    /// Once per sample, measures the core's pools, and shrinks its caches if memory is short.
    pub(super) fn on_turn(&self, node: &Node, machine: &MachineLane) {
        if !self.is_core_sample_due.load(Ordering::Relaxed) {
            return;
        }
        self.is_core_sample_due.store(false, Ordering::Relaxed);
        let mut sample = self.sample.lock();
        // Measure on a copy, so that requests do not wait for the lock meanwhile.
        let mut governor = self.governor();
        let state = governor.observe(machine);
        *self.governor.lock() = governor;
        let pools = [
            ("log", node.raft().window_size_bytes()),
            ("overlay", machine.kv().overlay_size_bytes()),
            ("record-cache", machine.reader().cached_bytes()),
            ("index-cache", state.index_cache),
            ("index", state.index),
            ("leases", state.leases),
            ("sessions", state.sessions),
        ];
        sample.pools.extend(pools);
    }

    /// Samples until `stopping` closes. It needs a thread, because a task would wait behind the
    /// requests that use the memory. `measure` returns the pools outside the core.
    pub(crate) fn run(&self, stopping: &Receiver<()>, measure: impl Fn() -> Vec<Pool>) {
        let mut warning_due = Instant::now();
        loop {
            let sample = self.update(self.release_and_measure(), measure());
            let is_critical = self.reported_pressure() >= MemoryPressure::Critical;
            if is_critical && Instant::now() >= warning_due {
                warning_due = Instant::now() + WARNING_INTERVAL;
                tracing::warn!(
                    used_mib = sample.used_bytes >> 20,
                    limit_mib = self.budget.limit_bytes() >> 20,
                    largest_pool = sample.pools.iter().max_by_key(|it| it.1).map(|it| *it.0),
                    "low on memory; limiting puts and new connections. Reduce the load, or raise \
                     memory-limit and the container's limit"
                );
            }
            let needed_bytes = sample.used_bytes + FREE_PAGES_BYTES;
            let free_bytes = self.budget.limit_bytes().saturating_sub(needed_bytes);
            let interval = Duration::from_millis(free_bytes / GROWTH_BYTES_PER_MS);
            let interval = interval.clamp(SAMPLE_INTERVAL_MIN, SAMPLE_INTERVAL_MAX);
            if stopping.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Free pages save page faults, so the allocator keeps them for a second if memory is ample.
    fn release_and_measure(&self) -> u64 {
        let used_bytes = memory::anonymous_bytes().unwrap_or(0);
        memory::release_free_pages(used_bytes >= self.budget.limit_bytes() / 3);
        memory::anonymous_bytes().unwrap_or(0)
    }

    /// Stores a measurement, and asks the core to measure its pools in its next turn.
    fn update(&self, used_bytes: u64, pools: Vec<Pool>) -> Sample {
        let mut sample = self.sample.lock();
        sample.pools.extend(pools);
        sample.used_bytes = used_bytes;
        self.governor.lock().on_measured(used_bytes);
        self.is_core_sample_due.store(true, Ordering::Relaxed);
        sample.clone()
    }

    pub(crate) fn collect(&self, registry: &mut Registry) {
        let sample = self.sample.lock().clone();
        let help = "The setting memory-limit, or else the memory of the container or machine";
        registry.gauge("kvraft_memory_limit_bytes", help, self.budget.limit_bytes() as f64);
        let help = "Anonymous memory of the process";
        registry.gauge("kvraft_memory_used_bytes", help, sample.used_bytes);
        let help = "1 while caches shrink, 2 while puts are delayed, 3 while they are rejected";
        registry.gauge("kvraft_memory_pressure", help, self.reported_pressure() as u64);
        let series =
            |(name, size): (&str, u64)| (vec![("pool", name.into())], ConstGauge::new(size));
        let help = "Estimated memory by use";
        registry.family("kvraft_memory_pool_bytes", help, sample.pools().map(series));
    }
}
