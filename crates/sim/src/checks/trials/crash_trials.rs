//! Tests several kinds of power loss on copies of a server's disk, while the server keeps running.
//!
//! A missing sync shows only if power fails between two specific operations and exactly the wrong
//! writes are lost. A real power loss gives one trial and changes the rest of the run. With copies,
//! power loss can be tested at every change of a file name and at the end of a recovery. Both the
//! recovered state and the next write must be durable. Power fails before that write in some trials
//! and after it in others, because the write's sync can mask a sync that recovery omitted.
//!
//! Invariant: trials do not affect the run. The copies use their own random generator.
//!
//! Not covered: damaged journals that are not yet repaired, because a recovery needs their data.

use kvraft_base::{MemberId, Position, Prng};
use kvraft_replica::{LaneId, TableIn};
use kvraft_simdisk::{ContentLoss, CopyCounts, CrashPolicy, NameLoss, SimDisk};
use kvraft_store::Note;

use crate::{
    checks::{
        exemptions,
        storage::durability::{is_about_table, loss},
    },
    types::{Counter, Rule, Violation},
    wording::plain,
    world::{
        Findings, Lifecycle, Notice, Observer, RecoveredState, Server, ShadowLog, World,
        announces_rebuild, has_table_damage,
    },
};

/// The maximum number of disk copies per call of `step`, counted separately for changes of file
/// names and of file sizes.
const TURN_COPIES_MAX: usize = 6;

/// The maximum numbers of disk copies per run. Each copy costs one recovery per kind of power loss.
/// The table's size changes and file name changes have separate budgets, because sizes change in
/// every run, but names only during a snapshot install.
const JOURNAL_COPIES_MAX: usize = 6;
const TABLE_NAME_COPIES_MAX: usize = 8;
const TABLE_SIZE_COPIES_MAX: usize = 12;
const START_COPIES_MAX: usize = 2;

/// The part of [`TABLE_SIZE_COPIES_MAX`] that is reserved for upkeep, such as removing a record
/// segment. Otherwise the first checkpoints would use all copies.
const UPKEEP_COPIES_MIN: usize = 6;

/// The maximum number of disk copies per recovery, counted separately for changes of file names and
/// of file sizes.
const RECOVERY_COPIES_MAX: usize = 4;

/// Power loss is tested in one in this many calls of the journal's `step`.
const JOURNAL_ONE_IN: u64 = 3;

/// The kinds of power loss, in order: all unsynced data is lost; only directory entries survive;
/// only the newest directory change survives; file contents survive, but random directory changes
/// are lost; and arbitrary loss.
const LOSSES: [CrashPolicy; 5] = [
    CrashPolicy::LOSE_ALL,
    CrashPolicy { content: ContentLoss::All, names: NameLoss::None },
    CrashPolicy { content: ContentLoss::All, names: NameLoss::AllButLast },
    CrashPolicy { content: ContentLoss::None, names: NameLoss::Each },
    CrashPolicy { content: ContentLoss::Each { kept: 1, lost: 1, torn: 0 }, names: NameLoss::Each },
];

/// The number of disk copies on which a run may still test power loss.
#[derive(Debug)]
pub(crate) struct CrashTrials {
    prng: Prng,
    journal_left: CopyCounts,
    table_left: CopyCounts,
    starts_left: usize,
    /// The trials that are not yet counted in the findings.
    trial_count: u64,
}

impl CrashTrials {
    pub(crate) fn new(root: &Prng) -> Self {
        Self {
            prng: root.fork("crash trials"),
            trial_count: 0,
            journal_left: CopyCounts { names: JOURNAL_COPIES_MAX, sizes: 0 },
            table_left: CopyCounts { names: TABLE_NAME_COPIES_MAX, sizes: TABLE_SIZE_COPIES_MAX },
            starts_left: START_COPIES_MAX,
        }
    }

    fn left(&mut self, lane: LaneId) -> Option<&mut CopyCounts> {
        match lane {
            LaneId::Journal => Some(&mut self.journal_left),
            LaneId::Table => Some(&mut self.table_left),
            LaneId::Node | LaneId::Machine | LaneId::Watch => None,
        }
    }
}

