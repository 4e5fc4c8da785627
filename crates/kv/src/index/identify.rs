//! Identifies damaged records while the index is loaded.
//!
//! The table still has a damaged record's revision, size and checksum, but its key is among the
//! damaged bytes. Those bytes only make a claim, which verified data must confirm:
//!
//! | damage | confirmation |
//! |---|---|
//! | one flipped bit | the stored checksum matches once that bit is inverted |
//! | any after the record's version | the key's next record needs exactly this predecessor |
//!
//! A gap in a key's versions is not enough: compactions and salvaged backups leave gaps too.
//!
//! Skipping the record would serve an older value or "not found", and storing keys twice would need
//! a new format. Wider damage to a current value stops a start, unless the index on disk covers it.
//!
//! A located bit only names the key, because other damage to `n` bytes passes for one bit with a
//! probability of `8n / 2^32`. With that probability, damage of three or more bits that alters a
//! key and leaves its record decodable is attributed to the wrong key.
//!
//! Invariants:
//! - a claim continues the key's known history;
//! - the load fails unless every claim is confirmed;
//! - the index refers to the intact record, so reading its value still fails.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Damage, DamagedRow, LeaseId, find_flipped_bit};

use super::{Generation, runs::RunEntry};
use crate::types::{indexed_change::IndexedChange, key_value::Fields, rev_key::RevKey};

/// The key and index entry that a damaged record appears to have.
pub(super) struct Claim {
    pub(super) key: Bytes,
    entry: RunEntry,
    /// Whether the checksum has confirmed the claim.
    is_confirmed: bool,
    damage: Damage,
}

impl Claim {
    /// Reads the claim of a damaged row, or returns the row's damage if it makes none.
    pub(super) fn read(rev: RevKey, row: DamagedRow) -> Result<Self, Damage> {
        let DamagedRow { mut remains, checksum, damage } = row;
        let flipped = find_flipped_bit(&remains, checksum);
        let decoded = match flipped {
            Some((offset, mask)) => {
                remains[offset] ^= mask;
                RunEntry::of_record(rev, &remains).ok()
            }
            None => read_head(rev, &remains, checksum),
        };
        let Some((key, entry)) = decoded else { return Err(damage) };
        let key = Bytes::copy_from_slice(key);
        Ok(Self { key, entry, is_confirmed: flipped.is_some(), damage })
    }
}

/// Reads the key and generation of a put. The lease stays unknown, but the index of a loaded state
/// needs only that of a key's newest record.
fn read_head(rev: RevKey, remains: &[u8], checksum: u32) -> Option<(&[u8], RunEntry)> {
    let Fields { key, create_revision, mod_revision, version, .. } = Fields::decode_head(remains)?;
    let change = IndexedChange { rev, size_bytes: remains.len().try_into().ok()?, checksum };
    let generation = Some(Generation { create_revision, version });
    let entry = RunEntry { change, generation, lease: LeaseId::NONE, delta: 0, stored_bytes: 0 };
    (!rev.tombstone && mod_revision == rev.main).then_some((key, entry))
}

/// The claims that wait for their key's next record.
pub(super) struct Claims {
    compacted: i64,
    /// Each claim, and whether its key was live before it.
    unconfirmed: BTreeMap<Bytes, (Claim, bool)>,
}

impl Claims {
    pub(super) fn new(compacted: i64) -> Self {
        Self { compacted, unconfirmed: BTreeMap::new() }
    }

    /// Checks a claim against `before`, the generation of its key if that is live. Returns the
    /// entry to index.
    pub(super) fn admit(
        &mut self,
        claim: Claim,
        before: Option<Generation>,
    ) -> Result<RunEntry, Damage> {
        let mut entry = claim.entry;
        let main = entry.change.rev.main;
        let created = Generation { create_revision: main, version: 1 };
        let is_continuous = match (before, entry.generation) {
            (Some(before), Some(claimed)) => claimed == next_version(before),
            (Some(_), None) => true,
            // A compaction may have removed the predecessor.
            (None, claimed) => claimed == Some(created) || main <= self.compacted,
        };
        if !is_continuous {
            return Err(claim.damage);
        }
        self.confirm(&claim.key, &entry)?;
        if !claim.is_confirmed {
            // A tombstone confirms no version, so the count of live keys must not depend on it.
            entry.generation = Some(before.map_or(created, next_version));
            self.unconfirmed.insert(claim.key.clone(), (claim, before.is_some()));
        }
        Ok(entry)
    }

    /// Checks that `next`, the next record of `key`, confirms the claim on that key, if any.
    pub(super) fn confirm(&mut self, key: &[u8], next: &RunEntry) -> Result<(), Damage> {
        let Some((claim, was_live)) = self.unconfirmed.remove(key) else { return Ok(()) };

        // A put must continue the claimed version, and a tombstone needs a key to delete.
        let needs_claim = match next.generation {
            Some(generation) => claim.entry.generation.map(next_version) == Some(generation),
            None => !was_live,
        };
        // Only the predecessors of records after the compaction revision must be in the table.
        let is_confirmed = needs_claim && next.change.rev.main > self.compacted;
        if is_confirmed { Ok(()) } else { Err(claim.damage) }
    }

    /// Fails if a claim is still unconfirmed after the last record.
    pub(super) fn finish(&mut self) -> Result<(), Damage> {
        self.unconfirmed.pop_first().map_or(Ok(()), |(_, (claim, _))| Err(claim.damage))
    }
}

fn next_version(generation: Generation) -> Generation {
    Generation { version: generation.version.saturating_add(1), ..generation }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The entry of a put with this creation revision and version, or of a tombstone.
    fn entry(main: i64, generation: Option<(i64, i64)>) -> RunEntry {
        let rev = RevKey { main, sub: 0, tombstone: generation.is_none() };
        let generation =
            generation.map(|(create_revision, version)| Generation { create_revision, version });
        let change = IndexedChange { rev, size_bytes: 1, checksum: 0 };
        RunEntry { change, generation, lease: LeaseId::NONE, delta: 0, stored_bytes: 0 }
    }

    /// Whether a claim to be version 3 at revision 10, of a key created at 2, is accepted.
    fn is_accepted(compacted: i64, version_before: Option<i64>, next: Option<RunEntry>) -> bool {
        let damage = Damage::Lost { what: "record".into(), detail: "damaged".into() };
        let entry = entry(10, Some((2, 3)));
        let claim = Claim { key: "k".into(), entry, is_confirmed: false, damage };
        let before = version_before.map(|version| Generation { create_revision: 2, version });
        let mut claims = Claims::new(compacted);
        claims.admit(claim, before).is_ok()
            && next.is_none_or(|next| claims.confirm(b"k", &next).is_ok())
            && claims.finish().is_ok()
    }

    #[test]
    fn claim_is_accepted_only_if_the_next_record_needs_it() {
        let put = |version| Some(entry(20, Some((2, version))));
        let tombstone = Some(entry(20, None));
        assert!(is_accepted(-1, Some(2), put(4)));
        assert!(is_accepted(19, None, put(4)));
        assert!(is_accepted(19, None, tombstone));
        assert!(!is_accepted(-1, Some(2), None), "nothing confirms it");
        assert!(!is_accepted(-1, Some(2), put(3)), "that version follows");
        assert!(!is_accepted(-1, Some(3), put(4)), "that version precedes");
        assert!(!is_accepted(-1, None, put(4)), "the history has another gap");
        assert!(!is_accepted(-1, Some(2), tombstone), "the tombstone has a predecessor");
        assert!(!is_accepted(20, None, put(4)), "a compaction explains the gap");
    }
}
