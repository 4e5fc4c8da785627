//! Checks every server's state at every applied index, whether it got there by applying entries,
//! loading its table or installing a snapshot.
//!
//! The state hash also covers sessions, members and clocks, which the API does not show. It is
//! compared with a second `Kv` that applies the log, and never checkpoints or restarts. That
//! store's key index stays in memory, so it is also the reference for an index on disk.
//!
//! The second store's counts are compared with the model on each tick, which leaves time for a wrong
//! response to name the mistake. Every server's contents are compared with the model at the end.

use std::collections::BTreeMap;

use kvraft_base::{Index, MemberId, MemoryTable, Records, Revision};
use kvraft_kv::{Kv, Query, Stats};
use kvraft_replica::LaneId;

use super::contents::{self, contrast};
use crate::{
    checks::exemptions,
    model::State,
    types::{Counter, Rule, Violation},
    wording::{entry_name, plain},
    world::{Findings, Notice, Observer, Stage, World, as_server},
};

/// An empty table. The replayed store keeps everything in memory.
static NO_TABLE: MemoryTable = MemoryTable(BTreeMap::new());

/// Checks that a table holds exactly the records that the log retains up to the store's index.
pub(crate) fn compare_records(world: &World, kv: &Kv, table: &dyn Records) -> Result<(), String> {
    let mut replayed = Kv::new();
    for entry in world.ledger.agreed().iter().take_while(|it| it.index <= kv.applied().index) {
        replayed.apply(&NO_TABLE, entry).map_err(|error| error.to_string())?;
    }
    compare_hashes(kv, table, &replayed)
}

fn compare_hashes(kv: &Kv, table: &dyn Records, replayed: &Kv) -> Result<(), String> {
    let oldest = Query::HashKv { revision: kv.compacted().max(Revision(1)) };
    for query in [oldest, Query::Hash].map(as_server) {
        let found = kv.query(table, &query);
        let expected = replayed.query(&NO_TABLE, &query);
        if found != expected {
            return Err(format!(
                "{} returns {}, but the log gives {}",
                plain(&query),
                plain(&found),
                plain(&expected)
            ));
        }
    }
    Ok(())
}

/// A store's revision, compacted revision, number of keys and number of leases.
type Counted = (i64, i64, u64, usize);

fn counts_of(kv: &Kv) -> Counted {
    let stats = kv.stats();
    (kv.revision().0, kv.compacted().0, stats.key_count, stats.lease_count)
}

fn compare_counts(kv: &Kv, expected: Counted, source: &str) -> Result<(), String> {
    let applied = kv.applied();
    let found = counts_of(kv);
    if found == expected {
        return Ok(());
    }
    let describe = |(revision, compacted, keys, leases): Counted| {
        format!("revision {revision} (compacted to {compacted}), {keys} keys and {leases} leases")
    };
    Err(format!(
        "after {}, the data has {}, but {source} gives {}",
        entry_name(applied),
        describe(found),
        describe(expected)
    ))
}

#[derive(Debug, Default)]
pub(crate) struct States {
    replayed: Kv,
    /// The counts, the state hash and the digest of the retained records after each entry.
    digests: Vec<(Counted, u64, Option<u64>)>,
    /// The index at which each running server was last checked.
    checked: BTreeMap<MemberId, Index>,
}

impl Observer for States {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Committed(index) => self.replay(world, index, out),
            Notice::Stepped { id, lane: LaneId::Machine, .. } | Notice::Started(id) => {
                if world.servers[&id].tamper.is_none() {
                    out.record(self.check(world, id));
                }
                let lanes = world.servers.lanes(id);
                let is_expanding = lanes.is_some_and(|it| it.machine.kv().is_expanding());
                out.counts.add(Counter::TombstoneUnexpanded, u64::from(is_expanding));
                self.checked.extend(
                    world.servers.lanes(id).map(|it| (id, it.machine.kv().applied().index)),
                );
            }
            Notice::Tick => {
                let State { revision, compacted, key_count, leases, .. } =
                    world.ledger.model.newest();
                let compared = compare_counts(
                    &self.replayed,
                    (*revision, *compacted, *key_count, leases.len()),
                    "the model",
                );
                out.require(Rule::StateIsReplayed, compared);
            }
            Notice::Ended(id) => _ = self.checked.remove(&id),
            Notice::Stage(Stage::Verdict) => {
                for id in world.members_in_use() {
                    if let Err(detail) = self.check_contents(world, id, out) {
                        out.fail(Rule::StateIsReplayed, format!("server {id} {detail}"));
                    }
                }
            }
            _ => {}
        }
    }
}

