//! Bounds on the journal's contents, which remain known if its last writes are damaged.
//!
//! Each is stored as the name of a file, `journal/<number in hex>.<kind>`, so no bad data sector
//! affects it. Its content is never read, and exists because some copies omit empty files. Older
//! builds ignore these files. A missing file stands for 0.
//!
//! | kind | invariant | written |
//! |---|---|---|
//! | `term` | `term <= number + TERM_STEP` for every write | once in `TERM_STEP` terms |
//! | `member` | `id <= number` for every member except the initial ones | when members are added |
//! | `lost` | `term <= number` for every lost write | from a loss until its repair |
//!
//! A second copy of each vote would add a sync to every election. Instead, a server that may have
//! lost a vote continues above the bound on terms, which causes an election.
//!
//! Invariant: a bound is durable before the write that needs it begins.

use kvraft_base::{Disk, DiskError, MemberId, Members, Term};

use super::DIR;
use crate::{
    directory::{detached::restore_dir, identity::Identity},
    error::found,
};

/// The number of terms that one `term` file covers. Elections within them need no extra sync.
const TERM_STEP: u64 = 1024;

const CONTENT: &[u8] = b"The name of this file is a part of the journal. Do not delete it.\n";

/// Bounds on the writes that damage at the end of the journal may have destroyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostTail {
    /// No lost vote or entry has a later term. The recovered term is above it.
    pub term_max: Term,
    /// No lost entry has added a member with a higher id.
    pub id_max: MemberId,
}

#[derive(Debug)]
struct Bound {
    kind: &'static str,
    number: u64,
}

impl Bound {
    fn read(names: &[String], kind: &'static str) -> Self {
        let number = names.iter().filter_map(|name| parse(name, kind)).max().unwrap_or(0);
        Self { kind, number }
    }

    fn path(&self) -> Option<String> {
        (self.number > 0).then(|| format!("{DIR}/{:016x}.{}", self.number, self.kind))
    }

    /// Durably replaces the number. After a crash, the higher of the two may remain.
    fn set(&mut self, disk: &dyn Disk, number: u64) -> Result<(), DiskError> {
        self.number = number;
        // Another program may have deleted the directory.
        let names = match found(disk.list(DIR))? {
            Some(names) => names,
            None => restore_dir(disk, DIR).map(|()| Vec::new())?,
        };
        self.create(disk)?;
        for name in names {
            if parse(&name, self.kind).is_some_and(|old| old != number) {
                found(disk.remove(&format!("{DIR}/{name}")))?;
                disk.sync_dir(DIR)?;
            }
        }
        Ok(())
    }

    /// Writes the file if it is missing or empty.
    fn create(&self, disk: &dyn Disk) -> Result<(), DiskError> {
        let Some(path) = self.path() else { return Ok(()) };
        let file = match found(disk.open(&path))? {
            Some(file) if file.size()? > 0 => return Ok(()),
            Some(file) => file,
            None => disk.create(&path)?,
        };
        file.write_at(0, CONTENT)?;
        file.sync()?;
        disk.sync_dir(DIR)
    }
}

fn parse(name: &str, kind: &str) -> Option<u64> {
    let digits = name.strip_suffix(kind)?.strip_suffix('.').filter(|it| it.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

#[derive(Debug)]
pub(super) struct Bounds {
    term: Bound,
    member: Bound,
    lost: Bound,
    /// The ids up to this one need no bound, because the file `identity` has them.
    initial_id_max: MemberId,
}

impl Bounds {
    pub(super) fn read(disk: &dyn Disk, identity: &Identity) -> Result<Self, DiskError> {
        let names = found(disk.list(DIR))?.unwrap_or_default();
        let term = Bound::read(&names, "term");
        let member = Bound::read(&names, "member");
        let lost = Bound::read(&names, "lost");
        let initial_id_max = identity.founding_members().map_or(MemberId::ZERO, Members::id_max);
        Ok(Self { term, member, lost, initial_id_max })
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = String> {
        [&self.term, &self.member, &self.lost].into_iter().filter_map(Bound::path)
    }

    /// Writes the files that another program has deleted, or that an older build left empty.
    pub(super) fn restore(&self, disk: &dyn Disk) -> Result<(), DiskError> {
        [&self.term, &self.member, &self.lost].into_iter().try_for_each(|it| it.create(disk))
    }

    /// Must precede each write of a hard state.
    pub(super) fn admit_term(&mut self, disk: &dyn Disk, term: Term) -> Result<(), DiskError> {
        if term.0 > self.term.number.saturating_add(TERM_STEP) {
            self.term.set(disk, term.0)?;
        }
        Ok(())
    }

    /// Must precede each write of a configuration, in an entry or in a segment header.
    pub(super) fn admit_members(
        &mut self,
        disk: &dyn Disk,
        members: &Members,
    ) -> Result<(), DiskError> {
        let id = members.id_max();
        if id.0 > self.member.number && id > self.initial_id_max {
            self.member.set(disk, id.0)?;
        }
        Ok(())
    }

    /// Whether a write may have added a member that is unknown to `members`.
    pub(super) fn exceeds(&self, members: &Members) -> bool {
        self.member.number > members.id_max().0
    }

    /// Forgets additions that were truncated or never written, which would block elections after
    /// a later loss. `members` is the last configuration of a complete and durable log.
    pub(super) fn lower_to(&mut self, disk: &dyn Disk, members: &Members) -> Result<(), DiskError> {
        if self.exceeds(members) && self.lost_tail().is_none() {
            self.member.set(disk, members.id_max().0)?;
        }
        Ok(())
    }

    /// Records a loss. `known` is the latest term that is still readable, which matters if an older
    /// build has written since the file `term`.
    pub(super) fn mark_lost(&mut self, disk: &dyn Disk, known: Term) -> Result<(), DiskError> {
        let term_max = self.term.number.max(known.0).saturating_add(TERM_STEP);
        self.lost.set(disk, term_max.max(self.lost.number))
    }

    /// Ends a loss once the durable log reaches a later `term`.
    pub(super) fn on_durable(&mut self, disk: &dyn Disk, term: Term) -> Result<(), DiskError> {
        if self.lost_tail().is_some_and(|lost| term > lost.term_max) {
            self.lost.set(disk, 0)?;
        }
        Ok(())
    }

    pub(super) fn lost_tail(&self) -> Option<LostTail> {
        // Clamp the number from the file name, so that the next term cannot overflow.
        let term_max = Term(self.lost.number.min(u64::MAX - 1));
        (self.lost.number > 0)
            .then_some(LostTail { term_max, id_max: MemberId(self.member.number) })
    }
}
