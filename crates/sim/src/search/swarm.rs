//! Draws a run from its seed: sizes, timings, delays, faults and workloads.
//!
//! Swarm testing (Groce et al., ISSTA 2012): each seed enables only a few kinds of faults and
//! requests, and gives only some settings extreme values. With everything enabled, the cluster is
//! down most of the time, and no fault meets the state that would expose a bug. The cost is that a
//! bug that needs three unrelated kinds takes many seeds.

use std::time::Duration;

use FaultKind as K;
use kvraft_base::{Instant, Prng};
use kvraft_raft::{CONTROL_BACKLOG_BYTES_MAX, LeaseReads};
use kvraft_replica::{SNAPSHOT_CHUNK_BYTES, policy::Retention};
use kvraft_store::Options;

use super::{drill, plain, storm};
use crate::{
    clock::RATE_PPM,
    network::NetworkConfig,
    plan::{
        DISK_RESERVE_BYTES, DRIFT_PPM_MAX, FaultChoice, FaultKind, FaultKinds, Plan, RunConfig,
        TimedFault,
    },
    run::{Scenario, draws},
    types::{
        Choices, ClientMix, ClusterConfig, Draft, OVERLAY_SIZE_BYTES_MAX, UNAPPLIED_COUNT_MAX,
        WAITING_COUNT_MAX, election_timeout_min,
    },
    workloads::draw_clients,
};

/// Fault kinds that stress the same code, and so are enabled together. Each group has its weight.
const THEMES: [(&[FaultKind], u64); 11] = [
    (&[K::Crash, K::Power, K::Kill, K::Rolling, K::Fuse, K::Ambush, K::Stop, K::Upgrade], 3),
    (&[K::Disconnect, K::Partition, K::Block, K::Clog, K::Lag, K::Throttle], 3),
    (&[K::Loss, K::Duplicate, K::Reorder, K::Corrupt, K::Coordinator], 2),
    (&[K::Pause, K::Suspend, K::Jump, K::Drift, K::Usurp, K::StaleLeader], 2),
    (&[K::Slow, K::Stall, K::SyncError, K::FalseClean, K::WriteError, K::Full, K::NearlyFull], 2),
    (&[K::Rot, K::Misdirect, K::Misread, K::LostWrite, K::ReadError, K::ColdRot], 3),
    (&[K::Members, K::Regrow, K::Transfer, K::Replace, K::Upgrade], 3),
    (&[K::Wipe], 1),
    (&[K::TruncateJournal], 1),
    (&[K::ColdRot], 1),
    (&[K::ClientCut, K::ClientCrash, K::ClientPause], 1),
];

/// The faults that end a process with a power loss. Most runs have one, because a restart exposes
/// whatever the other faults have left on the disk.
const POWER_LOSSES: [FaultKind; 6] =
    [K::Crash, K::Crash, K::Fuse, K::Ambush, K::Power, K::TruncateJournal];

/// The faults in which operators change the membership.
const OPERATOR_CHANGES: [FaultKind; 3] = [K::Members, K::Regrow, K::Replace];

/// The faults that corrupt a disk.
const DECAYS: [FaultKind; 4] = [K::Rot, K::Misdirect, K::Misread, K::LostWrite];

/// The cluster sizes and their weights. Small ones are preferred, because each server repeats the
/// same work.
const SERVER_COUNTS: [(u64, usize); 7] = [(1, 3), (2, 6), (3, 29), (4, 4), (5, 4), (6, 1), (7, 1)];

/// The length of the fault phase, in election timeouts, and its least length.
const FIRST_PHASE_ELECTION_TIMEOUTS: (u32, u32) = (20, 40);
const FIRST_PHASE_MIN: Duration = Duration::from_secs(3);

/// Faults may target the initial servers, and this many servers that are added later.
const NEWCOMER_COUNT: u64 = 3;

impl Scenario {
    /// Draws the scenario for a seed.
    #[must_use]
    pub fn draw(seed: u64, choices: Choices) -> Self {
        if choices.is_plain {
            return plain::draw(seed, choices);
        }
        if let Some(storm) = storm::draw(seed, choices) {
            return storm;
        }
        let draft = drill::draw(seed, choices).unwrap_or_else(|| draw_draft(seed, choices));
        let plan = Plan::new(draw_clients(seed, &draft), draw_faults(seed, &draft));
        let plan = plan.with_directives(draft.directives);
        Self { seed, check: None, rule: None, config: draft.config, plan }
    }
}

impl ClusterConfig {
    /// Draws a configuration.
    #[must_use]
    pub fn draw(seed: u64, choices: Choices) -> Self {
        Scenario::draw(seed, choices).config
    }
}

