//! A run's workload and faults as data, which can be generated from a seed, printed, parsed and
//! shrunk.
//!
//! A plan is a list of timed operations and faults, one per line: `client 1 after 0.010s put k0
//! v1`, `at 1.250s crash 3`. Shrinking a failing run removes lines from it. Regression tests store
//! plans, and plans can be written by hand.
//!
//! Invariants:
//! - a plan round-trips through its text form;
//! - faults are sorted by time, and simultaneous faults keep their order;
//! - generation is a function of configuration and seed. Each fault kind has its own random stream,
//!   so disabling one kind does not change the others.

mod client_text;
mod clients;
pub(crate) mod directive;
pub(crate) mod draw;
mod effects;
mod fault_text;
mod kinds;
mod members;
mod simpler;
mod syntax;
#[cfg(test)]
mod tests;
mod text;

use std::time::Duration;

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_simdisk::ChangePoint;

use crate::{
    clock::RATE_PPM,
    network::{Endpoint, Partition},
};

pub(crate) use client_text::WORD_SIZE_BYTES_MAX;
pub(crate) use clients::PAUSE_MIN;
pub use clients::{CLIENT_MAX, ClientPlan, Intent, PlannedOperation};
pub(crate) use directive::{Directive, DirectiveType, Milestone};
pub(crate) use kinds::named_enum;
pub use kinds::{FaultChoice, FaultKind, FaultKinds, Profile};
pub use members::{MemberChange, MemberChoice};
pub(crate) use simpler::{DELAY_MIN, GRAINS, rounded};
use syntax::with_expected;
pub use text::PlanError;
pub(crate) use text::{PlanLine, PlanReader, Words, header_error, read_lines, setting_error};

/// The disk space that a simulated server keeps free, in runs with a reserve. It is a few times the
/// increment by which the table file grows.
pub(crate) const DISK_RESERVE_BYTES: u64 = 8 << 20;

/// The slowest and fastest clock rates ever drawn, from a starved machine to a runaway clock.
pub(crate) const DRIFT_PPM_MAX: (u64, u64) = (250_000, 4_000_000);

/// The servers that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// This server.
    Server(MemberId),
    /// The leader at that time; no server if there is no leader.
    Leader,
    /// Every server to which the fault can apply.
    All,
}

