//! The configuration of a run, drawn from its seed: sizes, timings, delays and costs.
//!
//! Swarm testing (Groce et al., ISSTA 2012): each seed selects which settings take extreme values,
//! because bugs hide where one setting is extreme and the others are not.

use std::time::Duration;

use kvraft_base::{ClusterId, MemberId, Prng};
use kvraft_kv::{IndexOptions, Versions};
use kvraft_raft::{Config, LEADER_PRIORITY_DEFAULT, LeaseReads};
use kvraft_replica::{
    IntegrityOptions, MachineOptions, NodeOptions, OpenOptions, SNAPSHOT_CHUNK_BYTES,
};
use kvraft_simdisk::DiskCosts;
use kvraft_store::Options;

use crate::{faults::snapshots as churn, workloads::clients::operations::Workload};
use crate::{
    network::NetworkConfig,
    plan::{
        DISK_RESERVE_BYTES, DRIFT_PPM_MAX, FaultChoice, FaultKind, FaultKinds, Policy, RATE_PPM,
    },
};

/// The approximate time to persist one batch of writes on the slowest simulated disk: two syncs
/// plus queueing.
const DISK_TURN_MAX: Duration = Duration::from_millis(100);

/// Choices for the table size above which a checkpoint records the table's free pages. With these
/// sizes, it does so always, only for large tables, or never. "Never" is listed twice to make it
/// more likely.
const QUICK_REPAIR_BYTES: [u64; 4] = [0, 1 << 21, 1 << 40, 1 << 40];

/// The minimum length of the fault phase, in election timeouts.
const FIRST_PHASE_ELECTION_TIMEOUTS: u32 = 8;

/// One in this many runs also gets the black-box linearizability search, which costs more than the
/// single-pass check that every run gets.
const SEARCHED_ONE_IN: u64 = 2;

/// One in this many runs ends with an idle period that checks stability. The period costs time and
/// exercises little code, so most runs skip it.
const STEADY_ONE_IN: u64 = 4;

/// One in this many runs tests power loss on copies of its disks, which doubles the run time.
const CRASH_TRIALS_ONE_IN: u64 = 4;

/// One in this many runs has users and roles, so some client requests are denied.
const ACCOUNTS_ONE_IN: u64 = 5;

const QUOTA_ONE_IN: u64 = 5;

/// One in this many runs has leader priorities.
const PRIORITIES_ONE_IN: u64 = 5;

/// Only one in this many runs that draw the fault `wipe` keeps it, because a run with `wipe` cannot
/// also test the operators' membership changes.
const AUTO_REJOIN_ONE_IN: u64 = 3;

/// The faults in which operators change the membership.
const OPERATOR_CHANGES: [FaultKind; 3] =
    [FaultKind::Members, FaultKind::Regrow, FaultKind::Replace];

/// Choices for the table quota. Each allows only a few dozen values, so clients reach it in most
/// runs.
const QUOTAS: [u64; 2] = [32 << 10, 64 << 10];

/// The value size in runs with a quota.
const FULL_VALUE_SIZE_BYTES: usize = 1_000;

/// The production limit on a server's pending requests. The clients of a run cannot reach it.
const WAITING_COUNT_MAX: usize = 65_536;

/// A limit on a server's unapplied entries that no run reaches.
const UNAPPLIED_COUNT_MAX: u64 = 5_000;

/// A limit on applied changes that are not yet in the table. No run reaches it.
const OVERLAY_SIZE_BYTES_MAX: usize = 64 << 20;

/// Faults may target the initial servers, and this many servers that are added later.
const NEWCOMER_COUNT: u64 = 4;

/// The settings that the user can choose. The rest are drawn from the seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choices {
    /// The number of servers, 1 to 7. Drawn if `None`.
    pub servers: Option<u64>,
    /// The number of clients. Drawn if `None`.
    pub clients: Option<u64>,
    /// The maximum number of operations that a client may draw.
    pub ops_max: u64,
    /// The duration of the fault phase. Drawn if `None`.
    pub first_phase: Option<Duration>,
    /// The allowed faults.
    pub faults: FaultChoice,
    /// The number of events kept as text for the report; 0 keeps none and is fastest.
    pub trace_line_count: usize,
}

