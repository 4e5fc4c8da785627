//! Receives snapshots, and installs them in place of the table.
//!
//! Invariants:
//! - at most one snapshot is being received, and a newer one replaces it;
//! - chunks are imported strictly in order, and at most one send window of early chunks is
//!   buffered;
//! - an out-of-order chunk is acknowledged with the last imported sequence number, and a duplicate
//!   with its own sequence number. If the sender never fills the gap, the transfer restarts;
//! - a received table replaces the old one only on the node's request, durably, and only if
//!   its content is a valid state;
//! - damaged tables are deleted before an install only if a snapshot has not fitted beside them,
//!   and a voter has since reported a verified table that fits in their place.

mod incoming;

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Damage, Index, Instant, MemberId, Position, Term};
use kvraft_kv::{Kv, StateError, Versions};
use kvraft_store::{Import, ImportError, Replacement, ReservedDisk, Table, TableError};

use self::incoming::{ImportBackoff, Incoming};
use super::{sender::SnapshotSender, storage::Storage};
use crate::{
    budget::Purpose,
    messages::{Fatal, LaneOutput, NodeIn, SnapshotChunk},
};

/// How long the records of an interrupted transfer are kept.
const SUSPENSION_TIME_MAX: Duration = Duration::from_secs(3600);

/// The records of an interrupted transfer, which are kept on disk for the next one. After a start,
/// they may also be other segments that the table does not list.
#[derive(Clone, Copy, Debug, Default)]
struct Suspended {
    /// The interrupted snapshot's log index, if known. Once the table has applied this index, the
    /// kept records are obsolete.
    index: Option<Index>,
    /// When the kept records expire. After a restart, it is `None` until the lane's first step.
    until: Option<Instant>,
    /// The proof that a peer has these records. `None` after a restart, until a chunk arrives.
    replacement: Option<Replacement>,
}

#[derive(Debug, Default)]
pub(super) struct SnapshotReceiver {
    incoming: Option<Incoming>,
    /// The records kept from an interrupted transfer. Always `None` while `incoming` is set.
    suspended: Option<Suspended>,
    /// Set if the last incoming snapshot did not fit on the disk.
    import_backoff: Option<ImportBackoff>,
    /// Whether the last chunk was dropped for lack of space.
    has_dropped_chunk: bool,
    /// The size of a peer's table that has ended a backoff since the last install.
    retried_bytes: Option<u64>,
    /// Why the last invalid snapshot was rejected. Kept until the owner takes it for logging.
    rejection: Option<Damage>,
}

impl SnapshotReceiver {
    pub(super) fn new(table: &Table) -> Self {
        let suspended = table.has_leftovers().then(Suspended::default);
        Self { suspended, ..Self::default() }
    }

    pub(super) fn is_receiving(&self) -> bool {
        self.incoming.is_some()
    }

    /// Whether the disk holds a part of a snapshot.
    pub(super) fn has_import(&self) -> bool {
        self.incoming.is_some() || self.suspended.is_some()
    }

    /// Whether the server needs a snapshot for which it has no space.
    pub(super) fn lacks_space(&self) -> bool {
        self.has_dropped_chunk
    }

    /// Ends the backoff and returns true if a chunk was dropped, and a snapshot of `table_bytes` now
    /// fits. The size is an estimate, so each further retry requires a smaller one.
    pub(super) fn retry_if_fitting(&mut self, storage: &Storage, table_bytes: u64) -> bool {
        let is_new = self.retried_bytes.is_none_or(|it| table_bytes < it);
        let fits = self.has_dropped_chunk
            && is_new
            && (storage.budget().fits(Purpose::Snapshot, table_bytes)
                || storage.fits_without_damaged(table_bytes));
        if fits {
            self.import_backoff = None;
            self.has_dropped_chunk = false;
            self.retried_bytes = Some(table_bytes);
        }
        fits
    }

    pub(super) fn take_rejection(&mut self) -> Option<Damage> {
        self.rejection.take()
    }

    /// Ends the import, and keeps its records if the next transfer can use them.
    pub(super) fn suspend_incoming(&mut self, now: Instant) -> Result<(), Fatal> {
        self.has_dropped_chunk = false;
        let Some(Incoming { import, position, proof, .. }) = self.incoming.take() else {
            return Ok(());
        };
        let index = Some(position.index);
        let until = Some(now + SUSPENSION_TIME_MAX);
        let suspended = Suspended { index, until, replacement: Some(proof) };
        self.suspended = import.suspend()?.then_some(suspended);
        Ok(())
    }

