//! Detects whether this server is the sole voter, so that no peer can restore its lost state.
//!
//! The identity file cannot answer this: it lists the members at the time the directory was
//! created. The membership may have changed since, and the log may have released those entries.
//!
//! Invariant: the server counts as the sole voter only if that is certain. Otherwise it opens
//! without its state and waits. If a peer exists, it restores the state; if not, waiting loses
//! nothing.

use kvraft_base::{Damage, Entry, EntryKind, Members};

use crate::{directory::identity::Identity, journal::Journal, table::Table};

const READ_SIZE_BYTES: usize = 1024 * 1024;

/// Whether the directory's member is certainly the only voter. If the journal contains no
/// configuration, the one in `table` is used, provided that the table could be opened.
pub(crate) fn is_sole_voter(identity: &Identity, journal: &Journal, table: Option<&Table>) -> bool {
    if journal.last().index < journal.attested() || journal.lost_tail().is_some() {
        return false; // The missing entries may include a configuration.
    }
    let members = match last_config(journal) {
        Ok(Some(entry)) if journal.hard_state().commit < entry.index => return false,
        Ok(Some(entry)) => Members::decode(entry.payload).ok(),
        // Use the table's configuration only if there is no gap between the table and the journal.
        // Entries in a gap could have changed it.
        Ok(None) => table
            .filter(|table| journal.released().index <= table.applied().index)
            .and_then(|table| table.members().ok())
            .map(|members| members.unwrap_or_else(|| identity.members.clone())),
        Err(_) => return false,
    };
    members.is_some_and(|members| members.is_quorum(|voter| voter == identity.member))
}

fn last_config(journal: &Journal) -> Result<Option<Entry>, Damage> {
    let (mut prev, last) = (journal.released(), journal.last().index);
    let mut newest = None;
    while prev.index < last {
        let entries = journal.read(prev, prev.index.next(), last, READ_SIZE_BYTES)?;
        let entries = entries.expect("the range is within the journal");
        prev = entries.last().expect("at least one entry is read").position();
        newest = entries.into_iter().rfind(|entry| entry.kind == EntryKind::Config).or(newest);
    }
    Ok(newest)
}