impl Default for Choices {
    fn default() -> Self {
        Self {
            servers: None,
            clients: None,
            ops_max: 60,
            first_phase: None,
            faults: FaultChoice::default(),
            trace_line_count: 0,
        }
    }
}

/// One run's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The initial number of servers.
    pub servers: u64,
    /// Whether the black-box linearizability search also checks this run's client history.
    pub searched: bool,
    /// The network configuration.
    pub network: NetworkConfig,
    /// The end of the fault phase, after which a quorum is repaired.
    pub faults_until: Duration,
    /// Whether some servers stay broken in the second phase. Otherwise all members are repaired.
    pub leave_broken: bool,
    /// Whether disk operations take no time.
    pub free_disks: bool,
    /// Raft's election timeout.
    pub election_timeout: Duration,
    /// Raft's heartbeat interval.
    pub heartbeat_interval: Duration,
    /// The size of a server's in-memory log, in bytes.
    pub window_size_bytes: usize,
    /// The size of a journal segment, in bytes.
    pub segment_size_bytes: u64,
    /// The size of a record segment, in bytes.
    pub record_segment_size_bytes: u64,
    /// The interval of scrubbing and of hash comparisons. 0 disables both.
    pub scrub_interval: Duration,
    /// Whether members compare their hashes at the scrub interval. A comparison reads every record,
    /// so it finds damage even if the scrubber does not.
    pub compares_hashes: bool,
    /// Whether a server's state is made to diverge after the history check, to test the `CORRUPT`
    /// alarm.
    pub diverges: bool,
    /// The key index writes its in-memory changes to the disk once it has this many. 0 selects the
    /// production thresholds, which no simulation reaches, so the index stays in memory.
    pub index_run_changes: u64,
    /// The maximum delay before the state machine receives a new list of the key index's runs.
    pub index_lag: Duration,
    /// Whether servers lose power while they receive a snapshot, during the fault phase.
    pub interrupts_snapshots: bool,
    /// The number of log entries kept from before the last checkpoint, for lagging followers.
    pub retain_count: u64,
    /// The disk space that a server keeps free, in bytes. 0 disables the reserve.
    pub disk_reserve: u64,
    /// The table size above which requests that write a value are rejected, in bytes. 0 means
    /// unlimited.
    pub quota: u64,
    /// The minimum value size, in bytes.
    pub value_size_bytes: usize,
    /// The size of applied changes that triggers a checkpoint, in bytes.
    pub checkpoint_size_bytes: usize,
    /// The interval between checkpoints.
    pub checkpoint_interval: Duration,
    /// The table size in bytes from which a checkpoint records the table's free pages, so that
    /// crash recovery need not scan for them.
    pub quick_repair_bytes: u64,
    /// The table file is rewritten when its free space reaches this many bytes and exceeds half of
    /// the file.
    pub rewrite_bytes: u64,
    /// A follower that lags by more than this many bytes catches up over the separate connection
    /// for bulk transfers.
    pub catch_up_size_bytes: usize,
    /// The maximum number of pending requests per server.
    pub waiting_count_max: usize,
    /// The number of unapplied log entries above which commands are rejected.
    pub unapplied_count_max: u64,
    /// The maximum size of applied changes that are not yet in the table, in bytes. At this size,
    /// the state machine waits for a checkpoint.
    pub overlay_size_bytes_max: usize,
    /// Servers 1 to `old_servers` start with an older build, which does not support the newest
    /// cluster version.
    pub old_servers: u64,
    /// Whether added servers also start with the older build.
    pub old_newcomers: bool,
    /// Whether the run includes idle periods in which the cluster must stay stable.
    pub is_steady: bool,
    /// Whether recovery from power loss is tested on copies of the disks, while the servers keep
    /// running.
    pub is_rehearsed: bool,
    /// Size of a snapshot's chunks, in bytes.
    pub chunk_size_bytes: usize,
    /// The number of operators that share the plan's membership changes.
    pub operators: u64,
    /// The number of clients that watch.
    pub watchers: u64,
    /// The number of clients that hold locks.
    pub holders: u64,
    /// The number of clients that overload a server. With any, servers schedule requests.
    pub greedy_clients: u64,
    /// Whether clients must authenticate, while their permissions keep changing.
    pub accounts: bool,
    /// Whether a coordinator monitors the servers and hints which should lead.
    pub coordinator: bool,
    /// Whether servers that lose their data rejoin automatically. Operators then change no members.
    pub auto_rejoin: bool,
    /// The leader priorities of servers 1, 2 and so on. The list repeats for later servers. If it
    /// is empty, all have the default.
    pub leader_priorities: Vec<u8>,
    /// Enables lease reads, with a drift bound that the clocks respect.
    pub lease: Option<LeaseReads>,
    /// The number of events kept as text for the report. It does not affect the run.
    pub trace_line_count: usize,
}

