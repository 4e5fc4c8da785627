//! Opens a server's lanes from its disk. Production and the simulator share this recovery code.

use kvraft_base::{ClusterId, Damage, Disk, DiskError, HardState, Instant, MemberId, Position};
use kvraft_kv::{Kv, StateError, Unsupported, Versions, WatchHub, WatchOptions};
use kvraft_raft::{Config, Raft, Start, StartError};
use kvraft_store::{
    Identity, Inspection, Note, OpenError, Opened, Options, ProbedDisk, ReservedDisk, SpaceMonitor,
    Table, TableError, is_table_unreadable,
};

use crate::{
    budget::{DiskShare, DiskSize, MemoryBudget, MemoryShare},
    integrity::IntegrityOptions,
    lanes::{
        journal::JournalLane,
        machine::{MachineLane, MachineOptions},
        node::{Node, NodeOptions},
        table::{SNAPSHOT_CHUNK_BYTES, TableLane},
        transient::{TransientState, TransientStates},
        version_hold::VersionHold,
    },
    messages::{Inboxes, LaneId, LaneOutput, Now},
};

/// The configuration of Raft, the store and all lanes.
#[derive(Clone, Debug)]
pub struct OpenOptions {
    /// Consensus timeouts and windows, and this server's id.
    pub raft: Config,
    /// Segment and cache sizes.
    pub store: Options,
    /// Limits of the node.
    pub node: NodeOptions,
    /// Size limits and intervals of the machine.
    pub machine: MachineOptions,
    /// Size limits and intervals for watchers.
    pub watch: WatchOptions,
    /// Intervals of scrubbing, repair and hash comparison.
    pub integrity: IntegrityOptions,
    /// Bytes of rows per snapshot chunk. A chunk holds at least one row.
    pub snapshot_chunk_bytes: usize,
    /// The cluster versions that this server supports. The simulator overrides them to emulate
    /// other builds.
    pub versions: Versions,
    /// The highest of these versions to which this server lets the cluster rise.
    pub version_hold: VersionHold,
    /// The cluster that the data directory must belong to.
    pub cluster: ClusterId,
    /// Distinguishes this run of the server from earlier ones.
    pub incarnation: u64,
    /// The seed for randomised timeouts.
    pub seed: u64,
}

impl OpenOptions {
    /// The default options for a member of a cluster.
    #[must_use]
    pub fn new(member: MemberId, cluster: ClusterId) -> Self {
        Self {
            raft: Config::new(member),
            store: Options::default(),
            node: NodeOptions::default(),
            machine: MachineOptions::default(),
            watch: WatchOptions::default(),
            integrity: IntegrityOptions::default(),
            snapshot_chunk_bytes: SNAPSHOT_CHUNK_BYTES,
            versions: Versions::OF_BUILD,
            version_hold: VersionHold::default(),
            cluster,
            incarnation: 1,
            seed: 1,
        }
    }

    /// Lowers the size of each cache, queue and window to its share of the budget.
    pub fn limit_memory(&mut self, budget: MemoryBudget) {
        let Self { raft, store, machine, watch, .. } = self;
        let index = &mut machine.index;
        let reads = &mut machine.reads;
        for (size, share) in [
            (&mut store.cache_size_bytes, MemoryShare::Cache),
            (&mut index.cache_size_bytes, MemoryShare::Cache),
            (&mut machine.checkpoint_size_bytes, MemoryShare::Batch),
            (&mut index.commit_size_bytes, MemoryShare::Batch),
            (&mut index.count_log_size_bytes_max, MemoryShare::Batch),
            (&mut reads.metadata_size_bytes_max, MemoryShare::Batch),
            (&mut raft.uncommitted_bytes_max, MemoryShare::Stage),
            (&mut raft.inflight_bytes_max, MemoryShare::Stage),
            (&mut raft.apply_bytes_max, MemoryShare::Stage),
            (&mut raft.window_bytes_max, MemoryShare::Backlog),
            (&mut machine.overlay_size_bytes_max, MemoryShare::Backlog),
            (&mut index.unflushed_size_bytes_max, MemoryShare::Backlog),
            (&mut reads.gathered_size_bytes_max, MemoryShare::Backlog),
            (&mut watch.streams_size_bytes_max, MemoryShare::Backlog),
            (&mut watch.large_buffers_size_bytes_max, MemoryShare::Backlog),
            (&mut watch.watchers_size_bytes_max, MemoryShare::Watchers),
            (&mut reads.heads_size_bytes_max, MemoryShare::Responses),
            (&mut reads.inline_size_bytes_max, MemoryShare::InlinePairs),
        ] {
            *size = budget.cap(*size, share);
        }
        for (size, share) in [
            (&mut store.segment_size_bytes, MemoryShare::Segment),
            (&mut index.memtable_size_bytes_max, MemoryShare::IndexedRecords),
            (&mut index.memtable_count_max, MemoryShare::IndexedChanges),
        ] {
            *size = budget.size_of(share).min(*size);
        }
    }