impl Observer for CrashTrials {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        if let Notice::Stepping(id, LaneId::Journal | LaneId::Table) | Notice::Started(id) = *notice
        {
            // Only counts: a damaged journal gets no trial, and a damaged table may be lost.
            let server = &world.servers[&id];
            out.counts.add_if(
                exemptions::UNREPAIRED_DISK,
                server.lacks_data() || server.has_flipped_records,
            );
        }
        match *notice {
            Notice::Stepping(id, lane) => self.start_copies(world, id, lane),
            Notice::Wrote { id, lane, outputs, reset } => {
                // A step that loses power reports no discard. `Discards` checks its precondition.
                let is_discarded = world.servers[&id].disk.peek_size("table").is_none();
                let is_rebuilding = is_discarded || announces_rebuild(outputs);
                out.record(self.check_copies(world, id, lane, reset, is_rebuilding));
            }
            Notice::Started(id) => out.record(self.try_crashes_after_start(world, id)),
            _ => return,
        }
        out.counts.add(Counter::CrashTrials, std::mem::take(&mut self.trial_count));
    }
}

/// The state that must survive a power loss.
struct Expected<'a> {
    world: &'a World,
    id: MemberId,
    durable: &'a ShadowLog,
    /// The snapshot's position, if a snapshot install has reset the journal since `durable` was
    /// recorded.
    reset: Option<Position>,
    /// Whether the server has decided to discard its table. Its log must still survive.
    is_rebuilding: bool,
    /// The disks already tested, as they were before recovery. Recovery depends only on the disk,
    /// so an identical disk needs no second trial.
    tried: Vec<SimDisk>,
}

impl CrashTrials {
    /// Called before each call of `step`. If the call is selected for power-loss testing, the disk
    /// keeps copies of its intermediate states.
    fn start_copies(&mut self, world: &World, id: MemberId, lane: LaneId) {
        let Some(left) = self.left(lane).copied() else { return };
        let is_upkeep = world.servers.lanes(id).is_some_and(|lanes| {
            lane == LaneId::Table && matches!(lanes.inboxes.table[..], [TableIn::GoOn])
        });
        let reserved = if is_upkeep { 0 } else { UPKEEP_COPIES_MIN };
        let turn = CopyCounts {
            names: left.names.min(TURN_COPIES_MAX),
            sizes: left.sizes.saturating_sub(reserved).min(TURN_COPIES_MAX),
        };
        if turn == CopyCounts::default() || world.servers[&id].has_damaged_log {
            return;
        }
        if lane != LaneId::Journal || self.prng.chance(1, JOURNAL_ONE_IN) {
            world.servers[&id].disk.keep_copies(turn);
        }
    }

    /// Tests power loss on the disk copies made during one call of `step`: everything that was
    /// durable before the call must survive. Must run before the ledger is updated. `reset`
    /// is the position at which the call reset the journal, if it did. With `is_rebuilding`, the
    /// call has marked the table to be rebuilt.
    fn check_copies(
        &mut self,
        world: &World,
        id: MemberId,
        lane: LaneId,
        reset: Option<Position>,
        is_rebuilding: bool,
    ) -> Result<(), Violation> {
        let Some(left) = self.left(lane) else { return Ok(()) };
        let (copies, made) = world.servers[&id].disk.take_copies();
        if copies.is_empty() {
            return Ok(());
        }
        *left = CopyCounts { names: left.names - made.names, sizes: left.sizes - made.sizes };
        // A server that lost its data runs on an empty disk. The shadow log describes its original
        // disk, which may be mounted again.
        let is_empty = world.servers[&id].lifecycle == Lifecycle::DataLost;
        let before = if is_empty { ShadowLog::default() } else { world.ledger.durable(id).clone() };
        let mut expected =
            Expected { world, id, durable: &before, reset, is_rebuilding, tried: Vec::new() };
        copies.iter().try_for_each(|copy| self.try_crashes(copy, &mut expected))
    }

    /// Checks that the state a server has just recovered is durable.
    fn try_crashes_after_start(&mut self, world: &World, id: MemberId) -> Result<(), Violation> {
        let is_first = world.servers[&id].incarnation == 1;
        if is_first || self.starts_left == 0 || world.servers[&id].has_damaged_log {
            return Ok(());
        }
        self.starts_left -= 1;
        let copy = world.servers[&id].disk.copy();
        let found = world.ledger.durable(id).clone();
        let mut expected = Expected {
            world,
            id,
            durable: &found,
            reset: None,
            is_rebuilding: false,
            tried: Vec::new(),
        };
        self.try_crashes(&copy, &mut expected)
    }

    fn try_crashes(
        &mut self,
        copy: &SimDisk,
        expected: &mut Expected<'_>,
    ) -> Result<(), Violation> {
        let judged = self
            .lose_power_on(copy, expected, &LOSSES)
            .and_then(|()| self.kill_on(copy, expected).map_err(prefixed("after a kill")));
        let has_met_damage =
            expected.world.servers[&expected.id].is_damaged && has_table_damage(copy);
        if has_met_damage
            && judged.as_ref().is_err_and(|violation| violation.check == Rule::Recovery)
        {
            return Ok(());
        }
        judged.map_err(prefixed(format!("server {}, in a crash trial", expected.id)))
    }