/// A fault or a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Power is lost: the process ends and unsynced writes are at risk.
    Crash(Target),
    /// The process exits but the machine stays up, so no written data is lost.
    Kill(Target),
    /// Power is lost during the n-th operation from now that modifies the disk.
    Fuse {
        /// The affected servers.
        target: Target,
        /// Which disk operation is interrupted: 1 is the next one.
        change_count: u64,
    },
    /// Power is lost during the n-th disk operation of one kind from now, such as a sync or a
    /// rename.
    Ambush {
        /// The affected servers.
        target: Target,
        /// The kind of disk operation.
        point: ChangePoint,
        /// Which disk operation is interrupted: 1 is the next one.
        change_count: u64,
    },
    /// A server that is down starts again.
    Restart(Target),
    /// A server's process is paused without warning. Its clocks keep running.
    Pause(Target),
    /// A server stops executing, and its clocks stop too.
    Suspend(Target),
    /// A server and its clocks stop until another leader has committed an entry and a client sends
    /// this server a request.
    Sleep(Target),
    /// A paused or suspended server resumes.
    Resume(Target),
    /// The wall clock jumps.
    Jump {
        /// The affected servers.
        target: Target,
        /// The size of the jump in milliseconds. A negative value sets the clock back.
        by_ms: i64,
    },
    /// The clocks run at another rate.
    Drift {
        /// The affected servers.
        target: Target,
        /// The rate relative to simulation time, in parts per million. Greater than 0.
        rate_ppm: u64,
    },
    /// All disk operations slow down.
    Slow {
        /// The affected servers.
        target: Target,
        /// The slowdown factor; 1 is normal speed.
        factor: u64,
    },
    /// The next disk operation is delayed.
    Stall {
        /// The affected servers.
        target: Target,
        /// The delay.
        lasts: Duration,
    },
    /// The disk stops completing operations.
    Hang(Target),
    /// A hung disk resumes.
    Unhang(Target),
    /// The n-th sync of the disk from now fails, once.
    SyncError {
        /// The affected servers.
        target: Target,
        /// Which sync fails: 1 is the next one.
        sync_count: u64,
    },
    /// The n-th sync from now fails, once, and its unwritten pages are marked clean. Only a power
    /// loss reveals that they are not durable.
    FalseClean {
        /// The affected servers.
        target: Target,
        /// Which sync fails: 1 is the next one.
        sync_count: u64,
    },
    /// The n-th write of the disk from now fails, once.
    WriteError {
        /// The affected servers.
        target: Target,
        /// Which write fails: 1 is the next one.
        write_count: u64,
    },
    /// The disk's free space is limited.
    Full {
        /// The affected servers.
        target: Target,
        /// The remaining free space.
        left_bytes: u64,
    },
    /// Removes the limit on free space.
    Space(Target),
    /// A server is cut off from all other servers and from clients.
    Disconnect(Target),
    /// Undoes a disconnection.
    Reconnect(Target),
    /// A server is cut off from the other servers, but not from clients.
    Isolate(Target),
    /// Partitions the servers, in addition to any links already blocked.
    Partition(Partition),
    /// Blocks one directed link.
    Block {
        /// The sender.
        from: Endpoint,
        /// The receiver.
        to: Endpoint,
    },
    /// One directed link works again.
    Unblock {
        /// The sender.
        from: Endpoint,
        /// The receiver.
        to: Endpoint,
    },
    /// One directed link holds back all frames for a while.
    Clog {
        /// The sender.
        from: Endpoint,
        /// The receiver.
        to: Endpoint,
        /// The duration.
        lasts: Duration,
    },
    /// One directed link is slower than others.
    Lag {
        /// The sender.
        from: Endpoint,
        /// The receiver.
        to: Endpoint,
        /// The mean extra delay; 0 removes it.
        mean: Duration,
    },
    /// Limits the bandwidth of one directed link.
    Throttle {
        /// The sender.
        from: Endpoint,
        /// The receiver.
        to: Endpoint,
        /// Bytes per second. Greater than 0.
        rate_bytes: u64,
        /// The queue capacity. Frames that overflow it are dropped.
        queue_bytes: u64,
    },
    /// Removes the bandwidth limit of one directed link.
    Unthrottle {
        /// The sender.
        from: Endpoint,
        /// The receiver.
        to: Endpoint,
    },
    /// A client process crashes, and a new one continues with the remaining operations.
    ClientCrash {
        /// Number of the client.
        client: u64,
        /// The time until the new process starts.
        down: Duration,
    },
    /// A client process pauses.
    ClientPause {
        /// Number of the client.
        client: u64,
        /// The duration of the pause.
        lasts: Duration,
    },
    /// Ends all partitions, and repairs all links that are blocked, held back, delayed or
    /// throttled.
    Heal,
    /// Power is lost, and durable data is corrupted.
    Rot {
        /// The kind of corruption.
        decay: Decay,
        /// The affected server.
        server: MemberId,
        /// The affected part of the disk.
        part: Part,
        /// The seed that selects the file, byte and bit.
        draw: u64,
    },
    /// Power is lost, a segment of the journal is cut short at a sector, and the server restarts.
    TruncateJournal {
        /// The affected server.
        server: MemberId,
        /// The seed that selects the segment and the sector.
        draw: u64,
    },
    /// Stored records are corrupted on all servers at once. Each stays intact on one voter.
    ColdRot {
        /// The seed that selects the records and bits.
        draw: u64,
    },
    /// The n-th read of the disk from now fails, once.
    ReadError {
        /// The affected servers.
        target: Target,
        /// Which read fails: 1 is the next one.
        read_count: u64,
    },
    /// A sector becomes unreadable.
    BadSector {
        /// The affected server.
        server: MemberId,
        /// The affected part of the disk.
        part: Part,
        /// The seed that selects the file and sector.
        draw: u64,
    },
    /// All sectors become readable again.
    GoodSectors(Target),
    /// The operator requests an atomic membership change.
    Change(Vec<MemberChange>),
    /// The operator requests a leadership transfer; with `None`, the leader picks the most
    /// up-to-date voter.
    Transfer(Option<MemberChoice>),
    /// A disk is lost completely, and the operator replaces its server with a new one.
    Replace(MemberChoice),
    /// A disk is lost completely, and its machine restarts on an empty one with `auto-rejoin`.
    Wipe(Target),
    /// A machine restarts with `auto-rejoin`, but without its volume.
    Unmount(Target),
    /// A machine restarts with the volume that was unmounted.
    Remount(Target),
    /// A graceful shutdown: a leader transfers leadership first.
    Stop(Target),
    /// A coordinator fault or repair.
    Coordinator(CoordinatorFault),
    /// The process exits, and restarts later with another build.
    Install {
        /// The affected servers.
        target: Target,
        /// The build to install.
        build: Build,
    },
}