    /// Lowers the reserve, and the size of each file and backlog, to its share of a small disk.
    pub fn limit_disk(&mut self, disk: DiskSize) {
        let Self { raft, store, node, machine, .. } = self;
        for (size, share) in [
            (&mut store.reserve_size_bytes, DiskShare::Reserve),
            (&mut node.reserve_size_bytes, DiskShare::Reserve),
            (&mut store.segment_size_bytes, DiskShare::File),
            (&mut store.record_segment_size_bytes, DiskShare::File),
            (&mut store.retained_size_bytes, DiskShare::File),
            (&mut store.rewrite_from_bytes, DiskShare::File),
            (&mut machine.index.memtable_size_bytes_max, DiskShare::IndexedRecords),
            (&mut machine.index.memtable_count_max, DiskShare::IndexedChanges),
        ] {
            *size = disk.cap(*size, share);
        }
        for (size, share) in [
            (&mut raft.uncommitted_bytes_max, DiskShare::Batch),
            (&mut machine.checkpoint_size_bytes, DiskShare::Batch),
            (&mut raft.window_bytes_max, DiskShare::Backlog),
            (&mut machine.overlay_size_bytes_max, DiskShare::Backlog),
        ] {
            let capped = disk.cap(*size as u64, share);
            *size = usize::try_from(capped).expect("a share only lowers a size");
        }
    }
}