fn draw_draft(seed: u64, choices: Choices) -> Draft {
    let root = Prng::new(seed);
    let mut prng = root.fork("configuration");
    let (lease, drift_ppm) = draw_lease(&mut root.fork("lease"));
    let kinds = draw_kinds(choices.faults, lease.is_some(), &mut root.fork("kinds"));
    // Draw these even if they are chosen, so that `-n` with the drawn number repeats the run.
    let counts = SERVER_COUNTS.map(|(count, weight)| vec![count; weight]).concat();
    let servers = prng.pick(&counts).copied().unwrap_or(3);
    let clients = prng.between(1, 5);
    let servers = choices.servers.unwrap_or(servers);
    let mut config = ClusterConfig { servers, lease, ..ClusterConfig::plain() };
    draw_timing(&mut config, choices, kinds, &mut root.fork("timing"));
    draw_storage(&mut config, kinds, &mut root.fork("storage"));
    draw_additions(&mut config, kinds, &mut root.fork("additions"));
    config.all_founders = root.fork("founders").chance(1, 2);
    economize(&mut config, &mut root.fork("economy"));
    let mix = ClientMix {
        keys: prng.between(1, 6),
        rich: prng.chance(2, 3),
        stale_reads: prng.chance(2, 3),
        reads_history: prng.chance(1, 2),
        fills_tables: config.quota > 0,
        has_leased_keys: config.has_leased_keys(),
    };
    let clients = choices.clients.unwrap_or(clients);
    let ops_max = choices.ops_max.max(1);
    let mut draft = Draft {
        choices,
        config,
        clients,
        ops_max,
        mix,
        kinds,
        faults_from: Duration::ZERO,
        drift_ppm,
        directives: Vec::new(),
        data_bytes: 0,
        is_drill: false,
    };
    draft.draw_policies(seed);
    if draft.config.quota == 0 && prng.chance(1, 6) {
        stress_storage(&mut draft, &mut prng);
    }
    if draft.config.holders > 0 && prng.chance(1, 4) {
        // A leader that resumes after its replacement must not renew leases.
        draft.kinds = choices.faults.admit(draft.kinds, K::StaleLeader);
    }
    for draw in draws() {
        draw.run(&mut draft, &root);
    }
    if choices.faults.is_exclusive() {
        draft.config.leave_broken = false;
        draft.config.diverges = false;
    }
    draft
}

/// Draws a few fault kinds, with either `wipe` or the operators' membership changes. A simulated
/// operator chooses member ids in advance, which would collide with those of rejoining servers.
fn draw_kinds(choice: FaultChoice, has_lease: bool, prng: &mut Prng) -> FaultKinds {
    let admit = |kinds, kind: &FaultKind| choice.admit(kinds, *kind);
    let is_allowed = |(kinds, _): &&(&[FaultKind], u64)| {
        kinds.iter().fold(FaultKinds::NONE, admit) != FaultKinds::NONE
    };
    let themes: Vec<_> = THEMES
        .iter()
        .filter(is_allowed)
        .flat_map(|(kinds, weight)| (0..*weight).map(move |_| *kinds))
        .collect();
    let mut kinds: FaultKinds = choice.on.iter().filter(|kind| !choice.off.has(*kind)).collect();
    for _ in 0..prng.one_of(&[1, 2, 2, 3, 3, 4]) {
        let Some(theme) = prng.pick(&themes) else { break };
        kinds = prng.pick(theme).into_iter().fold(kinds, admit);
        for kind in *theme {
            if prng.chance(1, 3) {
                kinds = admit(kinds, kind);
            }
        }
    }
    if prng.chance(5, 6) {
        kinds = choice.admit(kinds, prng.one_of(&POWER_LOSSES));
    }
    if has_lease && prng.chance(1, 2) {
        kinds = choice.admit(kinds, K::Usurp);
    }
    if kinds.has(K::Wipe) && prng.chance(2, 3) {
        kinds = choice.admit(kinds, prng.one_of(&[K::Disconnect, K::Partition, K::Transfer]));
    }
    if choice.on.has(K::Wipe) || (kinds.has(K::Wipe) && !changes_members(choice.on)) {
        OPERATOR_CHANGES.into_iter().fold(kinds, FaultKinds::without)
    } else {
        kinds.without(K::Wipe)
    }
}

fn changes_members(kinds: FaultKinds) -> bool {
    kinds.has(K::Wipe) || OPERATOR_CHANGES.into_iter().any(|kind| kinds.has(kind))
}

