//! Starts a journal and a table on a copy of a disk at the end of a run, and exposes them to an
//! event that plans seldom or never produce. Nothing else happens meanwhile, so the expected
//! reaction is exact.
//!
//! Not covered: disks that still hold damaged files.

use std::time::Duration;

use kvraft_base::{Disk as _, Index, MemberId, Prng, Term};
use kvraft_replica::{
    JournalCheck, JournalIn, LaneOutput, MachineIn, NodeIn, Now, OpenOptions, Replica,
    SNAPSHOT_CHUNK_BYTES, TableIn,
};
use kvraft_simdisk::SimDisk;
use kvraft_store::RetentionBounds;

use super::{
    Tried,
    backups::check_backup,
    cut_power,
    recovery::try_recovery,
    salvage::{try_placeholders, try_salvage},
    table_trials::{LOG_SIZE_BYTES_MAX, can_try, check_table, is_log_short},
};
use crate::{
    checks::{
        consensus::flow_control::INITIAL_CHUNK_COUNT_MAX, exemptions, storage::durability::loss,
    },
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Notice, Observer, Server, Stage, World, has_table_damage, segments},
};

/// The most steps that the lanes may take to become idle.
const STEP_COUNT_MAX: usize = 10_000;

/// The number of snapshot chunks that a trial acknowledges. The window stays below its maximum.
const CHUNK_COUNT: u64 = 12;

type Scenario = (&'static str, fn(&mut Trial<'_>) -> Tried);

const SCENARIOS: [Scenario; 5] = [
    ("an unverified table", release_before_verification),
    ("deleted files", delete_files),
    ("a withdrawn discard", withdraw_discard),
    ("a lossy snapshot transfer", send_snapshot),
    ("a replaced table", remove_replaced_table),
];

#[derive(Debug, Default)]
pub(crate) struct StorageTrials;

impl Observer for StorageTrials {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let Notice::Stage(Stage::Verdict) = notice else { return };
        if !out.counts.add_if(exemptions::LONG_LOG, !is_log_short(world))
            && let Err(error) =
                try_placeholders(world.ledger.agreed(), &mut world.root.fork("placeholders"))
        {
            out.fail(Rule::SalvageKeepsIntactData, error.to_string());
        }
        let mut prng = world.root.fork("storage trials");
        let mut ids = world.members_in_use();
        ids.retain(|id| is_intact(&world.servers[id]));
        let Some(&id) = prng.pick(&ids) else { return };
        let is_small = world.ledger.size_bytes <= LOG_SIZE_BYTES_MAX;
        if out.counts.add_if(Counter::DiskSalvaged, is_small)
            && let Err(error) = try_salvage(world, &world.servers[&id], &mut prng)
        {
            out.fail(Rule::SalvageKeepsIntactData, format!("server {id}: {error}"));
        }
        if can_try(world, &world.servers[&id]) {
            let command = if prng.chance(1, 2) { try_recovery } else { check_backup };
            if let Err(error) = command(world, &world.servers[&id], &mut prng, out) {
                out.fail(
                    Rule::BackupIsWhole,
                    format!("server {id}, in an offline command: {error}"),
                );
            }
            let scenario = prng.one_of(&SCENARIOS);
            run(world, id, scenario, prng, out);
        }
    }
}

pub(super) fn is_intact(server: &Server) -> bool {
    let has_set_aside = server.disk.paths().iter().any(|path| path.contains(".damaged"));
    !(server.lacks_data()
        || server.has_flipped_records
        || has_table_damage(&server.disk)
        || has_set_aside)
}