/// A run's settings, and the parameters for generating its clients and faults.
#[derive(Clone, Debug)]
pub(crate) struct Draft {
    pub(crate) config: ClusterConfig,
    /// The number of clients. Each has one home server.
    pub(crate) clients: u64,
    /// The maximum number of operations per client.
    pub(crate) ops_max: u64,
    /// The clients' workload.
    pub(crate) workload: Workload,
    /// The enabled fault kinds.
    pub(crate) kinds: FaultKinds,
    /// Mean time between faults.
    pub(crate) fault_pause: Duration,
    /// The number of added servers that faults may target, in addition to the initial ones.
    pub(crate) newcomers: u64,
    /// The slowest and fastest clock rates.
    pub(crate) drift_ppm: (u64, u64),
    /// The enabled server policies.
    pub(crate) policies: Vec<Policy>,
}

impl Draft {
    pub(crate) fn draw(seed: u64, choices: Choices) -> Self {
        let has_churn = churn::is_drawn(seed);
        let servers = choices.servers.or_else(|| has_churn.then_some(churn::SERVER_COUNT));
        let mut draft = Self::draw_independently(seed, Choices { servers, ..choices });
        draft.config.trace_line_count = choices.trace_line_count;
        // In half of the runs with `cold-rot`, only the scrubber reads old records.
        draft.config.compares_hashes =
            draft.config.diverges || !draft.kinds.has(FaultKind::ColdRot);
        if has_churn {
            draft.add_churn(seed, choices);
        }
        draft
    }