    /// Removes the records of an interrupted transfer if they are obsolete or their space is
    /// needed.
    pub(super) fn expire_suspended(
        &mut self,
        storage: &Storage,
        now: Instant,
    ) -> Result<(), Fatal> {
        let Some(suspended) = &mut self.suspended else { return Ok(()) };
        assert!(self.incoming.is_none(), "an import in progress keeps its segments");
        let is_expired = *suspended.until.get_or_insert(now + SUSPENSION_TIME_MAX) <= now;
        let is_overtaken =
            suspended.index.is_some_and(|index| index <= storage.table.applied().index);
        if (is_expired || is_overtaken || !storage.budget().allows(Purpose::Optional))
            && let Some(proof) = suspended.replacement.or_else(|| storage.replacement())
        {
            self.suspended = None;
            storage.table.remove_unlisted_segments(proof).map_err(TableError::from)?;
        }
        Ok(())
    }

    pub(super) fn on_chunk(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        from: MemberId,
        chunk: SnapshotChunk,
        received_at: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let position = chunk.position;
        let proof = Replacement::by_snapshot(position, storage.checkpointed());
        let Some(proof) = proof.or_else(|| self.incoming.as_ref().map(|it| it.proof)) else {
            // The table has overtaken this snapshot.
            out.push(LaneOutput::Node(NodeIn::ImportUnknown { from, position }));
            return Ok(());
        };
        if let Some(suspended) = &mut self.suspended {
            suspended.replacement = Some(proof);
        }
        if chunk.seq == 0 {
            self.make_room(storage, proof)?;
        }
        // Without disk space, drop the chunk silently. The sender times out and retries later.
        if !storage.budget().allows(Purpose::Snapshot) {
            return self.refuse_incoming(now);
        }
        self.has_dropped_chunk = self.incoming.is_none()
            && self.import_backoff.is_some_and(|backoff| backoff.is_active(now, &*storage.disk));
        if self.has_dropped_chunk {
            return Ok(());
        }
        let is_restarted = self.incoming.as_ref().is_some_and(|it| it.is_restarted(received_at));
        if chunk.seq == 0
            && (is_restarted || !self.receives(from, chunk.term, position))
            && !self.begin_incoming(storage, now, from, &chunk, proof)?
        {
            return Ok(());
        }
        if self.incoming.is_none() {
            out.push(LaneOutput::Node(NodeIn::ImportUnknown { from, position }));
            return Ok(());
        }
        if !self.receives(from, chunk.term, position) {
            return Ok(()); // The chunk belongs to a superseded snapshot.
        }
        let Some(incoming) = self.incoming.as_mut() else {
            return Ok(());
        };
        incoming.on_arrival(chunk.seq, received_at);
        if incoming.is_stuck() {
            out.push(LaneOutput::Node(NodeIn::ImportUnknown { from, position }));
            return self.suspend_incoming(now);
        }
        let answer = match incoming.take(chunk.seq, chunk.bytes) {
            Ok(answer) => answer,
            // The records from an earlier transfer are damaged. The sender starts over.
            Err(ImportError::Table(TableError::Damage(damage))) if is_unreadable(&damage) => {
                self.rejection = Some(damage);
                return self.abandon_incoming();
            }
            Err(error @ ImportError::Table(_)) if !error.is_out_of_space() => {
                return Err(error.into()); // The local disk failed.
            }
            Err(ImportError::Table(_)) => return self.refuse_incoming(now),
            Err(_) => {
                // The chunk is invalid or was corrupted in transit. The sender starts over.
                return self.abandon_incoming();
            }
        };
        for seq in incoming.held_seq().into_iter().chain(answer) {
            out.push(LaneOutput::Node(NodeIn::ImportTaken { from, position, seq }));
        }
        if incoming.complete {
            let term = incoming.term;
            out.push(LaneOutput::Node(NodeIn::ImportReady { from, term, position }));
        }
        Ok(())
    }

    /// Deletes the damaged tables if a retried snapshot is known to fit in their place. Otherwise
    /// they stay, because a server that cannot catch up is useful only for salvage.
    fn make_room(&mut self, storage: &mut Storage, proof: Replacement) -> Result<(), Damage> {
        if let Some(table_bytes) = self.retried_bytes
            && !storage.set_aside.is_empty()
            && storage.fits_without_damaged(table_bytes)
        {
            storage.set_aside.remove_all(&*storage.disk, proof)?;
            self.import_backoff = None;
        }
        Ok(())
    }

