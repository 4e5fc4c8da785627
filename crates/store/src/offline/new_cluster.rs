//! Converts a data directory to a new cluster, with a new cluster id and a new log tail.
//!
//! After a permanent loss of quorum, one surviving server continues as its own cluster. Its journal
//! and its identity file both contain the cluster id, and must change atomically.
//!
//! The steps are:
//! 1. Write a staged segment with the whole new log, and unbind the table.
//! 2. Rename the marker, which holds the new identity, into place. This is the commit point.
//! 3. Rename the segment into place.
//! 4. Replace the identity file.
//! 5. Remove the marker, and bind the table to the new cluster.
//!
//! [`crate::open`] completes an interrupted conversion.
//!
//! Invariants:
//! - no data changes before the marker is renamed;
//! - the marker is renamed only once the segment is durable, and removed only once the identity is.

use kvraft_base::{Disk, Entry, HardState};

use crate::{
    directory::{binding::Binding, identity::Identity, new_cluster::write_marker},
    error::OpenError,
    journal::{NewLog, check_log},
    recovery::{new_cluster::finish, open::Opened},
    table::write_binding,
};

/// Converts an open directory to `identity`, with a log that holds `entries` and begins at the
/// table's position. A crash leaves either the old directory or the new one.
///
/// # Errors
/// [`OpenError::Gap`] when the table ends before the journal begins, and disk failures.
///
/// # Panics
/// When the entries do not follow the table, or the hard state is behind them.
pub fn form_new_cluster(
    disk: &dyn Disk,
    mut opened: Opened,
    identity: &Identity,
    hard_state: HardState,
    entries: &[Entry],
) -> Result<(), OpenError> {
    let prev = opened.recovered.applied;
    let released = opened.recovered.released;
    if prev.index < released.index {
        return Err(OpenError::Gap { applied: prev, released });
    }
    check_log(prev, hard_state, entries);
    let owner = Binding::of(identity);
    let log = NewLog { owner, prev, hard_state, entries };
    // The new log begins at the table's position, which a killed process may have left unsynced.
    opened.table.begin_writing(|file| file.sync())?;
    let segment = opened.journal.write_new_cluster_segment(log)?;
    drop(opened);
    // After a crash, an unbound table fits both the old identity and the new one.
    write_binding(disk, None)?;
    write_marker(disk, segment, identity)?;
    finish(disk)?;
    Ok(write_binding(disk, Some(owner))?)
}