    fn draw_independently(seed: u64, choices: Choices) -> Self {
        let mut prng = Prng::new(seed).fork("configuration");
        let mut workload_prng = prng.fork("workload");
        let (servers, clients) = (prng.between(1, 7), prng.between(1, 8));
        let millis = Duration::from_millis;
        let election_timeout = prng.one_of(&[millis(100), millis(300), millis(1000)]);
        let kinds = draw_kinds(choices.faults, &prng);
        let network = NetworkConfig::draw(&mut prng.fork("network"), kinds);
        let free_disks = prng.chance(1, 4);
        let election_timeout = election_timeout.max(election_timeout_min(&network, free_disks));
        let (mut repair_prng, mut bound_prng) = (prng.fork("repair"), prng.fork("bounds"));
        let (lease, drift_ppm) = draw_lease(&mut prng.fork("lease"));
        let kinds = if lease.is_some() { draw_usurp(choices.faults, kinds, &prng) } else { kinds };
        let faults_until = draw_first_phase(&mut prng, kinds, election_timeout);
        let fault_pause = prng.one_of(&[millis(50), millis(200), millis(800)]);
        let servers = choices.servers.unwrap_or(servers);
        let (old_servers, old_newcomers) = draw_old(seed, kinds, servers);
        let config = ClusterConfig {
            servers,
            searched: Prng::new(seed).fork("search").chance(1, SEARCHED_ONE_IN),
            network,
            faults_until: choices.first_phase.unwrap_or(faults_until),
            leave_broken: true,
            free_disks,
            election_timeout,
            heartbeat_interval: election_timeout / 10,
            window_size_bytes: prng.one_of(&[1 << 10, 16 << 10, 1 << 20]),
            segment_size_bytes: prng.one_of(&[8 << 10, 64 << 10, 1 << 20]),
            record_segment_size_bytes: draw_record_segment_size(seed, kinds),
            scrub_interval: draw_scrub_interval(seed, kinds),
            diverges: Prng::new(seed).fork("divergence").chance(1, 2),
            index_run_changes: draw_index_run_changes(seed),
            retain_count: prng.one_of(&[0, 10, 1_000]),
            disk_reserve: draw_disk_reserve(seed, kinds),
            quota: draw_quota(seed),
            value_size_bytes: if draw_quota(seed) > 0 { FULL_VALUE_SIZE_BYTES } else { 0 },
            checkpoint_size_bytes: prng.one_of(&[256, 4 << 10, 1 << 20]),
            checkpoint_interval: millis(prng.one_of(&[20, 200, 2_000])),
            quick_repair_bytes: repair_prng.one_of(&QUICK_REPAIR_BYTES),
            rewrite_bytes: draw_rewrite_size(seed),
            catch_up_size_bytes: prng.one_of(&[1, 2 << 10, 4 << 20]),
            waiting_count_max: bound_prng.one_of(&[2, 16, WAITING_COUNT_MAX]),
            unapplied_count_max: bound_prng.one_of(&[4, 64, UNAPPLIED_COUNT_MAX]),
            overlay_size_bytes_max: bound_prng.one_of(&[4 << 10, 64 << 10, OVERLAY_SIZE_BYTES_MAX]),
            old_servers,
            old_newcomers,
            is_steady: prng.fork("steady").chance(1, STEADY_ONE_IN),
            is_rehearsed: prng.fork("rehearsed").chance(1, CRASH_TRIALS_ONE_IN),
            chunk_size_bytes: draw_chunk_size(seed),
            operators: prng.fork("members").between(1, 2),
            watchers: draw_small_count(seed, "watchers"),
            holders: draw_small_count(seed, "holders"),
            greedy_clients: draw_greedy_count(seed),
            accounts: Prng::new(seed).fork("accounts").chance(1, ACCOUNTS_ONE_IN),
            coordinator: kinds.has(FaultKind::Coordinator),
            auto_rejoin: kinds.has(FaultKind::Wipe),
            leader_priorities: draw_priorities(seed, servers),
            lease,
            ..ClusterConfig::plain()
        };
        Self {
            workload: Workload::draw(&mut workload_prng, &config),
            config,
            clients: choices.clients.unwrap_or(clients),
            ops_max: choices.ops_max.max(1),
            kinds,
            fault_pause,
            newcomers: if change_members(kinds) { NEWCOMER_COUNT } else { 0 },
            drift_ppm,
            policies: Policy::draw(seed),
        }
    }
}

/// Raft §5.6: the broadcast time, including disk latency, must be well below the election timeout.
/// Otherwise no leader lasts, and the run tests nothing.
pub(crate) fn election_timeout_min(network: &NetworkConfig, free_disks: bool) -> Duration {
    let broadcast = (network.delay_min + network.delay_extra_mean * 3) * 2;
    (broadcast + if free_disks { Duration::ZERO } else { DISK_TURN_MAX }) * 4
}

impl ClusterConfig {
    /// Draws a configuration.
    #[must_use]
    pub fn draw(seed: u64, choices: Choices) -> Self {
        Draft::draw(seed, choices).config
    }