    /// Starts an import. Returns false if the disk is full.
    fn begin_incoming(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        from: MemberId,
        first: &SnapshotChunk,
        proof: Replacement,
    ) -> Result<bool, Fatal> {
        self.suspend_incoming(now)?;
        storage.rewriting.abandon()?;
        // The import would reuse the number of a deleted segment, whose restoration would then
        // overwrite the import's file.
        while storage.table.restore_segment()? {}
        if !storage.table.detached_segments().is_empty() {
            return Ok(false);
        }
        let free_bytes = storage.disk.free_bytes().unwrap_or(u64::MAX);
        let start = (first.position, &first.bytes);
        self.suspended = None;
        let import = match Import::begin_or_resume(
            &*storage.disk,
            &storage.options,
            &storage.table,
            start,
        ) {
            Err(error) if ImportError::from(error.clone()).is_out_of_space() => {
                storage.table.remove_unlisted_segments(proof).map_err(TableError::from)?;
                self.import_backoff = Some(ImportBackoff::new(now, free_bytes));
                return Ok(false);
            }
            begun => begun?,
        };
        assert!(!storage.rewriting.is_running(), "a rewrite and an import share one file name");
        self.import_backoff = None;
        self.incoming = Some(Incoming {
            from,
            term: first.term,
            position: first.position,
            proof,
            import,
            free_bytes,
            next_seq: 0,
            received_at: now,
            last_seq: 0,
            repeat_count: 0,
            early: BTreeMap::new(),
            complete: false,
        });
        Ok(true)
    }

    /// Abandons the import for lack of space. The sender is not notified, because it would restart
    /// the transfer immediately.
    fn refuse_incoming(&mut self, now: Instant) -> Result<(), Fatal> {
        self.has_dropped_chunk = true;
        if let Some(incoming) = &self.incoming {
            self.import_backoff = Some(ImportBackoff::new(now, incoming.free_bytes));
        }
        self.abandon_incoming()
    }

    fn abandon_incoming(&mut self) -> Result<(), Fatal> {
        let Some(incoming) = self.incoming.take() else { return Ok(()) };
        Ok(incoming.import.abandon()?)
    }

    fn receives(&self, from: MemberId, term: Term, position: Position) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| {
            incoming.from == from && incoming.term == term && incoming.position == position
        })
    }

    /// Replaces the table with the received one, and returns its state. Returns `None` if the
    /// snapshot is refused, in which case the table is unchanged.
    pub(super) fn install(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        position: Position,
        keeps_log: bool,
        sender: &mut SnapshotSender,
    ) -> Result<Option<Box<Kv>>, Fatal> {
        let is_ready = |it: &mut Incoming| it.position == position && it.complete;
        let Some(incoming) = self.incoming.take_if(is_ready) else {
            // A newer snapshot started to arrive between `ImportReady` and `Install`.
            return Ok(None);
        };
        let backoff = ImportBackoff::new(now, incoming.free_bytes);
        assert!(
            storage.table.applied().index < position.index,
            "an older snapshot never replaces newer state"
        );
        let mut import = incoming.import;
        // Load the state before replacing anything, because loading validates every row. It is
        // slow, so it runs on this lane.
        let kv = match load_state(&mut import, storage.versions) {
            Ok(kv) => Box::new(kv),
            Err(error) => {
                match error {
                    StateError::Damage(Damage::Disk(error)) if error.is_out_of_space() => {
                        self.import_backoff = Some(backoff);
                    }
                    StateError::Damage(defect) if is_unreadable(&defect) => {
                        self.rejection = Some(defect);
                    }
                    fatal => return Err(fatal.into()),
                }
                import.abandon()?;
                return Ok(None);
            }
        };
        sender.close_all(); // Their views reference the table that is being replaced.
        let installed = if keeps_log { import.install_keeping_log() } else { import.install() };
        match installed {
            Ok(()) => {}
            Err(error @ ImportError::Table(_)) if !error.is_out_of_space() => {
                return Err(error.into());
            }
            Err(error) => {
                // The snapshot is invalid or the disk is full. Nothing has been replaced yet.
                self.import_backoff = error.is_out_of_space().then_some(backoff);
                return Ok(None);
            }
        }
        storage.table.set_replaced();
        storage.table = Table::open(&ReservedDisk::new(&*storage.disk), &storage.options)?;
        storage.table.remove_unlisted_segments(incoming.proof).map_err(TableError::from)?;
        storage.awaits_snapshot = false;
        storage.rewriting.on_snapshot_installed();
        self.retried_bytes = None;
        assert_eq!(
            storage.table.applied(),
            position,
            "the installed table has the expected position"
        );
        Ok(Some(kv))
    }
}

/// Whether an import's data is corrupt or on a bad sector. Such an import must be discarded: after
/// an exit, the next transfer would resume from it and fail again.
fn is_unreadable(damage: &Damage) -> bool {
    match damage {
        Damage::Lost { .. } => true,
        Damage::Disk(error) => error.is_read_failure(),
    }
}

/// Loads the state of a fully received snapshot, and checks that it is at the announced position.
fn load_state(import: &mut Import, versions: Versions) -> Result<Kv, StateError> {
    let kv = Kv::load(&import.rows()?, versions)?;
    if kv.applied() != import.position() {
        let detail =
            format!("its rows are at position {}, expected {}", kv.applied(), import.position());
        return Err(Damage::Lost { what: "snapshot".to_owned(), detail }.into());
    }
    Ok(kv)
}