/// A coordinator fault or repair. Has no effect in a run without a coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoordinatorFault {
    /// The coordinator exits and loses all its state.
    Crash,
    /// The coordinator restarts with no known servers.
    Restart,
    /// The coordinator pauses, and its incoming messages queue up.
    Pause,
    /// The coordinator resumes.
    Resume,
    /// The coordinator is cut off from these servers.
    Cut(Target),
    /// Messages to and from the coordinator are delayed by this much.
    Late(Duration),
    /// The coordinator repeatedly reports, to one server or to all, that the leader is dead.
    Lie,
    /// Ends false reports, delays and disconnections.
    Mend,
}

/// The software build that a server runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Build {
    /// A build that lacks the new build's features.
    Old,
    /// The current build.
    New,
}

/// A kind of silent data corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decay {
    /// A bit flips.
    Flip,
    /// Some sectors were written to the wrong location.
    Misdirect,
    /// Some sectors that were synced were never written.
    Lose,
    /// Some sectors are intact, but their next read returns other sectors' content, once.
    Misread,
}

/// Part of a server's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The table, which holds the applied state.
    Table,
    /// The log. Corruption affects only records that a later record marks as durable.
    Journal,
}

/// A fault and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimedFault {
    /// The time since the start of the run.
    pub at: Instant,
    /// The fault or repair.
    pub fault: Fault,
}

/// The parameters for generating a run's faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunConfig {
    /// The initial number of servers, with ids from 1.
    pub server_count: u64,
    /// The number of servers that join later. Faults may target them too.
    pub newcomer_count: u64,
    /// The number of clients, numbered from 1.
    pub client_count: u64,
    /// The slowest and fastest clock rates, in parts per million.
    pub drift_ppm: (u64, u64),
    /// No fault occurs before this time, so that the cluster can form.
    pub faults_from: Instant,
    /// No new fault occurs from this time on. Active faults are then repaired, unless
    /// [`RunConfig::leave_broken`] is set.
    pub faults_until: Instant,
    /// Mean time between two faults of one enabled kind.
    pub fault_interval_mean: Duration,
    /// Longest time until a fault is repaired; the shortest is a hundredth of it.
    pub repair_after_max: Duration,
    /// The enabled fault kinds.
    pub kinds: FaultKinds,
    /// Whether to omit the final repairs.
    pub leave_broken: bool,
}

/// A run's client operations, and its faults sorted by time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    clients: Vec<ClientPlan>,
    faults: Vec<TimedFault>,
    pub(crate) directives: Vec<Directive>,
}

impl RunConfig {
    /// A configuration with no fault kinds enabled, and a fault window that ends after 30 virtual
    /// seconds.
    #[must_use]
    pub fn calm(server_count: u64) -> Self {
        Self {
            server_count,
            newcomer_count: 0,
            client_count: 0,
            drift_ppm: DRIFT_PPM_MAX,
            faults_from: Instant(2_000_000_000),
            faults_until: Instant(30_000_000_000),
            fault_interval_mean: Duration::from_secs(4),
            repair_after_max: Duration::from_secs(5),
            kinds: FaultKinds::default(),
            leave_broken: false,
        }
    }

