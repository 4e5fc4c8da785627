//! The damage of a trial, and the operator's repair.

use std::collections::BTreeMap;

use kvraft_base::{Disk as _, Prng};
use kvraft_simdisk::{SECTOR_SIZE_BYTES, SimDisk};

use crate::{
    checks::exemptions,
    world::{Findings, attested_end, record_segments, segments},
};

/// The contents of a disk's files, by path.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// Reads all files, except those that only take or measure space.
pub(super) fn files_of(disk: &SimDisk) -> Files {
    let paths = disk.paths().into_iter().filter(|path| path != "reserve" && path != "probe");
    paths.map(|path| (path.clone(), disk.contents(&path))).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Table,
    Records,
    NewestSegment,
    OlderSegment,
    /// `identity`, `peers`, and the markers in `journal`.
    SmallFile,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutation {
    Flip,
    Truncate,
    Zero,
    Delete,
    Outdate,
}

/// The kind of damage that hits every disk of a trial.
#[derive(Clone, Copy, Debug)]
pub(super) struct Harm {
    target: Target,
    mutation: Mutation,
    /// The free space at each start, if it is limited.
    free_bytes: Option<u64>,
    /// Whether the servers stop cleanly before they lose power.
    pub(super) follows_clean_stop: bool,
}

impl Harm {
    pub(super) fn draw(prng: &mut Prng) -> Self {
        use {Mutation::*, Target::*};
        let targets = [Table, Table, Records, NewestSegment, OlderSegment, SmallFile];
        Self {
            target: prng.one_of(&targets),
            mutation: prng.one_of(&[Flip, Flip, Truncate, Zero, Delete, Outdate]),
            free_bytes: prng.one_of(&[None, None, None, Some(0), Some(256 << 10), Some(2 << 20)]),
            follows_clean_stop: prng.chance(1, 3),
        }
    }

    pub(super) fn may_hit_last_batch(self) -> bool {
        self.target == Target::NewestSegment
    }

    pub(super) fn limit_space(self, disk: &SimDisk) {
        disk.set_capacity(self.free_bytes.map(|free_bytes| disk.size_bytes() + free_bytes));
    }

    /// Damages one file, and returns its path. Returns `None` if there is no such file.
    pub(super) fn inflict(
        self,
        disk: &SimDisk,
        outdated: &Files,
        prng: &mut Prng,
        out: &mut Findings,
    ) -> Option<String> {
        let path = prng.pick(&self.candidates(disk))?.clone();
        let mut bytes = disk.contents(&path);
        let offset = choose_offset(&bytes, prng)?;
        // These would remove the last batches, and look like a torn write.
        let is_hidden = self.target == Target::NewestSegment
            && match self.mutation {
                Mutation::Zero => !self.follows_clean_stop && offset >= tail_offset(disk, &path),
                // An older copy has zeroes in place of all later batches.
                Mutation::Outdate => *outdated.get(&path)? != bytes,
                Mutation::Flip | Mutation::Truncate | Mutation::Delete => false,
            };
        if out.counts.add_if(exemptions::ZEROED_TAIL, is_hidden) {
            return None;
        }
        match self.mutation {
            Mutation::Flip => bytes[offset] ^= 1 << prng.below(8),
            Mutation::Truncate => {
                // A file system or a copy cuts at a boundary, which may be an earlier size.
                let unit = prng.one_of(&[1, SECTOR_SIZE_BYTES, 4096]);
                bytes.truncate(offset - offset % unit);
            }
            Mutation::Zero => {
                bytes.chunks_mut(SECTOR_SIZE_BYTES).nth(offset / SECTOR_SIZE_BYTES)?.fill(0);
            }
            Mutation::Outdate => bytes.clone_from(outdated.get(&path)?),
            Mutation::Delete => return disk.remove(&path).ok().map(|()| path),
        }
        write(disk, &path, &bytes);
        Some(path)
    }

    fn candidates(self, disk: &SimDisk) -> Vec<String> {
        let mut older = segments(disk);
        let newest = older.pop();
        match self.target {
            Target::Table => vec!["table".to_owned()],
            Target::Records => record_segments(disk),
            Target::NewestSegment => Vec::from_iter(newest),
            Target::OlderSegment => older,
            Target::SmallFile => {
                let is_marker =
                    |path: &str| path.starts_with("journal/") && !path.ends_with(".seg");
                let mut paths = disk.paths();
                paths.retain(|path| path == "identity" || path == "peers" || is_marker(path));
                paths
            }
        }
    }
}

/// The offset of a segment's last batches, whose durability no later batch records.
fn tail_offset(disk: &SimDisk, path: &str) -> usize {
    let offset = attested_end(disk, path).and_then(|offset| usize::try_from(offset).ok());
    offset.unwrap_or(SECTOR_SIZE_BYTES)
}

/// Reads the journal without its last batches, and all other files. A server detects the loss of
/// any write that is in them.
pub(super) fn attested_files(disk: &SimDisk) -> Files {
    let mut files = files_of(disk);
    if let Some(path) = segments(disk).pop()
        && let Some(bytes) = files.get_mut(&path)
    {
        bytes.truncate(tail_offset(disk, &path));
    }
    files
}

/// Picks a non-zero byte, because most of a file is unused. Prefers the first and last ones.
fn choose_offset(bytes: &[u8], prng: &mut Prng) -> Option<usize> {
    let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    let edge = used.len().min(SECTOR_SIZE_BYTES / 4);
    let part = prng.one_of(&[&used[..edge], &used[used.len() - edge..], &used[..], &used[..]]);
    prng.pick(part).copied()
}

/// Restores the damaged file from `intact`, and frees the disk. Returns false if it is too late.
pub(super) fn put_back(
    disk: &SimDisk,
    path: Option<&String>,
    intact: &Files,
    damaged: &Files,
) -> bool {
    disk.mend();
    let Some(path) = path else { return true };
    // A start that has accepted the files continues from them, which makes the copy an older one.
    // If it was wrong to accept them, keys stay missing.
    let now = files_of(disk);
    let has_changed = |path: &String| now.get(path).is_some_and(|it| damaged.get(path) != Some(it));
    let is_gone = |path: &String| !now.keys().any(|name| name.starts_with(stem(path)));
    let mut records = damaged.keys().filter(|path| path.ends_with(".rec"));
    let has_moved_on = match path.as_str() {
        "table" => records.any(|path| has_changed(path) || is_gone(path)),
        _ => path.starts_with("journal/") && has_changed(path),
    };
    if !has_moved_on {
        let mut bytes = intact[path].clone();
        // The server may have appended records since, which the intact copy lacks.
        if path.ends_with(".rec")
            && let Some(current) = now.get(path)
        {
            bytes.extend(current.iter().skip(bytes.len()));
        }
        write(disk, path, &bytes);
    }
    // A new segment makes the cut of a damaged log permanent.
    let is_cut = segments(disk).iter().any(|path| !damaged.contains_key(path));
    !has_moved_on && !is_cut
}

/// The part of a record segment's path that stays when it is set aside.
fn stem(path: &str) -> &str {
    path.trim_end_matches("rec")
}

fn write(disk: &SimDisk, path: &str, bytes: &[u8]) {
    disk.set_contents(path, bytes).sync().expect("the disk is unlimited");
}
