//! Types and utilities shared by all kvraft crates.
//!
//! The core crates `raft`, `store` and `kv` do not depend on each other. This crate defines what
//! they have in common, such as entries, log positions, record encoding and the disk trait.
//!
//! Invariants:
//! - nothing here reads a clock, uses unseeded randomness, starts a thread or touches a file;
//! - every encoding is little-endian and bounded, and decoding never panics.
//!
//! The crate deliberately contains no protocol and no file format.

mod address;
pub mod blank;
mod checksum;
mod codec;
mod disk;
mod entry;
mod escaped;
mod ids;
pub mod limits;
mod members;
mod prng;
pub mod shell;
mod table;
mod time;
pub mod units;
mod varint;

pub use address::{Address, without_credentials, without_scheme};
pub use checksum::{checksum, checksum_append, checksum_seeded, find_flipped_bit};
pub use codec::{DecodeError, Reader, Writer};
pub use disk::{Disk, DiskError, DiskErrorKind, DiskFile, write_zeroes};
pub use entry::{Entry, EntryKind, HardState, Position, Write};
pub use escaped::Escaped;
pub use ids::{
    ClientId, ClusterId, Index, LeaseId, MemberId, OpId, Revision, SessionOp, Term, Ticket,
    WriteId, id_text,
};
pub use members::{Learner, MemberInfo, MemberRole, Members, MembersDraft, MembersError, majority};
pub use prng::{Prng, mix};
pub use table::{
    CheckedRowVisitor, Checkpoint, Damage, DamagedRow, META_APPLIED, META_MEMBERS, MemoryTable,
    Records, RowVisitor, TableId, TableOp,
};
pub use time::Instant;
pub use varint::{put_varint, take_varint};
