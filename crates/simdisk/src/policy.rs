//! The effect of a power loss on unsynced data, drawn per crash and per file.

use kvraft_base::Prng;

use super::SECTOR_SIZE_BYTES;

/// The effect of a power loss on unsynced sectors, sizes and names. It is plain data, so that the
/// simulator's fault plans can store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashPolicy {
    /// The effect on unsynced file content.
    pub content: ContentLoss,
    /// The effect on unsynced names.
    pub names: NameLoss,
}

/// The effect of a power loss on written but unsynced sectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentLoss {
    /// All are lost.
    All,
    /// None is lost.
    None,
    /// Sectors before a random position in each file are kept, later ones are lost, and the one at
    /// that position may be torn. This is the typical result of an append.
    Tail,
    /// Like `Tail`, but the boundary sector is lost entirely.
    Cut,
    /// Each sector is independently kept, lost or torn, with these weights.
    Each {
        /// The relative probability that a sector is kept.
        kept: u32,
        /// The relative probability that a sector is lost.
        lost: u32,
        /// The relative probability that a sector is torn: new content followed by old content.
        torn: u32,
    },
}

/// The effect of a power loss on files created, renamed or removed without a directory sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameLoss {
    /// All name changes are undone.
    All,
    /// All name changes are kept.
    None,
    /// A random prefix of the changes is kept, as on a journaling file system.
    Tail,
    /// Each change is kept or lost independently; POSIX guarantees no more.
    Each,
    /// Only the newest name change is kept, even if it depends on a lost one. [`CrashPolicy::draw`]
    /// never selects this variant.
    AllButLast,
}

impl CrashPolicy {
    /// Everything unsynced is lost.
    pub const LOSE_ALL: Self = Self { content: ContentLoss::All, names: NameLoss::All };
    /// Everything unsynced survives.
    pub const KEEP_ALL: Self = Self { content: ContentLoss::None, names: NameLoss::None };
    /// Each sector and each name is treated independently, and is as likely kept as lost.
    pub const EACH: Self =
        Self { content: ContentLoss::Each { kept: 4, lost: 4, torn: 1 }, names: NameLoss::Each };

    /// Draws a policy for one crash. Extremes are as likely as mixtures, because both expose bugs.
    ///
    /// No sector is torn: disks write 512 bytes atomically, and the table header relies on that.
    /// [`ContentLoss::Tail`] and a nonzero `torn` weight are for stricter tests.
    #[must_use]
    pub fn draw(prng: &mut Prng) -> Self {
        let content = match prng.below(4) {
            0 => ContentLoss::All,
            1 => ContentLoss::None,
            2 => ContentLoss::Cut,
            _ => {
                let mut weight = || u32::try_from(prng.below(5)).unwrap_or(0);
                ContentLoss::Each { kept: weight(), lost: 1 + weight(), torn: 0 }
            }
        };
        let names = match prng.below(4) {
            0 => NameLoss::All,
            1 => NameLoss::None,
            2 => NameLoss::Tail,
            _ => NameLoss::Each,
        };
        Self { content, names }
    }

    /// Draws the crash's effect on one file, whose last unsynced sector is `last`.
    pub(super) fn for_file(self, prng: &mut Prng, last: Option<usize>) -> FilePlan {
        let cut = match (self.content, last) {
            (ContentLoss::Tail | ContentLoss::Cut, Some(last)) => {
                to_size(prng.below(last as u64 + 2))
            }
            _ => 0,
        };
        FilePlan { content: self.content, cut }
    }
}

pub(super) enum SectorOutcome {
    Kept,
    Lost,
    /// The first `kept` bytes are new, the rest is old.
    Split {
        kept: usize,
    },
}

/// The effect of one crash on one file.
pub(super) struct FilePlan {
    content: ContentLoss,
    /// With [`ContentLoss::Tail`], the first sector that is not kept.
    cut: usize,
}

impl FilePlan {
    pub(super) fn outcome(&mut self, prng: &mut Prng, sector: usize) -> SectorOutcome {
        let split = |prng: &mut Prng| SectorOutcome::Split {
            kept: to_size(prng.below(SECTOR_SIZE_BYTES as u64)),
        };
        match self.content {
            ContentLoss::All => SectorOutcome::Lost,
            ContentLoss::None => SectorOutcome::Kept,
            ContentLoss::Tail | ContentLoss::Cut if sector < self.cut => SectorOutcome::Kept,
            ContentLoss::Tail if sector == self.cut => split(prng),
            ContentLoss::Tail | ContentLoss::Cut => SectorOutcome::Lost,
            ContentLoss::Each { kept, lost, torn } => {
                let kept = u64::from(kept);
                let lost = u64::from(lost);
                let torn = u64::from(torn);
                let drawn = prng.below((kept + lost + torn).max(1));
                if drawn < kept {
                    SectorOutcome::Kept
                } else if drawn < kept + lost || torn == 0 {
                    SectorOutcome::Lost
                } else {
                    split(prng)
                }
            }
        }
    }

    /// Draws the file's size after the crash: the durable size, the live size, or a value in
    /// between.
    pub(super) fn size(&mut self, prng: &mut Prng, durable: usize, live: usize) -> usize {
        let low = durable.min(live);
        let high = durable.max(live);
        match self.content {
            ContentLoss::All => durable,
            ContentLoss::None => live,
            ContentLoss::Tail | ContentLoss::Cut if durable < live => {
                (self.cut.saturating_add(1) * SECTOR_SIZE_BYTES).clamp(low, high)
            }
            ContentLoss::Tail | ContentLoss::Cut | ContentLoss::Each { .. } if low == high => low,
            ContentLoss::Tail | ContentLoss::Cut | ContentLoss::Each { .. } => {
                match prng.below(3) {
                    0 => durable,
                    1 => live,
                    _ => to_size(prng.between(low as u64, high as u64)),
                }
            }
        }
    }
}

fn to_size(number: u64) -> usize {
    usize::try_from(number).expect("sizes of simulated files fit in memory")
}