    fn lose_power_on(
        &mut self,
        copy: &SimDisk,
        expected: &mut Expected<'_>,
        losses: &[CrashPolicy],
    ) -> Result<(), Violation> {
        for policy in losses {
            let disk = copy.copy();
            disk.crash(&mut self.prng, *policy);
            if expected.tried.iter().any(|tried| tried.is_same(&disk)) {
                self.trial_count += 1;
                continue;
            }
            expected.tried.push(disk.copy());
            let recovered = self.recover_on(&disk, expected, false).map(drop);
            recovered.map_err(prefixed(format!("after a power loss with {}", plain(&policy))))?;
        }
        Ok(())
    }

    /// Kills the process without data loss. The next process recovers and possibly appends an
    /// entry, and then power fails.
    fn kill_on(&mut self, copy: &SimDisk, expected: &mut Expected<'_>) -> Result<(), Violation> {
        let disk = copy.copy();
        disk.sever();
        disk.keep_copies(CopyCounts { names: RECOVERY_COPIES_MAX, sizes: RECOVERY_COPIES_MAX });
        let writes = self.prng.chance(1, 2);
        let (relied_on, completed) = self.recover_on(&disk, expected, writes)?;
        // Also test power loss during the recovery.
        let reset = expected.reset.or(completed);
        let mut anew = Expected { reset, tried: Vec::new(), ..*expected };
        let anew = if reset == expected.reset { expected } else { &mut anew };
        for copy in disk.take_copies().0 {
            self.lose_power_on(&copy, anew, &LOSSES[..1])?;
        }
        let mut expected =
            Expected { durable: &relied_on, reset: None, tried: Vec::new(), ..*anew };
        self.lose_power_on(&disk, &mut expected, &LOSSES[..1])
    }

    /// Runs recovery on a disk copy, optionally writes an entry, and stops. Returns the durable log
    /// and, if recovery completed an interrupted snapshot install, the snapshot's position.
    fn recover_on(
        &mut self,
        disk: &SimDisk,
        expected: &Expected<'_>,
        writes: bool,
    ) -> Result<(ShadowLog, Option<Position>), Violation> {
        self.trial_count += 1;
        let Expected { world, id, .. } = *expected;
        let server = &world.servers[&id];
        let options = world.open_options(id, 0);
        let was_damaged = server.has_flipped_records || server.lacks_data();
        let now = server.now(world.now);
        let recovered = Server::recover(&disk.reboot(), options, now, writes, was_damaged);
        let (found, written) = recovered.map_err(|error| Violation::new(Rule::Recovery, error))?;
        let (mut durable, completed) = judge(&found, expected)?;
        if let Some(write) = &written {
            durable.on_synced(write);
        }
        Ok((durable, completed))
    }
}

fn prefixed(prefix: impl std::fmt::Display) -> impl Fn(Violation) -> Violation {
    move |violation| violation.map_detail(|detail| format!("{prefix}: {detail}"))
}

/// Checks that the recovered log matches either the durable log or the log that a snapshot install
/// in progress would leave. Returns the recovered log and, if recovery completed an install, the
/// snapshot's position.
fn judge(
    found: &RecoveredState,
    expected: &Expected<'_>,
) -> Result<(ShadowLog, Option<Position>), Violation> {
    let Expected { world, durable, reset, is_rebuilding, .. } = *expected;
    let mut notes = found.notes.clone();
    if is_rebuilding || world.servers[&expected.id].lacks_data() {
        notes.retain(|note| !is_about_table(note));
    }
    if let Some(note) = loss(&notes) {
        return Err(Violation::new(Rule::SyncedSurvives, note.to_string()));
    }
    let completed = found.notes.iter().find_map(|note| match note {
        Note::InstallRolledForward { position } if world.ledger.is_committed_at(*position) => {
            Some(*position)
        }
        _ => None,
    });
    let mut kept = durable.clone();
    let Err(detail) = kept.on_found(found, false) else { return Ok((kept, completed)) };
    if let Some(position) = completed.or(reset) {
        let mut anew = durable.clone();
        anew.on_reset(position);
        if anew.on_found(found, false).is_ok() {
            return Ok((anew, completed));
        }
    }
    Err(Violation::new(Rule::SyncedSurvives, detail))
}