impl States {
    pub(crate) fn stats(&self) -> Stats {
        self.replayed.stats()
    }

    fn replay(&mut self, world: &World, index: Index, out: &mut Findings) {
        let entry = world.ledger.committed_entry(index).expect("the entry is committed");
        if let Err(error) = self.replayed.apply(&NO_TABLE, entry) {
            out.fail(Rule::StateIsReplayed, format!("entry {index} cannot be applied: {error}"));
        }
        self.digests.push((
            counts_of(&self.replayed),
            self.replayed.state_hash(),
            self.replayed.retained_digest(),
        ));
        let key_count = world.ledger.model.newest().key_count;
        out.counts.add(Counter::ManyKeys, u64::from(key_count > 64));
        out.counts.add(Counter::VeryManyKeys, u64::from(key_count > 1_024));
    }

    /// Checks a running server's applied state.
    pub(crate) fn check(&self, world: &World, id: MemberId) -> Result<(), Violation> {
        let Some(lanes) = world.servers.lanes(id).filter(|it| !it.machine.is_loading()) else {
            return Ok(());
        };
        let kv = lanes.machine.kv();
        let model = &world.ledger.model;
        let wrong =
            |check, detail: String| Err(Violation::new(check, format!("server {id}: {detail}")));
        let applied = kv.applied();
        let Some(state) = model.at(applied.index) else {
            return wrong(
                Rule::StateIsReplayed,
                format!("applied {}, which is not committed", entry_name(applied)),
            );
        };
        if kv.cluster_version() != state.version {
            let detail = format!(
                "cluster version {} at {applied}, expected {}",
                kv.cluster_version(),
                state.version
            );
            return wrong(Rule::VersionsAreSupported, detail);
        }
        if !state.quotas.is_empty() && self.checked.get(&id) != Some(&applied.index) {
            let found: Vec<_> =
                kv.quotas().iter().map(|(prefix, it)| (prefix.clone(), it)).collect();
            let expected = model.quotas(state);
            if found != expected {
                return wrong(
                    Rule::QuotasHold,
                    format!("lists quotas at {applied} {}", contrast(&found, &expected)),
                );
            }
        }
        self.compare(kv).or_else(|detail| wrong(Rule::StateIsReplayed, detail))
    }

    /// Checks a store at a committed index, without reading its table.
    pub(crate) fn compare(&self, kv: &Kv) -> Result<(), String> {
        let applied = kv.applied();
        let slot = usize::try_from(applied.index.0).ok().and_then(|it| it.checked_sub(1));
        let Some(&(counts, hash, retained)) = slot.map(|slot| &self.digests[slot]) else {
            return Ok(());
        };
        compare_counts(kv, counts, "replaying the log")?;
        contents::check_unfinished_changes(kv)?;
        if kv.retained_digest().is_some_and(|found| Some(found) != retained) {
            return Err(format!(
                "after {}, the stored history of keys differs from a replay of the log",
                entry_name(applied)
            ));
        }
        // The hash covers all earlier changes, and is checked in the step that ends the expansion.
        if kv.is_expanding() {
            return Ok(());
        }
        match kv.state_hash() {
            found if found == hash => Ok(()),
            found => Err(format!(
                "after {}, the data differs from a replay of the log: its hash is {found:016x}, \
                 not {hash:016x}",
                entry_name(applied)
            )),
        }
    }

    fn check_contents(
        &self,
        world: &World,
        id: MemberId,
        out: &mut Findings,
    ) -> Result<(), String> {
        let server = &world.servers[&id];
        let model = &world.ledger.model;
        let Some(lanes) = &server.lanes else { return Ok(()) };
        let kv = lanes.machine.kv();
        let table = lanes.machine.reader();
        // This check reads the disk without the server's repair, so mend the bad sectors that the
        // server never read. Damage that it detected must already be repaired, and a scrubber must
        // have detected all of it.
        let may_be_unread = server.is_damaged && world.config.scrub_interval.is_zero();
        if may_be_unread && lanes.table.damage_status().piece_counts == [0; 3] {
            out.counts.add(exemptions::UNREAD_DAMAGE, 1);
            server.disk.mend_sectors();
        }
        if kv.is_applying() {
            return Ok(());
        }
        let Some(state) = model.at(kv.applied().index) else { return Ok(()) };
        contents::compare(kv, table, model, state)?;
        if kv.is_index_on_disk() && !kv.is_expanding() && kv.applied() == self.replayed.applied() {
            compare_hashes(kv, table, &self.replayed)?;
        }
        Ok(())
    }
}