    /// Draws a whole configuration: which fault kinds are enabled, and how often faults occur.
    #[must_use]
    pub fn draw(prng: &mut Prng) -> Self {
        let server_count = *prng.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5, 7]).unwrap_or(&3);
        let kinds = FaultKinds::all().draw(prng, 1, 2);
        Self {
            fault_interval_mean: prng.duration(Duration::from_millis(500), Duration::from_secs(10)),
            repair_after_max: prng.duration(Duration::from_millis(100), Duration::from_secs(10)),
            kinds,
            ..Self::calm(server_count)
        }
    }

    /// The servers' ids.
    #[must_use]
    pub fn servers(&self) -> Vec<MemberId> {
        (1..=self.server_count).map(MemberId).collect()
    }
}

impl Plan {
    /// A plan of these clients, sorted by number, and these faults, sorted by time.
    #[must_use]
    pub fn new(mut clients: Vec<ClientPlan>, mut faults: Vec<TimedFault>) -> Self {
        clients.sort_by_key(|client| client.id);
        faults.sort_by_key(|timed| timed.at);
        Self { clients, faults, directives: Vec::new() }
    }

    /// Generates a run's faults from `config` and the state of `prng`, without advancing `prng`.
    #[must_use]
    pub fn draw_faults(config: &RunConfig, prng: &Prng) -> Vec<TimedFault> {
        let mut faults = Vec::new();
        if config.server_count > 0 {
            for kind in config.kinds.iter() {
                draw::draw_kind(config, &mut prng.fork(kind.name()), kind, &mut faults);
            }
        }
        if !config.leave_broken {
            let repairs = [
                Fault::Heal,
                Fault::Reconnect(Target::All),
                Fault::Resume(Target::All),
                Fault::Drift { target: Target::All, rate_ppm: RATE_PPM },
                Fault::Slow { target: Target::All, factor: 1 },
                Fault::Unhang(Target::All),
                Fault::Space(Target::All),
                Fault::Restart(Target::All),
            ];
            let at = config.faults_until;
            faults.extend(repairs.map(|fault| TimedFault { at, fault }));
        }
        faults.sort_by_key(|timed| timed.at);
        faults
    }

    /// The faults, sorted by time.
    #[must_use]
    pub fn faults(&self) -> &[TimedFault] {
        &self.faults
    }

    /// The clients, sorted by number.
    #[must_use]
    pub fn clients(&self) -> &[ClientPlan] {
        &self.clients
    }

    /// Replaces the timed faults, and keeps everything else.
    #[must_use]
    pub fn with_faults(self, faults: Vec<TimedFault>) -> Self {
        let Self { clients, faults, .. } = Self::new(self.clients, faults);
        Self { clients, faults, ..self }
    }

    /// Replaces the clients, and keeps everything else.
    pub(crate) fn with_clients(self, mut clients: Vec<ClientPlan>) -> Self {
        clients.sort_by_key(|client| client.id);
        Self { clients, ..self }
    }

    /// Replaces the directives, and keeps everything else.
    pub(crate) fn with_directives(self, directives: Vec<Directive>) -> Self {
        Self { directives, ..self }
    }

    /// The directives of one type, in the order of their lines.
    pub(crate) fn all<T: DirectiveType>(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.directives.iter().filter_map(T::select)
    }

    /// The last directive of one type, which overrides the earlier ones.
    pub(crate) fn last<T: DirectiveType>(&self) -> Option<&T> {
        self.all().next_back()
    }

    pub(crate) fn has<T: DirectiveType>(&self) -> bool {
        self.last::<T>().is_some()
    }

    /// The number of lines besides settings, clients and timed faults, such as `api` requests and
    /// faults that events trigger.
    #[must_use]
    pub fn other_line_count(&self) -> usize {
        self.directives.len()
    }

    /// Number of operations of all clients.
    #[must_use]
    pub fn operation_count(&self) -> usize {
        self.clients.iter().map(|client| client.operations.len()).sum()
    }

    /// Number of operations, faults and repairs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.operation_count() + self.faults.len()
    }

    /// Whether the plan has neither operations nor faults.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