fn draw_timing(config: &mut ClusterConfig, choices: Choices, kinds: FaultKinds, prng: &mut Prng) {
    config.network = NetworkConfig::draw(prng, kinds);
    // A slow disk multiplies the time of each operation.
    config.free_disks = prng.chance(1, 4) && !kinds.has(K::Slow);
    let timeout = Duration::from_millis(prng.one_of(&[100, 300, 1_000]));
    let timeout = timeout.max(election_timeout_min(&config.network, config.free_disks, 1));
    config.election_timeout = timeout;
    config.heartbeat_interval = timeout / 10;
    let (least, most) = FIRST_PHASE_ELECTION_TIMEOUTS;
    let first_phase = prng.duration(timeout * least, timeout * most).max(FIRST_PHASE_MIN);
    config.faults_until = choices.first_phase.unwrap_or(first_phase);
    config.trace_line_count = choices.trace_line_count;
}

fn draw_storage(config: &mut ClusterConfig, kinds: FaultKinds, prng: &mut Prng) {
    let defaults = Options::default();
    let has_cold_rot = kinds.has(K::ColdRot);
    config.window_size_bytes = prng.one_of(&[1 << 10, 16 << 10, 1 << 20]);
    config.segment_size_bytes = prng.one_of(&[8 << 10, 64 << 10, 1 << 20]);
    // With 1 or 8 KiB, every checkpoint appends records to a segment. With the default size, the
    // records of a run rarely move from the table file to a segment.
    let segment_sizes = [1 << 10, 8 << 10, 128 << 10, defaults.record_segment_size_bytes];
    config.record_segment_size_bytes =
        if has_cold_rot { prng.one_of(&[1 << 10, 8 << 10]) } else { prng.one_of(&segment_sizes) };
    config.retain_count = prng.one_of(&[0, 10, 1_000]);
    config.checkpoint_size_bytes = prng.one_of(&[2 << 10, 16 << 10, 1 << 20]);
    config.checkpoint_interval =
        (config.heartbeat_interval * prng.one_of(&[3, 10, 50])).min(Duration::from_secs(5));
    // A checkpoint records the table's free pages always, only for large tables, or never.
    config.quick_repair_bytes = prng.one_of(&[0, 1 << 21, 1 << 40, 1 << 40]);
    config.rewrite_bytes = if prng.chance(1, 4) { 0 } else { defaults.rewrite_from_bytes };
    config.chunk_size_bytes = prng.one_of(&[256, 4 << 10, SNAPSHOT_CHUNK_BYTES]);
    config.catch_up_size_bytes = prng.one_of(&[1, 2 << 10, CONTROL_BACKLOG_BYTES_MAX]);
    config.waiting_count_max = prng.one_of(&[2, 16, WAITING_COUNT_MAX, WAITING_COUNT_MAX]);
    config.unapplied_count_max = prng.one_of(&[4, 64, UNAPPLIED_COUNT_MAX]);
    config.overlay_size_bytes_max = prng.one_of(&[4 << 10, 64 << 10, OVERLAY_SIZE_BYTES_MAX]);
    config.index_run_changes = if prng.chance(2, 3) { prng.one_of(&[16, 48, 96]) } else { 0 };
    // Some runs have no reserve, so that servers encounter full disks.
    config.disk_reserve =
        if prng.chance(3, 4) || kinds.has(K::NearlyFull) { DISK_RESERVE_BYTES } else { 0 };
    if prng.chance(1, 10) {
        // The quota allows only a few dozen values, so clients reach it in most runs.
        config.quota = prng.one_of(&[32 << 10, 64 << 10]);
        config.value_size_bytes = 1_000;
    }
    // With an index on disk, a server does not read old records at startup, so only the scrubber
    // finds damage to them.
    let needs_scrubber = has_cold_rot || DECAYS.into_iter().any(|kind| kinds.has(kind));
    let one_in = if config.servers == 2 { 2 } else { 4 };
    config.diverges = prng.chance(1, if has_cold_rot { 6 } else { one_in });
    if needs_scrubber || config.diverges {
        config.scrub_interval =
            (config.election_timeout * prng.one_of(&[2, 6, 12])).min(Duration::from_secs(60));
    } else if prng.chance(1, 2) {
        config.scrub_interval = (config.election_timeout * 15).min(Duration::from_secs(60));
    }
    // In most runs with `cold-rot`, only the scrubber reads old records.
    config.compares_hashes = config.diverges || !has_cold_rot;
}

fn draw_additions(config: &mut ClusterConfig, kinds: FaultKinds, prng: &mut Prng) {
    // The black-box search, idle periods and trials on copies of disks take time, so only some runs
    // have them.
    config.searched = prng.chance(1, 2);
    config.is_steady = prng.chance(1, 6);
    config.is_rehearsed = prng.chance(1, 4);
    config.operators = prng.one_of(&[1, 2, 2]);
    config.watchers = prng.one_of(&[0, 0, 1, 2]);
    config.holders = prng.one_of(&[0, 0, 1, 3]);
    config.greedy_clients = if prng.chance(1, 4) { prng.between(1, 2) } else { 0 };
    config.accounts = prng.chance(3, 5);
    config.leave_broken = true;
    config.coordinator = kinds.has(K::Coordinator);
    config.auto_rejoin = kinds.has(K::Wipe);
    if prng.chance(1, 4) {
        let choices = prng.one_of(&[[0, 0, 1], [0, 1, 2], [1, 2, 9]]);
        config.leader_priorities = (0..config.servers).map(|_| prng.one_of(&choices)).collect();
    }
    if kinds.has(K::Upgrade) {
        config.old_servers =
            if prng.chance(1, 2) { config.servers } else { prng.below(config.servers + 1) };
        config.old_newcomers = prng.chance(1, 2);
    }
}

