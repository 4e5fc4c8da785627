//! Distinguishes the store's files from those of another data directory or another program.
//!
//! Invariant: no file changes.

use kvraft_base::Disk;

use crate::{
    directory::{
        binding::Binding,
        identity::{IDENTITY_MAGIC, IDENTITY_PATH, IDENTITY_TEMP_PATH, read_identity},
        install::{MARKER_MAGIC, MARKER_PATH, MARKER_TEMP_PATH},
        new_cluster::{NEW_CLUSTER_MAGIC, NEW_CLUSTER_PATH, NEW_CLUSTER_TEMP_PATH},
        peers::{self, PEERS_MAGIC, PEERS_PATH, PEERS_TEMP_PATH},
        restore::{RESTORE_MARKER_PATH, RESTORE_MARKER_TEXT},
        table_files::{REBUILD_PATH, TABLE_PATH, TABLE_TEMP_PATH},
        unreadable::{self, UNREADABLE_PATH},
    },
    error::OpenError,
    journal::{self, layout::segment_path},
    space::{probe::PROBE_PATH, reserve::RESERVE_PATH},
    table::{self, resume::PARTIAL_PATH, set_aside},
};

/// A lock file holds a process id and a line break.
pub const LOCK_SIZE_BYTES_MAX: usize = 11;

/// The contents by which a kind of file is recognized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signature {
    /// It begins with this number.
    Magic(u64),
    /// It holds this text.
    Text(&'static [u8]),
    /// It holds one line of the form `WHAT: DETAIL`.
    DamageReport,
    /// It begins with the header of a table.
    Table,
    /// It holds only zeroes.
    Zeroes,
}

impl Signature {
    /// The number of a file's first bytes that [`Self::matches`] needs.
    pub const HEAD_BYTES: u64 = 128 * 1024;

    /// The signature of the store's file with this name, directly in a data directory.
    #[must_use]
    pub fn of(name: &str) -> Option<Self> {
        Some(match name {
            IDENTITY_PATH | IDENTITY_TEMP_PATH => Self::Magic(IDENTITY_MAGIC),
            PEERS_PATH | PEERS_TEMP_PATH => Self::Magic(PEERS_MAGIC),
            MARKER_PATH | MARKER_TEMP_PATH => Self::Magic(MARKER_MAGIC),
            NEW_CLUSTER_PATH | NEW_CLUSTER_TEMP_PATH => Self::Magic(NEW_CLUSTER_MAGIC),
            UNREADABLE_PATH => Self::Magic(unreadable::MARKER_MAGIC),
            RESTORE_MARKER_PATH => Self::Text(RESTORE_MARKER_TEXT),
            REBUILD_PATH => Self::DamageReport,
            RESERVE_PATH | PROBE_PATH => Self::Zeroes,
            TABLE_PATH | TABLE_TEMP_PATH | PARTIAL_PATH => Self::Table,
            _ if set_aside::is_table_name(name) => Self::Table,
            _ => return None,
        })
    }

    /// Whether `head` has only zeroes, apart from one flipped bit.
    #[must_use]
    pub fn is_blank(head: &[u8]) -> bool {
        head.iter().map(|byte| byte.count_ones()).sum::<u32>() <= 1
    }

    /// Whether a file that begins with `head` is of this kind. A crash can leave any file empty or
    /// blank, and one damaged byte must not turn it into another program's.
    #[must_use]
    pub fn matches(self, head: &[u8]) -> bool {
        if Self::is_blank(head) {
            return true;
        }
        match self {
            Self::Magic(magic) => begins_alike(head, &magic.to_le_bytes()),
            Self::Text(text) => head.len() <= text.len() && begins_alike(head, text),
            Self::DamageReport => {
                let text = String::from_utf8_lossy(head);
                text.contains(": ") && text.lines().count() == 1
            }
            Self::Table => table::is_table(head),
            Self::Zeroes => head.iter().filter(|byte| **byte != 0).count() <= head.len() / 256,
        }
    }
}

/// Whether `found` is a truncated `expected`, or begins with it apart from one byte.
fn begins_alike(found: &[u8], expected: &[u8]) -> bool {
    let equal_count = found.iter().zip(expected).filter(|(one, other)| one == other).count();
    expected.starts_with(found) || equal_count + 1 >= expected.len()
}

/// Whether the store creates files with this name in the folder `journal`.
#[must_use]
pub fn is_journal_name(name: &str) -> bool {
    journal::is_own_name(name)
}

/// Whether the store creates files with this name in the folder `records`.
#[must_use]
pub fn is_records_name(name: &str) -> bool {
    set_aside::is_segment_name(name)
}

/// Whether these are the contents of a lock file. A crash can leave it empty, or full of zeroes.
#[must_use]
pub fn is_lock_text(bytes: &[u8]) -> bool {
    let is_expected = |byte: &u8| matches!(byte, b'0'..=b'9' | b'\n' | 0);
    bytes.len() <= LOCK_SIZE_BYTES_MAX && bytes.iter().all(is_expected)
}

/// The owner on which the table and the journal agree.
fn owner_of_data(disk: &dyn Disk) -> Option<Binding> {
    let of_table = table::read_binding(disk, TABLE_PATH)?;
    (journal::find_owner(disk)? == of_table).then_some(of_table)
}

/// Checks that no file is bound to another data directory. Unlike [`crate::inspect`], this includes
/// the files that a start would delete or replace without reading them. It ignores damage.
///
/// # Errors
/// [`OpenError::Foreign`], or [`OpenError::IdentityLost`] if the identity is the foreign file.
pub fn check_bindings(disk: &dyn Disk) -> Result<(), OpenError> {
    let owner = match read_identity(disk) {
        Ok(identity) => Binding::of(&identity),
        Err(error @ OpenError::Foreign { .. }) => return Err(error),
        Err(_) => return Ok(()),
    };
    if owner_of_data(disk).is_some_and(|of_data| !of_data.shares_directory(owner)) {
        let detail = "belongs to another data directory than the table and the journal".into();
        return Err(OpenError::IdentityLost { path: IDENTITY_PATH.into(), detail });
    }
    for name in disk.list("").unwrap_or_default() {
        if Signature::of(&name) == Some(Signature::Table)
            && let Some(binding) = table::read_binding(disk, &name)
        {
            binding.check_directory(&name, owner)?;
        }
    }
    for number in journal::list_segments(disk).unwrap_or_default() {
        if let Some(binding) = journal::read_binding(disk, number) {
            binding.check_directory(&segment_path(number), owner)?;
        }
    }
    match peers::read_with_owner(disk) {
        Some((binding, _)) => binding.check_directory(PEERS_PATH, owner),
        None => Ok(()),
    }
}
