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
use crate::world::{Server, World, record_segments, segments};

type Rows = BTreeSet<(TableId, Vec<u8>, Vec<u8>)>;

pub(super) fn try_salvage(world: &World, server: &Server, prng: &mut Prng) -> Tried {
    try_placeholders(world.ledger.agreed(), &mut world.root.fork("placeholders"))?;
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

/// Checkpoints a prefix of the log, removes some leases and sessions, and applies the rest.
fn try_placeholders(log: &[Entry], prng: &mut Prng) -> Tried {
    if log.first().is_none_or(|first| first.index != Index(1)) {
        return Ok(());
    }
    let checkpointed_count = usize::try_from(prng.between(1, log.len() as u64))?;
    let (checkpointed, logged) = log.split_at(checkpointed_count);
    let empty = MemoryTable::default();
    let mut intact = Kv::new();
    for entry in checkpointed {
        intact.apply(&empty, entry)?;
    }
    let mut table = MemoryTable::default();
    table.commit(intact.pending_checkpoint(usize::MAX).ok_or("no checkpoint")?.checkpoint());
    let damaged_tables = BTreeSet::from([TableId::Leases, TableId::Sessions]);
    table.0.retain(|(id, _), _| !damaged_tables.contains(id) || prng.chance(1, 2));
    let mut salvaged = Kv::load_salvaged(&table, &damaged_tables, logged)?;
    for entry in logged {
        let expected = intact.apply(&empty, entry)?;
        let found = salvaged.apply(&table, entry)?;
        // A salvage may execute a rejected or retried request, so later ones are not comparable.
        if found != expected && expected.is_some_and(|it| it.result.is_err() || it.duplicate) {
            break;
        }
        if salvaged.revision() != intact.revision() {
            let index = entry.index;
            return Err(format!("lost leases or sessions change the write at entry {index}").into());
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
