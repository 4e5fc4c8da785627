//! Damages one file or folder, and determines which documented limit may excuse a lost write.

use anyhow::{Context as _, Result, ensure};
use kvraft_base::Prng;

use crate::{
    case::{Case, Kind, Mutation, Setup},
    files::Files,
    history::{CHECKPOINTED_COUNT, TEMPLATE_COUNT, WRITES},
};

const SECTOR: usize = 512;
/// The first bytes of each batch in a journal segment.
const BATCH_MAGIC: &[u8] = b"kvBA";

/// The damage of one member.
pub(crate) struct Damage {
    pub(crate) path: String,
    pub(crate) description: String,
    /// If the damage can pass for the end of the log: the number of writes before it.
    intact_count: Option<usize>,
}

impl Damage {
    /// Damage that excuses no lost write.
    pub(crate) fn new(path: &str, description: String) -> Self {
        Self { path: path.to_owned(), description, intact_count: None }
    }
}

/// A limit or requirement in `docs/reference/guarantees.md` that excuses a case's lost writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Exemption {
    pub(crate) name: &'static str,
    /// The number of writes that must survive even so.
    pub(crate) count_min: usize,
}

/// The limit under which the damage of all members together may lose the last writes.
pub(crate) fn exemption(case: &Case, damages: &[&Damage]) -> Option<Exemption> {
    let counts: Vec<_> = damages.iter().filter_map(|damage| damage.intact_count).collect();
    let count_min = *counts.iter().min()?;
    let is_majority = counts.len() > case.setup.member_count / 2;
    match case.mutation {
        Mutation::Zeroed if is_majority && case.setup.is_killed => {
            Some(Exemption { name: "zeroed-tail", count_min })
        }
        // The table contradicts a journal that ends before it.
        Mutation::Outdated if is_majority => {
            Some(Exemption { name: "older-copy", count_min: count_min.max(CHECKPOINTED_COUNT) })
        }
        // No copy of the last batch is left. A sole member must refuse instead.
        Mutation::Flipped if counts.len() == 3 && case.setup.is_killed => {
            Some(Exemption { name: "quorum-needs-data", count_min: *counts.iter().max()? })
        }
        _ => None,
    }
}

/// The sorted paths of a kind.
pub(crate) fn paths_of(kind: Kind, setup: Setup, files: &Files) -> Vec<String> {
    let journal = files.list(&setup.path("journal")).into_iter();
    let (mut segments, mut others): (Vec<_>, Vec<_>) = journal.partition(|it| it.ends_with(".seg"));
    let newest = segments.pop();
    others.retain(|path| !path.ends_with("/newest"));
    let name = match kind {
        Kind::NewestSegment => return Vec::from_iter(newest),
        Kind::OlderSegment => return segments,
        Kind::Marker => return others,
        Kind::RecordSegment => return files.list(&setup.path("records")),
        Kind::UsersEntry => return Vec::new(),
        Kind::Table => "table",
        Kind::NewestPointer => "journal/newest",
        Kind::Identity => "identity",
        Kind::Peers => "peers",
        Kind::Reserve => "reserve",
        Kind::JournalFolder => "journal",
        Kind::RecordsFolder => "records",
    };
    Vec::from_iter(Some(setup.path(name)).filter(|path| files.0.contains_key(path)))
}

/// Flips, truncates, zeroes or deletes one of `files`.
pub(crate) fn inflict(case: &Case, files: &mut Files, prng: &mut Prng) -> Result<Damage> {
    let paths = paths_of(case.kind, case.setup, files);
    let path = prng.pick(&paths).with_context(|| format!("there is no {:?}", case.kind))?.clone();
    let before = files.at(&path);
    let mut intact_count = None;
    let description = match (files.0.get_mut(&path), case.mutation) {
        (Some(Some(bytes)), mutation) if mutation != Mutation::Deleted && !bytes.is_empty() => {
            let original = bytes.clone();
            let description = mutate(bytes, case, prng);
            if case.kind == Kind::NewestSegment {
                intact_count = count_before_damaged_tail(&original, bytes);
            }
            description
        }
        (Some(None), Mutation::Truncated) => {
            files.replace(&path, &Files([(path.clone(), None)].into()));
            "emptied".to_owned()
        }
        (Some(None), Mutation::Zeroed) => {
            let mut folder = before.clone();
            folder.0.values_mut().flatten().for_each(|bytes| bytes.fill(0));
            files.replace(&path, &folder);
            "zeroed all files".to_owned()
        }
        // An empty file can only be deleted.
        _ => {
            files.replace(&path, &Files::default());
            "deleted".to_owned()
        }
    };
    ensure!(files.at(&path) != before, "{path} is unchanged: {description}");
    Ok(Damage { path, description, intact_count })
}

/// Puts an earlier copy back. `earlier` holds the copies, each with its number of writes.
pub(crate) fn outdate(
    case: &Case,
    files: &mut Files,
    earlier: &[(usize, Files)],
    prng: &mut Prng,
) -> Result<Damage> {
    let paths = paths_of(case.kind, case.setup, files);
    let pairs = paths.iter().flat_map(|path| earlier.iter().map(move |copy| (path, copy)));
    let differs = |(path, (_, copy)): &(&String, &(usize, Files))| {
        copy.0.contains_key(*path) && copy.at(path) != files.at(path)
    };
    let choices: Vec<_> = pairs.filter(differs).collect();
    let (path, (count, copy)) = *prng.pick(&choices).context("no earlier copy differs")?;
    files.replace(path, copy);
    let holds_end = matches!(case.kind, Kind::NewestSegment | Kind::JournalFolder);
    Ok(Damage {
        path: path.clone(),
        description: format!("replaced by its copy after {count} writes"),
        intact_count: holds_end.then_some(*count),
    })
}