/// Makes most runs cheaper, without fewer requests or faults. Commits of the table and heartbeats
/// take much of a run's time, so only some runs have them at the highest rate.
fn economize(config: &mut ClusterConfig, prng: &mut Prng) {
    // Storage is local to a server, so small clusters exercise it as well as large ones.
    if prng.chance(if config.servers > 3 { 7 } else { 4 }, 8) {
        config.checkpoint_size_bytes = config.checkpoint_size_bytes.max(16 << 10);
        config.checkpoint_interval = (config.election_timeout * 3).min(Duration::from_secs(5));
        config.overlay_size_bytes_max = config.overlay_size_bytes_max.max(64 << 10);
        config.segment_size_bytes = config.segment_size_bytes.min(64 << 10);
    }
    // A lossy network needs more heartbeats in each election timeout.
    let NetworkConfig { loss_ppm, corrupt_ppm, fifo, .. } = config.network;
    if loss_ppm == 0 && corrupt_ppm == 0 && fifo && prng.chance(3, 4) {
        config.heartbeat_interval = config.election_timeout / 5;
    }
}

/// Combines frequent compactions, index merges and interrupted snapshots, which independent draws
/// rarely do. For example, a merge keeps a tombstone only if there are compactions and enough live
/// keys to spare the oldest run.
fn stress_storage(draft: &mut Draft, prng: &mut Prng) {
    draft.kinds = draft.choices.faults.admit(draft.kinds, K::Crash);
    let config = &mut draft.config;
    config.retention = Some(Retention::Revisions(prng.one_of(&[1, 10, 50])));
    // A follower that misses a few entries needs a snapshot.
    config.retain_count = 0;
    config.window_size_bytes = 1 << 10;
    config.checkpoint_size_bytes = 4 << 10;
    config.segment_size_bytes = 8 << 10;
    // A snapshot has a chunk for every few records, and the receiver commits every few chunks.
    config.chunk_size_bytes = 256;
    config.record_segment_size_bytes = 1 << 10;
    config.index_run_changes = prng.one_of(&[0, 8, 16, 32]);
    config.interrupts_snapshots = draft.kinds.has(K::Crash);
    config.index_lag = Duration::from_millis(prng.one_of(&[0, 50]));
}

/// One in four runs uses lease reads. All clocks then stay within the lease's drift bound.
fn draw_lease(prng: &mut Prng) -> (Option<LeaseReads>, (u64, u64)) {
    let (slowest, fastest) = prng.one_of(&[(999_500, 1_000_500), (800_000, 1_200_000)]);
    if !prng.chance(1, 4) {
        return (None, DRIFT_PPM_MAX);
    }
    // The drift bound is the fraction by which the slowest clock runs slower than the fastest.
    let drift = ((fastest - slowest) * RATE_PPM).div_ceil(fastest);
    let drift_ppm_max = u32::try_from(drift).expect("the drift is below one million ppm");
    (Some(LeaseReads { drift_ppm_max, margin: Duration::ZERO }), (slowest, fastest))
}

/// Draws the timed faults. Their pace follows the election timeout, so that the cluster has a leader
/// between most of them.
fn draw_faults(seed: u64, draft: &Draft) -> Vec<TimedFault> {
    let mut prng = Prng::new(seed).fork("faults");
    let timeout = draft.config.election_timeout;
    let run = RunConfig {
        server_count: draft.config.servers,
        newcomer_count: if changes_members(draft.kinds) { NEWCOMER_COUNT } else { 0 },
        client_count: draft.clients,
        drift_ppm: draft.drift_ppm,
        faults_from: Instant::ZERO + draft.faults_from,
        faults_until: Instant::ZERO + draft.config.faults_until,
        fault_interval_mean: timeout * prng.one_of(&[1, 2, 4]) / 2,
        // A leader that returns within two election timeouts is not replaced.
        repair_after_max: prng.duration(timeout / 4, timeout * 4),
        kinds: draft.kinds,
        leave_broken: true,
    };
    Plan::draw_faults(&run, &prng)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_kind_has_a_theme() {
        let themed: FaultKinds = THEMES.iter().flat_map(|(kinds, _)| *kinds).copied().collect();
        assert_eq!(themed, FaultKinds::all());
    }
}