fn run(world: &World, id: MemberId, (name, scenario): Scenario, prng: Prng, out: &mut Findings) {
    let server = &world.servers[&id];
    let mut options = world.open_options(id, 0);
    options.integrity.scrub_interval = None;
    options.snapshot_chunk_bytes = SNAPSHOT_CHUNK_BYTES;
    // The copy has unlimited space, so no automatic rewrite is due.
    options.store.reserve_size_bytes = 0;
    options.store.rewrite_from_bytes = u64::MAX;
    let disk = server.copy_disk();
    let now = server.now(world.now);
    drop(disk.remove("probe"));
    out.counts.add(Counter::StorageTrial, 1);
    if let Err(error) = scenario(&mut Trial { world, prng, disk, options, now }) {
        let detail = format!("server {id}, with {name}: {error}");
        out.fail(Rule::StorageHandlesRareEvents, detail);
    }
}

struct Trial<'a> {
    world: &'a World,
    prng: Prng,
    disk: SimDisk,
    options: OpenOptions,
    now: Now,
}

impl Trial<'_> {
    fn open(&self) -> Tried<Replica> {
        Ok(kvraft_replica::open(&self.disk, self.options.clone(), self.now)?)
    }

    /// Steps journal and table until both are idle. Returns their outputs for the other lanes.
    fn settle(
        &self,
        Replica { journal, table, inboxes, .. }: &mut Replica,
    ) -> Tried<Vec<LaneOutput>> {
        let mut others = Vec::new();
        for _ in 0..STEP_COUNT_MAX {
            let mut outputs = Vec::new();
            journal.step(self.now, &mut inboxes.journal, &mut outputs);
            table.step(self.now, &mut inboxes.table, &mut outputs);
            if outputs.is_empty() {
                return Ok(others);
            }
            for output in outputs {
                match output {
                    LaneOutput::Journal(input) => inboxes.journal.push(input),
                    LaneOutput::Table(input) => inboxes.table.push(input),
                    LaneOutput::Fatal(fatal) => return Err(format!("it exits: {fatal}").into()),
                    other => others.push(other),
                }
            }
        }
        Err("its background work does not end".into())
    }

    /// Cuts the power, and checks that the log, the vote and the table are unchanged.
    fn check_restart(&mut self, replica: Replica) -> Tried {
        let before = replica.node.raft().own_status();
        let applied = replica.table.checkpointed();
        let disk = cut_power(&self.disk, &mut self.prng);
        drop(replica);
        let opened = kvraft_store::open(&disk, &self.options.store, None)?;
        let recovered = opened.recovered;
        let expected = (before.last, before.term, before.vote);
        loss(&recovered.notes).map_or(Ok(()), |note| Err(note.to_string()))?;
        let found = (recovered.last, recovered.hard_state.term, recovered.hard_state.vote);
        if found != expected {
            return Err(format!("it recovers {}, not {}", plain(&found), plain(&expected)).into());
        }
        Ok(check_table(self.world, &disk, opened.table, applied)?)
    }
}

/// Another program deletes files. The server must restore them, and rewrite only a deleted table.
fn delete_files(trial: &mut Trial<'_>) -> Tried {
    let mut replica = trial.open()?;
    let mut paths = trial.disk.paths();
    let one_in = trial.prng.one_of(&[1, 2, 8]);
    paths.retain(|_| trial.prng.chance(1, one_in));
    paths.iter().try_for_each(|path| trial.disk.remove(path))?;
    trial.now.instant = trial.now.instant + Duration::from_secs(600);
    let is_move = |it: &LaneOutput| matches!(it, LaneOutput::Machine(MachineIn::Moved(_)));
    if trial.settle(&mut replica)?.iter().any(is_move) && !paths.iter().any(|it| it == "table") {
        return Err("it rewrites its table without a cause".into());
    }
    trial
        .check_restart(replica)
        .map_err(|error| format!("{error}; deleted: {}", plain(&paths)).into())
}

/// The journal is released for a discard that is no longer needed or permitted.
fn withdraw_discard(trial: &mut Trial<'_>) -> Tried {
    let mut replica = trial.open()?;
    replica.inboxes.journal.push(JournalIn::Check(JournalCheck::ReleaseForDiscard));
    trial.settle(&mut replica)?;
    trial.check_restart(replica)
}

