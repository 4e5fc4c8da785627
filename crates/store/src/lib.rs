//! Durable storage for the state that must survive a power loss.
//!
//! Consensus makes promises ("I voted for 3", "I have entry 17") that must survive a crash, but a
//! disk can lose, tear and corrupt writes. All IO goes through [`kvraft_base::Disk`], so the server
//! and the simulator run the same code, including recovery in [`open`].
//!
//! A data directory contains:
//! - `identity`: the member, the cluster and the format version;
//! - `journal/`: the log and the hard state, in checksummed segments ([`Journal`]);
//! - `table`: the state as of the last checkpoint, a redb database behind per-block checksums
//!   ([`Table`]);
//! - `records/`: the values of the table's records, in append-only segments;
//! - `peers`: the data directory ids of known peers;
//! - `reserve`: space for the table's pending writes, and for recovery from a full disk;
//! - `probe`: a marker, while space is short under a quota of the file system ([`ProbedDisk`]);
//! - `install`: the position of a received snapshot, while it replaces the table and the journal;
//! - `restore`: a marker, while a new directory is populated with rows ([`RestoreWriter`]);
//! - `refound`: the new identity, while the directory is converted to a new cluster
//!   ([`form_new_cluster`]);
//! - `table.part`: an incoming snapshot, which is kept if the transfer is interrupted;
//! - `table.rebuild`: a marker, once damage was detected in the table;
//! - `table.unreadable`: the location of a failed read of the table, until a start repeats it;
//! - `table.damaged`, `records/*.damaged`: a table that a rebuild has replaced ([`SetAside`]).
//!
//! Invariants:
//! - every byte that is used is covered by a checksum that is seeded with its location or stored
//!   elsewhere;
//! - a torn tail may be truncated, but a damaged acknowledged entry may not: the recovered log then
//!   ends before the damage, and [`Recovered::attested`] or [`Journal::lost_tail`] reports that;
//! - a file that is bound to another data directory is never used ([`check_bindings`]);
//! - a start that is refused changes no file;
//! - a table or segment that may hold acknowledged data is destroyed only with a [`Replacement`];
//! - a new file is written under a temporary name, synced and renamed, and then its directory is
//!   synced. Syncs that need no order among them share one [`kvraft_base::Disk::sync_together`];
//! - after a failed write or sync, the object rejects all further use and the process must exit.
//!
//! The crate deliberately has no threads and no clock, and treats entries and rows as opaque.

mod directory;
mod error;
mod journal;
mod note;
mod offline;
mod options;
mod recovery;
mod space;
mod table;

pub use directory::{
    identity::{Identity, is_formatted, read_identity},
    peers::Directories,
    replacement::Replacement,
    restore::{RESTORE_MARKER_PATH, refuse_unfinished},
    unreadable::is_table_unreadable,
};
pub use error::{ImportError, OpenError, TableError};
pub use journal::{Journal, JournalFindings, LAGGING_RETENTION_FACTOR, LostTail, RetentionBounds};
pub use note::Note;
pub use offline::{
    copy::{claim_state, is_state_file, state_files},
    dump::{DumpItem, dump},
    format::{clear_for_new_member, format, format_for_start, reformat},
    new_cluster::form_new_cluster,
    owner_evidence::OwnerEvidence,
    ownership::{
        LOCK_SIZE_BYTES_MAX, Signature, check_bindings, is_journal_name, is_lock_text,
        is_records_name,
    },
    restore::{LOST_AND_FOUND, RestoreWriter},
    salvage::{Salvaged, salvage},
};
pub use options::Options;
pub use recovery::{
    inspect::{Inspection, inspect, inspect_damaged},
    open::{Opened, Recovered, open},
};
pub use space::{
    probe::ProbedDisk,
    reserve::{ReservedDisk, SpaceMonitor, make_room, reserved_bytes},
};
pub use table::{
    BlockFindings, BlockScan, CleaningGoal, CopiedPages, DamagedRecord, Export, Import, Loss,
    Rewrite, RowChange, SalvagedTable, SetAside, Space, Table, TableReader, TableView, Verified,
    is_record_damage,
};
