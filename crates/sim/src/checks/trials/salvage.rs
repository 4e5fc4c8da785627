//! Salvages a copy of a disk at the end of some runs, first as it is and then with a flipped bit in
//! a record segment. Salvage parses the table's file itself, so its result is compared with the
//! normal reader's.
//!
//! Salvage must return no wrong row or entry, and must report a loss if a row is missing. It
//! must also apply the accepted writes of the log to a table that has lost leases and sessions.
//!
//! Not covered: disks that still hold damaged files.

use std::{collections::BTreeSet, ops::ControlFlow};

use kvraft_base::{Damage, Disk as _, Entry, Index, MemoryTable, Prng, Records, TableId};
use kvraft_kv::Kv;
use kvraft_simdisk::SimDisk;
use kvraft_store::{Options, Table, salvage};

use super::Tried;
use crate::{
    wording::brief,
    world::{Server, World, record_segments, segments},
};

type Rows = BTreeSet<(TableId, Vec<u8>, Vec<u8>)>;

pub(super) fn try_salvage(world: &World, server: &Server, prng: &mut Prng) -> Tried {
    let [reference, disk] = [(); 2].map(|()| server.copy_disk());
    [&reference, &disk].into_iter().for_each(SimDisk::mend);
    let table = Table::open(&reference, &Options::default())?;
    let rows = rows_of(&table.reader());
    let applied = table.applied().index;
    // Detach the disk, because dropping a table would write to it.
    reference.sever();
    let rows = rows?;

    let found = salvage(&disk)?;
    found.log_problem.map_or(Ok(()), Err)?;
    let is_whole_log = found.entries.first().is_some_and(|entry| entry.index == Index(1));
    let base = if is_whole_log { 0 } else { applied.0 };
    let last = world.ledger.durable(server.id).last();
    let expected = world.ledger.agreed().iter().skip_while(|entry| entry.index.0 <= base);
    let differs = found.entries.iter().zip(expected).any(|(found, expected)| found != expected);
    if base + (found.entries.len() as u64) < last.index.0
        || (differs && world.ledger.is_committed_at(last))
    {
        return Err(
            format!("the entries after {base} are not those of the log up to {last}").into()
        );
    }
    if applied == Index::ZERO {
        return Ok(());
    }
    // Salvage would prefer a whole log to the table.
    segments(&disk).iter().try_for_each(|path| disk.remove(path))?;
    compare(&disk, &rows, false)?;
    let Some(path) = prng.pick(&record_segments(&disk)).cloned() else { return Ok(()) };
    let offset = prng.below(disk.peek_size(&path).unwrap_or(0).max(1));
    compare(&disk, &rows, disk.damage(&path, offset, 1))
}

/// Splits the log into short parts, and salvages each on the table that precedes it. In a long
/// part, one use of a lease or session would create the placeholder for all others.
pub(super) fn try_placeholders(log: &[Entry], prng: &mut Prng) -> Tried {
    let mut table = MemoryTable::default();
    let mut intact = Kv::new();
    for part in log.chunks(prng.one_of(&[8, 16, 100])) {
        salvage_part(&mut intact, &table, part, prng)?;
        let pending = intact.pending_checkpoint(usize::MAX).ok_or("no checkpoint")?;
        table.commit(pending.checkpoint());
        intact.on_checkpointed(intact.applied());
    }
    Ok(())
}

/// Applies entries to `intact`, and to a copy of its table that has lost leases and sessions.
fn salvage_part(intact: &mut Kv, table: &MemoryTable, part: &[Entry], prng: &mut Prng) -> Tried {
    let damaged_tables = BTreeSet::from([TableId::Leases, TableId::Sessions]);
    let mut damaged = MemoryTable(table.0.clone());
    damaged.0.retain(|(id, _), _| !damaged_tables.contains(id) || prng.chance(1, 4));
    let mut salvaged = Kv::load_salvaged(&damaged, &damaged_tables, part)?;
    let mut is_comparable = true;
    for entry in part {
        let expected = intact.apply(table, entry)?;
        let found = salvaged.apply(&damaged, entry)?;
        // A salvage may execute a rejected or retried request, so later ones are not comparable.
        if found != expected
            && expected.as_ref().is_some_and(|it| it.result.is_err() || it.duplicate)
        {
            is_comparable = false;
        }
        if is_comparable && salvaged.revision() != intact.revision() {
            let index = entry.index;
            let change = format!("from {} to {}", brief(&expected), brief(&found));
            return Err(format!("lost leases or sessions change entry {index} {change}").into());
        }
    }
    Ok(())
}

fn compare(disk: &SimDisk, expected: &Rows, is_damaged: bool) -> Tried {
    let table = salvage(disk)?.table;
    let mut loss_count = 0;
    table.for_each_loss(&mut |_| loss_count += 1);
    let rows = rows_of(&table)?;
    let wrong = rows.difference(expected).count();
    let missing = expected.difference(&rows).count();
    if wrong == 0 && if loss_count == 0 { missing == 0 } else { is_damaged } {
        return Ok(());
    }
    let state = if is_damaged { "a damaged" } else { "an intact" };
    Err(format!(
        "{state} table gives {wrong} wrong and {missing} missing rows, {loss_count} losses"
    )
    .into())
}

fn rows_of(records: &dyn Records) -> Result<Rows, Damage> {
    let mut rows = Rows::new();
    for table in TableId::ALL.into_iter().filter(|table| *table != TableId::Index) {
        records.scan(table, &[], None, &mut |key, value| {
            rows.insert((table, key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        })?;
    }
    Ok(rows)
}