    /// The default configuration: three healthy servers without small limits or delays.
    #[must_use]
    pub fn plain() -> Self {
        let millis = Duration::from_millis;
        Self {
            servers: 3,
            searched: false,
            network: NetworkConfig::CALM,
            faults_until: millis(8_000),
            leave_broken: false,
            free_disks: true,
            election_timeout: millis(300),
            heartbeat_interval: millis(30),
            window_size_bytes: 1 << 20,
            segment_size_bytes: 1 << 20,
            record_segment_size_bytes: Options::default().record_segment_size_bytes,
            scrub_interval: Duration::ZERO,
            compares_hashes: true,
            diverges: false,
            index_run_changes: 0,
            index_lag: Duration::ZERO,
            interrupts_snapshots: false,
            retain_count: 1_000,
            disk_reserve: 0,
            quota: 0,
            value_size_bytes: 0,
            checkpoint_size_bytes: 1 << 20,
            checkpoint_interval: millis(2_000),
            quick_repair_bytes: Options::default().quick_repair_from_bytes,
            rewrite_bytes: Options::default().rewrite_from_bytes,
            catch_up_size_bytes: 4 << 20,
            waiting_count_max: WAITING_COUNT_MAX,
            unapplied_count_max: UNAPPLIED_COUNT_MAX,
            overlay_size_bytes_max: OVERLAY_SIZE_BYTES_MAX,
            old_servers: 0,
            old_newcomers: false,
            is_steady: false,
            is_rehearsed: false,
            chunk_size_bytes: SNAPSHOT_CHUNK_BYTES,
            operators: 1,
            watchers: 0,
            holders: 0,
            greedy_clients: 0,
            accounts: false,
            coordinator: false,
            auto_rejoin: false,
            leader_priorities: Vec::new(),
            lease: None,
            trace_line_count: 0,
        }
    }

    /// The time after which a server times out a client request, as in production.
    pub(crate) fn request_time_max(&self) -> Duration {
        Duration::from_secs(5) + self.election_timeout * 2
    }

    /// The limit on applied changes that are not yet in the table. As on real servers, it is at
    /// least the checkpoint size. With a lower limit, applying would pause before enough changes
    /// for a checkpoint had accumulated, and would wait for the checkpoint timer.
    pub(crate) fn overlay_size_bytes_max(&self) -> usize {
        self.overlay_size_bytes_max.max(self.checkpoint_size_bytes)
    }

    pub(crate) fn clock_drift_ppm_max(&self) -> u32 {
        let default = NodeOptions::default().clock_drift_ppm_max;
        self.lease.map_or(default, |lease| lease.drift_ppm_max)
    }

    pub(crate) fn leader_priority(&self, id: MemberId) -> u8 {
        let at = usize::try_from(id.0.saturating_sub(1)).unwrap_or_default();
        let at = at.checked_rem(self.leader_priorities.len());
        at.map_or(LEADER_PRIORITY_DEFAULT, |at| self.leader_priorities[at])
    }

    pub(crate) fn disk_costs(&self, prng: &mut Prng) -> DiskCosts {
        if self.free_disks { DiskCosts::FREE } else { DiskCosts::draw(prng) }
    }

    fn integrity_options(&self) -> IntegrityOptions {
        let interval = Some(self.scrub_interval).filter(|interval| !interval.is_zero());
        IntegrityOptions {
            scrub_interval: interval,
            comparison_interval: interval.filter(|_| self.compares_hashes),
            retry_interval: self.election_timeout / 2,
            // Process little data per step, so that scrubbing and hashing interleave with other
            // work.
            slice_size_bytes: 32 << 10,
        }
    }