/// Flips, truncates or zeroes a file that is not empty, and describes the change.
fn mutate(bytes: &mut Vec<u8>, case: &Case, prng: &mut Prng) -> String {
    let offset = draw_offset(bytes, case.kind, prng);
    if case.mutation == Mutation::Flipped {
        bytes[offset] ^= 1 << prng.below(8);
        return format!("flipped a bit at {offset}");
    }
    if case.mutation == Mutation::Truncated {
        let size = prng.one_of(&[0, offset, offset / 4096 * 4096, bytes.len() - 1]);
        bytes.truncate(size);
        return format!("truncated to {size} bytes");
    }
    let block_size = prng.one_of(&[SECTOR, 4096]);
    let start = offset / block_size * block_size;
    let block = start..bytes.len().min(start + block_size);
    let range = match prng.below(4) {
        0 => 0..bytes.len(),
        1 => start..bytes.len(),
        _ => block,
    };
    bytes[range.clone()].fill(0);
    format!("zeroed {range:?}")
}

/// Draws the offset of a byte that is not zero, if there is one. Large parts of a file are blank,
/// and headers and the last writes are small, so a uniform choice would seldom hit anything else.
fn draw_offset(bytes: &[u8], kind: Kind, prng: &mut Prng) -> usize {
    let used: Vec<usize> = (0..bytes.len()).filter(|offset| bytes[*offset] != 0).collect();
    let first = &used[..used.len().min(40)];
    let last = &used[used.len().saturating_sub(200)..];
    let last_batch = batch_offsets(bytes).pop().unwrap_or(0);
    let choices = match prng.below(6) {
        0 => first,
        1 => last,
        2..=4 if kind == Kind::NewestSegment => {
            &used[used.partition_point(|offset| *offset < last_batch)..]
        }
        _ => &used,
    };
    prng.pick(choices).copied().unwrap_or(0)
}

/// Flips a bit of the last write in the newest journal segment.
pub(crate) fn flip_last_write(setup: Setup, files: &mut Files) -> Option<()> {
    let path = paths_of(Kind::NewestSegment, setup, files).pop()?;
    let bytes = files.0.get_mut(&path)?.as_mut()?;
    let offset = find_write(bytes, TEMPLATE_COUNT - 1)?;
    bytes[offset] ^= 1;
    Some(())
}

fn batch_offsets(segment: &[u8]) -> Vec<usize> {
    let sectors = (0..segment.len()).step_by(SECTOR);
    sectors.filter(|offset| segment[*offset..].starts_with(BATCH_MAGIC)).collect()
}

fn find_write(segment: &[u8], index: usize) -> Option<usize> {
    let start = WRITES[index].value.as_ref()?.get(..16)?;
    segment.windows(start.len()).position(|window| window == start)
}

/// If the damage spares the segment's header and reaches its last batch, returns the number of
/// writes before the first damaged batch. No later batch proves that those after it were durable.
fn count_before_damaged_tail(original: &[u8], damaged: &[u8]) -> Option<usize> {
    let is_changed = |offset: &usize| damaged.get(*offset) != original.get(*offset);
    let first_change = (0..original.len()).find(is_changed)?;
    let last_change = (0..original.len()).rfind(is_changed)?;
    let batches = batch_offsets(original);
    if last_change < *batches.last()? {
        return None;
    }
    let first_damaged = *batches.iter().rfind(|start| **start <= first_change)?;
    let is_lost = |index: &usize| find_write(original, *index) >= Some(first_damaged);
    Some((0..TEMPLATE_COUNT).find(is_lost).unwrap_or(TEMPLATE_COUNT))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A header, and one batch for each of the last three writes.
    fn segment() -> Vec<u8> {
        let mut bytes = vec![1; SECTOR];
        for record in &WRITES[TEMPLATE_COUNT - 3..TEMPLATE_COUNT] {
            bytes.extend([BATCH_MAGIC, record.value.as_ref().unwrap()].concat());
            bytes.resize(bytes.len().next_multiple_of(SECTOR), 0);
        }
        bytes
    }

    #[test]
    fn only_damage_that_reaches_the_last_batch_can_pass_for_the_end() {
        let count_after_zeroing = |first: usize, end: usize| {
            let mut damaged = segment();
            damaged[first * SECTOR..end * SECTOR].fill(0);
            count_before_damaged_tail(&segment(), &damaged)
        };
        assert_eq!(count_after_zeroing(3, 4), Some(TEMPLATE_COUNT - 1));
        assert_eq!(count_after_zeroing(2, 4), Some(TEMPLATE_COUNT - 2));
        assert_eq!(count_after_zeroing(2, 3), None);
        assert_eq!(count_after_zeroing(0, 4), None);
    }

    #[test]
    fn exemptions_need_the_damage_on_enough_members() {
        let name = |mutation, member_count, damaged_count| {
            let mut case = Case { mutation, ..Case::draw(0, true) };
            case.setup.member_count = member_count;
            case.setup.is_killed = true;
            let damage =
                Damage { path: String::new(), description: String::new(), intact_count: Some(20) };
            exemption(&case, &vec![&damage; damaged_count]).map(|exemption| exemption.name)
        };
        assert_eq!(name(Mutation::Zeroed, 1, 1), Some("zeroed-tail"));
        assert_eq!(name(Mutation::Zeroed, 3, 1), None);
        assert_eq!(name(Mutation::Outdated, 3, 1), None);
        assert_eq!(name(Mutation::Truncated, 1, 1), None);
        assert_eq!(name(Mutation::Flipped, 1, 1), None);
        assert_eq!(name(Mutation::Flipped, 3, 2), None);
        assert_eq!(name(Mutation::Flipped, 3, 3), Some("quorum-needs-data"));
    }
}