/// Each prompt acknowledgement must widen the window by one chunk, and its first duplicate must
/// cause a retransmission. The window must be refilled once a quarter of it, or 8 chunks, are free.
fn send_snapshot(trial: &mut Trial<'_>) -> Tried {
    trial.options.snapshot_chunk_bytes = 64;
    let mut replica = trial.open()?;
    let to = MemberId(u64::MAX);
    let position = replica.machine.kv().applied();
    let mut step = |input| {
        let mut outputs = Vec::new();
        replica.table.step(trial.now, &mut vec![input], &mut outputs);
        let seqs = outputs.into_iter().filter_map(|output| match output {
            LaneOutput::Node(NodeIn::SnapshotChunk { chunk, .. }) => Some(chunk.seq),
            _ => None,
        });
        seqs.collect::<Vec<_>>()
    };
    let mut sent_count = step(TableIn::Export { to, term: Term(1) }).len() as u64;
    let mut has_ended = sent_count < INITIAL_CHUNK_COUNT_MAX as u64;
    for seq in 0..CHUNK_COUNT {
        let [new, resent, again] =
            [(); 3].map(|()| step(TableIn::ExportTaken { to, position, seq }));
        let window = INITIAL_CHUNK_COUNT_MAX as u64 + seq + 1;
        let window_end = seq + 1 + window;
        let is_due = !has_ended && window_end - sent_count >= (window / 4).min(8);
        let burst = if is_due { Vec::from_iter(sent_count..window_end) } else { Vec::new() };
        let is_next = burst.starts_with(&new);
        // Only the end of the snapshot shortens a burst.
        has_ended |= new.len() < burst.len();
        sent_count += new.len() as u64;
        let lost = (sent_count > seq + 2).then_some(seq + 1);
        if !is_next || resent != lost.as_slice() || !again.is_empty() {
            let sent = [new, resent, again];
            return Err(
                format!("three acknowledgements of chunk {seq} release {}", plain(&sent)).into()
            );
        }
    }
    // Detach the disk, because dropping a table would write to it.
    trial.disk.sever();
    Ok(())
}

/// A damaged table has been replaced, and space is short. None of its files may remain.
fn remove_replaced_table(trial: &mut Trial<'_>) -> Tried {
    trial.disk.create_dir("records")?;
    let paths = ["table.damaged", "table.damaged.2", "records/0000000000000001.damaged"];
    paths.iter().try_for_each(|path| trial.disk.create(path).map(drop))?;
    let reserve_bytes = 16 << 20;
    trial.options.store.reserve_size_bytes = reserve_bytes;
    // The start shrinks a larger reserve file, which frees space.
    let freed_bytes =
        trial.disk.peek_size("reserve").unwrap_or(0).saturating_sub(reserve_bytes / 4);
    trial.disk.set_capacity(Some(trial.disk.size_bytes() - freed_bytes + reserve_bytes));
    let mut replica = trial.open()?;
    trial.settle(&mut replica)?;
    if let Some(path) = paths.iter().find(|path| trial.disk.peek_size(path).is_some()) {
        return Err(format!("{path} remains").into());
    }
    trial.check_restart(replica)
}

/// The table lane is too busy to verify its table. A whole log must stay, because it may be the
/// only intact copy.
fn release_before_verification(trial: &mut Trial<'_>) -> Tried {
    let entries = kvraft_store::salvage(&trial.disk)?.entries;
    let is_whole = entries.first().is_some_and(|entry| entry.index == Index(1));
    let mut replica = trial.open()?;
    let checkpointed = replica.table.checkpointed();
    let oldest = segments(&trial.disk).first().cloned();
    for is_scarce in [false, false, true] {
        let needs = RetentionBounds { after: checkpointed, useful_after: checkpointed, is_scarce };
        let release = JournalIn::Release { needs, lagging_match: None, checkpointed };
        replica.journal.step(trial.now, &mut vec![release], &mut Vec::new());
    }
    if is_whole && segments(&trial.disk).first() != oldest.as_ref() {
        return Err("it releases the start of its log".into());
    }
    trial.check_restart(replica)
}