    pub(crate) fn open_options(
        &self,
        id: MemberId,
        cluster: ClusterId,
        incarnation: u64,
        versions: Versions,
        seed: u64,
    ) -> OpenOptions {
        let mut raft = Config::new(id);
        raft.election_timeout = self.election_timeout;
        raft.heartbeat_interval = self.heartbeat_interval;
        raft.catch_up_bytes_min = self.catch_up_size_bytes;
        raft.window_bytes_max = self.window_size_bytes;
        raft.lease = self.lease;
        raft.leader_priority = self.leader_priority(id);
        let store = Options {
            segment_size_bytes: self.segment_size_bytes,
            record_segment_size_bytes: self.record_segment_size_bytes,
            quick_repair_from_bytes: self.quick_repair_bytes,
            accepts_lost_end: false,
            reserve_size_bytes: self.disk_reserve,
            quota_size_bytes: self.quota,
            rewrite_from_bytes: self.rewrite_bytes,
            ..Options::default()
        };
        OpenOptions {
            raft,
            store,
            watch: kvraft_kv::WatchOptions {
                // A stream buffers only a few responses, so that slow watchers fall behind.
                stream_size_bytes_max: 500,
                streams_size_bytes_max: 1_000,
                large_size_bytes: 100,
                large_buffers_size_bytes_max: 200,
                stall_timeout: Duration::from_millis(300),
                // The next batch of watch events is delayed by this much per response. The value is
                // high, so that events are batched even after a single response.
                batch_delay: Duration::from_millis(5),
                ..Default::default()
            },
            node: NodeOptions {
                retain_count: self.retain_count,
                reserve_size_bytes: self.disk_reserve,
                waiting_count_max: self.waiting_count_max,
                unapplied_count_max: self.unapplied_count_max,
                // A request that waits for a leader must be rejected before any client's attempt
                // times out.
                parked_time_max: self.election_timeout.max(Duration::from_millis(500)) * 7 / 8,
                version_interval: self.election_timeout,
                auto_rejoin: self.auto_rejoin,
                clock_drift_ppm_max: self.clock_drift_ppm_max(),
                ..NodeOptions::default()
            },
            machine: MachineOptions {
                checkpoint_size_bytes: self.checkpoint_size_bytes,
                checkpoint_interval: self.checkpoint_interval,
                overlay_size_bytes_max: self.overlay_size_bytes_max(),
                // The state machine handles only a few records and entries per call of `step`, so
                // that most work takes several calls.
                slice_size_bytes: 16 * 1024,
                apply_count_max: 16,
                index: match self.index_run_changes {
                    0 => IndexOptions::default(),
                    count => IndexOptions::tiny(count),
                },
            },
            integrity: self.integrity_options(),
            snapshot_chunk_bytes: self.chunk_size_bytes,
            versions,
            cluster,
            incarnation,
            seed,
        }
    }
}

fn draw_small_count(seed: u64, what: &str) -> u64 {
    Prng::new(seed).fork(what).below(4)
}

/// One in six runs has greedy clients.
fn draw_greedy_count(seed: u64) -> u64 {
    let mut prng = Prng::new(seed).fork("greedy count");
    if prng.chance(1, 6) { prng.between(1, 2) } else { 0 }
}

fn change_members(kinds: FaultKinds) -> bool {
    kinds.has(FaultKind::Wipe) || OPERATOR_CHANGES.into_iter().any(|kind| kinds.has(kind))
}

/// Draws the fault kinds, with either `wipe` or the operators' membership changes. A simulated
/// operator chooses member ids in advance, which would collide with those of rejoining servers.
fn draw_kinds(choice: FaultChoice, prng: &Prng) -> FaultKinds {
    let kinds = choice.draw(&mut prng.fork("kinds"));
    let may_wipe = !change_members(choice.on) && prng.fork("wipe").chance(1, AUTO_REJOIN_ONE_IN);
    if choice.on.has(FaultKind::Wipe) || (may_wipe && kinds.has(FaultKind::Wipe)) {
        OPERATOR_CHANGES.into_iter().fold(kinds, FaultKinds::without)
    } else {
        kinds.without(FaultKind::Wipe)
    }
}

fn draw_first_phase(prng: &mut Prng, kinds: FaultKinds, election_timeout: Duration) -> Duration {
    // Membership changes are slow and run one at a time, so they get a longer fault phase.
    let stretch = if change_members(kinds) { 2 } else { 1 };
    let time = prng.duration(Duration::from_secs(1), Duration::from_secs(8)) * stretch;
    // Leave time for several leader changes.
    time.max(election_timeout * FIRST_PHASE_ELECTION_TIMEOUTS)
}

/// Adds the `usurp` fault with probability 1/2. Called for runs with lease reads, which that fault
/// stresses.
fn draw_usurp(choice: FaultChoice, kinds: FaultKinds, prng: &Prng) -> FaultKinds {
    if prng.fork("usurp").chance(1, 2) { choice.admit(kinds, FaultKind::Usurp) } else { kinds }
}