/// The reason why a server's state could not be opened. No data was destroyed.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The data directory is damaged or unreadable, belongs to another member, or has a newer
    /// format.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// The table's contents are inconsistent.
    #[error("table: {0}")]
    Damage(#[from] Damage),
    /// A file cannot be read, and peers cannot repair that. The error may be transient, so no data
    /// is discarded.
    #[error("{error}. If this file stays unreadable, {advice}")]
    Unreadable {
        /// The failed read.
        error: DiskError,
        /// Advice for the operator if the error persists.
        advice: &'static str,
    },
    /// The state has a cluster version that this build does not support.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    /// Journal and table contradict each other, or the configuration is not valid.
    #[error(transparent)]
    Start(#[from] StartError),
}

impl ReplicaError {
    fn table_damage(&self) -> Option<&Damage> {
        match self {
            Self::Store(error) => error.table_damage(),
            Self::Damage(damage @ Damage::Lost { .. }) => Some(damage),
            Self::Damage(Damage::Disk(_))
            | Self::Unreadable { .. }
            | Self::Unsupported(_)
            | Self::Start(_) => None,
        }
    }

    fn disk_error(&self) -> Option<&DiskError> {
        match self {
            Self::Store(
                OpenError::Disk(error) | OpenError::Table(TableError::Damage(Damage::Disk(error))),
            )
            | Self::Damage(Damage::Disk(error)) => Some(error),
            _ => None,
        }
    }

    /// Adds advice for the operator if this error is a failed read of the journal.
    fn advised(self) -> Self {
        match self.disk_error() {
            Some(error) if error.is_read_failure() && error.path.ends_with(".seg") => {
                Self::Unreadable { error: error.clone(), advice: JOURNAL_ADVICE }
            }
            Some(_) | None => self,
        }
    }
}

impl From<StateError> for ReplicaError {
    fn from(error: StateError) -> Self {
        match error {
            StateError::Damage(damage) => Self::Damage(damage),
            StateError::Unsupported(unsupported) => Self::Unsupported(unsupported),
        }
    }
}

/// The five lanes of one server. Production runs them on several threads; the simulator and the
/// tests step them directly.
#[derive(Debug)]
pub struct Replica {
    /// Runs consensus and tracks pending client requests.
    pub node: Node,
    /// Writes the log and syncs it.
    pub journal: JournalLane,
    /// Applies committed entries in memory and replies to clients.
    pub machine: MachineLane,
    /// Writes checkpoints to the table.
    pub table: TableLane,
    /// Sends events to watchers.
    pub watch: WatchHub,
    /// The inputs for the next [`Replica::step`] of each lane.
    pub inboxes: Inboxes,
    /// The identity stored in the data directory.
    pub identity: Identity,
    /// The actions that recovery took.
    pub notes: Vec<Note>,
}

impl Replica {
    /// The jobs in progress and the degraded modes, as of each lane's last step.
    #[must_use]
    pub fn transient_states(&self) -> TransientStates {
        // The journal finishes each job within one step. The node knows what waits for it.
        let Self { node, journal: _, machine, table, watch, inboxes: _, identity: _, notes: _ } =
            self;
        let mut states = TransientStates::default();
        node.add_transient_states(&mut states);
        machine.add_transient_states(&mut states);
        table.add_transient_states(&mut states);
        states.insert_if(TransientState::ReplayingHistory, watch.behind_count() > 0);
        states
    }

    /// Steps one lane with all its pending input.
    pub fn step(&mut self, lane: LaneId, now: Now, out: &mut Vec<LaneOutput>) {
        match lane {
            LaneId::Node => self.node.step(now, &mut self.inboxes.node, out),
            LaneId::Journal => self.journal.step(now, &mut self.inboxes.journal, out),
            LaneId::Machine => self.machine.step(now, &mut self.inboxes.machine, out),
            LaneId::Table => self.table.step(now, &mut self.inboxes.table, out),
            LaneId::Watch => {
                let mut outputs = Vec::new();
                self.watch.step(now.instant, &mut self.inboxes.watch, &mut outputs);
                out.extend(outputs.into_iter().map(LaneOutput::from));
            }
        }
    }

    /// The time at which a lane must be stepped even without input.
    #[must_use]
    pub fn deadline(&self, lane: LaneId) -> Instant {
        match lane {
            LaneId::Node => self.node.deadline(),
            LaneId::Machine => self.machine.deadline(),
            LaneId::Watch => self.watch.deadline(),
            LaneId::Table => self.table.deadline(),
            LaneId::Journal => Instant::NEVER,
        }
    }
}

/// Recovers a server from a formatted disk. A damaged table is set aside and rebuilt from the
/// journal or a peer.
///
/// # Errors
/// [`ReplicaError`]. The server must not run.
pub fn open(disk: &dyn Disk, options: OpenOptions, now: Now) -> Result<Replica, ReplicaError> {
    let disk = &ProbedDisk::new(disk);
    let (opened, mut machine) =
        open_state(&ReservedDisk::new(disk), &options).map_err(ReplicaError::advised)?;
    let recovered = opened.recovered;
    let applied: Position = machine.kv().applied();
    assert_eq!(applied, recovered.applied, "machine and store read the same checkpoint");
    let bootstrap = opened.identity.members.clone();
    // The entries between the table and the journal are gone, so only a snapshot can restore the
    // state. They may have changed the members, so prefer the journal's configuration.
    let is_state_missing = applied.index < recovered.released.index;
    let at_base = if is_state_missing { recovered.members_at_base } else { None };
    let members_are_old = is_state_missing && at_base.is_none();
    let of_table = || machine.kv().members().cloned().unwrap_or_else(|| bootstrap.clone());
    let start = Start {
        hard_state: recovered.hard_state,
        members: at_base.unwrap_or_else(of_table),
        members_are_old,
        applied,
        released: recovered.released,
        last: recovered.last,
        tail: recovered.tail,
        attested: recovered.attested,
    };
    let version = machine.kv().cluster_version();
    let is_new = start.hard_state == HardState::default()
        && start.last == Position::ZERO
        && applied == Position::ZERO;
    let mut raft = Raft::new(options.raft, start, options.seed, now.instant)?;
    // This server may have acknowledged the lost entries, which restricts its votes.
    if let Some(lost) = opened.journal.lost_tail() {
        raft.on_tail_lost(lost.term_max, lost.id_max);
    }
    let versions = (options.version_hold.limit(options.versions), version);
    let mut node = Node::new(options.node, options.incarnation, raft, bootstrap, applied, versions);
    let directory = opened.identity.directory;
    let founding = machine.kv().founding();
    node.introduce(now.instant, directory, recovered.peers.clone(), founding, is_new);
    node.init_limits(machine.kv().limits());
    node.init_leases(machine.kv().leases());
    let reserve = options.store.reserve_size_bytes;
    let room = SpaceMonitor::new(disk, reserve);
    let replacement = opened.journal.replacement(applied.index);
    let mut journal = JournalLane::new(opened.journal, room, reserve, applied.index);
    journal.set_small_files(opened.identity.clone(), recovered.peers);
    // Measure the free space before the node accepts its first entry.
    journal.probe();
    node.init_disk_space(journal.room(), machine.kv().disk_demand());
    let mut table = TableLane::new(
        disk.handle(),
        options.store,
        options.snapshot_chunk_bytes,
        options.versions,
        opened.table,
    );
    table.on_recovered(replacement, is_state_missing);
    table.start_repair(
        (opened.identity.member, options.integrity),
        now.instant,
        machine.is_loading(),
    );
    journal.set_table_damaged(machine.is_loading());
    machine.start_comparison(options.integrity, now.instant);
    node.init_table_status(table.is_over_quota(), table.has_room());
    let watch = WatchHub::new(options.watch);
    let inboxes = Inboxes::default();
    let identity = opened.identity;
    let notes = recovered.notes;
    Ok(Replica { node, journal, machine, table, watch, inboxes, identity, notes })
}

/// Opens the store and the machine. The machine loads its state before anything is written, because
/// the load can find damage that changes the store's plan.
fn open_state(
    disk: &dyn Disk,
    options: &OpenOptions,
) -> Result<(Opened, MachineLane), ReplicaError> {
    let owner = Some((options.cluster, options.raft.id));
    let is_unreadable = |error: &ReplicaError| error.disk_error().is_some_and(is_table_unreadable);
    let mut inspected = inspect_and_load(disk, options);
    // A read error counts as damage only if it repeats.
    if inspected.as_ref().is_err_and(is_unreadable) {
        inspected = inspect_and_load(disk, options);
    }
    let (inspection, machine) = match inspected {
        Ok(inspected) => inspected,
        Err(error) => {
            let damage = if is_unreadable(&error) {
                let detail = format!("repeated read error: {error}");
                Damage::Lost { what: "table".into(), detail }
            } else {
                error.table_damage().cloned().ok_or(error)?
            };
            (kvraft_store::inspect_damaged(disk, &options.store, owner, damage)?, None)
        }
    };
    let opened = inspection.start()?;
    let machine = match machine {
        Some(machine) => machine,
        None => load_machine(&opened.table, options)?,
    };
    Ok((opened, machine))
}

/// Inspects the store, and loads the machine unless the table must be rebuilt.
fn inspect_and_load(
    disk: &dyn Disk,
    options: &OpenOptions,
) -> Result<(Inspection, Option<MachineLane>), ReplicaError> {
    let owner = Some((options.cluster, options.raft.id));
    let inspection = kvraft_store::inspect(disk, &options.store, owner)?;
    let Some(table) = inspection.table() else { return Ok((inspection, None)) };
    let machine = load_machine(table, options)?;
    if machine.is_loading() && inspection.is_only_member() {
        // No peer will supply the damaged record, so the table must load without it.
        Kv::load_past_damage(&table.reader().view()?, options.versions)?;
    }
    Ok((inspection, Some(machine)))
}

fn load_machine(table: &Table, options: &OpenOptions) -> Result<MachineLane, StateError> {
    let OpenOptions { raft, incarnation, machine, versions, .. } = options;
    MachineLane::new(raft.id, *incarnation, *machine, *versions, table.reader())
}

const JOURNAL_ADVICE: &str = "bring this server back as a new member: 'kvraft member remove', then \
                              'kvraft server --join' with an empty data directory (with etcd's \
                              flags: --initial-cluster-state=existing). If it is the only member, \
                              save what is readable with 'kvraft export salvaged.db \
                              --data-dir DIR --salvage'";