fn draw_priorities(seed: u64, servers: u64) -> Vec<u8> {
    let mut prng = Prng::new(seed).fork("priorities");
    let count = if prng.chance(1, PRIORITIES_ONE_IN) { servers } else { 0 };
    (0..count).map(|_| prng.one_of(&[0, 0, 1, 1, 2, 9])).collect()
}

/// Draws a chunk size that splits a snapshot into many chunks, a few, or one.
fn draw_chunk_size(seed: u64) -> usize {
    let sizes = [256, 4 << 10, SNAPSHOT_CHUNK_BYTES];
    Prng::new(seed).fork("chunks").one_of(&sizes)
}

/// Draws the disk space that servers keep free. Some runs have no reserve, so that servers
/// encounter full disks.
fn draw_disk_reserve(seed: u64, kinds: FaultKinds) -> u64 {
    let is_kept = Prng::new(seed).fork("reserve").chance(1, 2);
    if is_kept || kinds.has(FaultKind::NearlyFull) { DISK_RESERVE_BYTES } else { 0 }
}

pub(crate) fn draw_quota(seed: u64) -> u64 {
    let mut prng = Prng::new(seed).fork("quota");
    let is_kept = prng.chance(1, QUOTA_ONE_IN);
    if is_kept { prng.one_of(&QUOTAS) } else { 0 }
}

/// Draws the size of a record segment. With 1 or 8 KiB, every checkpoint appends records to a
/// segment. With 128 KiB, only some do. With the default size, the few records of a run rarely move
/// from the table file to a segment.
fn draw_record_segment_size(seed: u64, kinds: FaultKinds) -> u64 {
    if kinds.has(FaultKind::ColdRot) {
        return Prng::new(seed).fork("record segments").one_of(&[1 << 10, 8 << 10]);
    }
    let default = Options::default().record_segment_size_bytes;
    Prng::new(seed).fork("record segments").one_of(&[1 << 10, 8 << 10, 128 << 10, default, default])
}

/// Draws the scrub interval. Runs with the `cold-rot` fault always scrub, as does one in four of
/// the others. So do runs with disk corruption and an on-disk key index: their servers do not read
/// old records at startup, so only the scrubber finds damage to them.
fn draw_scrub_interval(seed: u64, kinds: FaultKinds) -> Duration {
    let decays = [FaultKind::Rot, FaultKind::Misdirect, FaultKind::Misread, FaultKind::LostWrite];
    if draw_index_run_changes(seed) > 0 && decays.into_iter().any(|kind| kinds.has(kind)) {
        return Duration::from_secs(2);
    }
    let mut prng = Prng::new(seed).fork("scrub");
    let is_scrubbed = prng.chance(1, 4) || kinds.has(FaultKind::ColdRot);
    Duration::from_secs(if is_scrubbed { prng.one_of(&[2, 10]) } else { 0 })
}

/// Draws `index_run_changes`. Most runs that stress the storage move the key index to the disk.
/// Only one in six of the others does, because that needs more table commits.
fn draw_index_run_changes(seed: u64) -> u64 {
    let mut prng = Prng::new(seed).fork("index runs");
    if churn::is_drawn(seed) {
        return prng.one_of(&[0, 4, 4, 16]);
    }
    if prng.chance(1, 6) { prng.one_of(&[4, 16, 48]) } else { 0 }
}

/// In one of four runs, a table is rewritten as soon as more than half of its file is free. In the
/// others, no table reaches the threshold.
fn draw_rewrite_size(seed: u64) -> u64 {
    let is_eager = Prng::new(seed).fork("rewrite").chance(1, 4);
    if is_eager { 0 } else { Options::default().rewrite_from_bytes }
}

/// Draws how many initial servers run the old build (usually all), and whether added servers do.
/// Only runs with upgrades use the old build.
fn draw_old(seed: u64, kinds: FaultKinds, servers: u64) -> (u64, bool) {
    if !kinds.has(FaultKind::Upgrade) {
        return (0, false);
    }
    let mut prng = Prng::new(seed).fork("builds");
    let count = if prng.chance(1, 2) { servers } else { prng.below(servers + 1) };
    (count, prng.chance(1, 2))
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
