//! Runs the offline operations that replace or delete data, with a power loss at a random point.

use kvraft_backup::{
    Survey, Vacancy,
    archive::{Archive, ArchiveWriter, base_name},
    force_new_cluster_with, survey,
};
use kvraft_base::{ClusterId, Disk as _, Index, Prng, Revision};
use kvraft_kv::{KeyValue, Metadata, MetadataContent, MetadataUpdate};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Identity, Options, read_identity};

use super::{Tried, cut_power};
use crate::{
    types::Counter,
    wording::plain,
    world::{CLUSTER, Findings},
};

pub(super) const FORCED_CLUSTER: ClusterId = ClusterId(CLUSTER.0 + 1);

/// Runs a command, and cuts the power during or after it. Returns whether it was interrupted.
pub(super) fn interrupt(
    disk: &mut SimDisk,
    prng: &mut Prng,
    command: impl Fn(&SimDisk) -> Tried,
) -> Tried<bool> {
    // A run on a copy counts the disk changes.
    let copy = disk.copy();
    let before = copy.stats().change_count;
    drop(command(&copy));
    let count = copy.stats().change_count - before;
    disk.set_crash_point(prng.between(1, count + count / 4 + 1));
    let result = command(disk);
    let is_interrupted = result.is_err() && disk.has_lost_power();
    *disk = cut_power(disk, prng);
    disk.clear_crash_point();
    if is_interrupted { Ok(true) } else { result.map(|()| false) }
}

/// Forces a new cluster of one server, with a retry after a power loss. Returns the survey of
/// the old cluster.
pub(super) fn force(
    disk: &mut SimDisk,
    vacancies: &[Vacancy],
    prng: &mut Prng,
    out: &mut Findings,
) -> Tried<Survey> {
    let options = Options::default();
    let convert = |disk: &SimDisk| {
        Ok(force_new_cluster_with(disk, &options, FORCED_CLUSTER, vacancies).map(drop)?)
    };
    let mut old = survey(disk, &options)?;
    let is_interrupted = interrupt(disk, prng, convert)?;
    let mut new = survey(disk, &options)?;
    if is_interrupted && new.cluster == CLUSTER {
        old = new;
        convert(disk)?;
        new = survey(disk, &options)?;
    }
    out.counts.add(Counter::NewClusterForced, 1);
    let continues = new.last.index == old.last.index.next() && new.term > old.term;
    let keeps_ids = new.member == old.member && new.members.id_max() >= old.members.id_max();
    let is_alone = new.is_only_started_member() && new.members.learners().len() == vacancies.len();
    if new.cluster == FORCED_CLUSTER && is_alone && new.is_whole() && continues && keeps_ids {
        return Ok(old);
    }
    Err(format!("forcing a new cluster turns {} into {}", plain(&old), plain(&new)).into())
}

/// Gives a directory another identity, which must be refused once it holds a member's data.
pub(super) fn reformat(
    mut disk: SimDisk,
    is_used: bool,
    prng: &mut Prng,
    out: &mut Findings,
) -> Tried {
    let old = read_identity(&disk)?;
    let new = Identity { cluster: FORCED_CLUSTER, ..old.clone() };
    if is_used {
        let is_refused =
            kvraft_store::reformat(&disk, &new).is_err() && read_identity(&disk)? == old;
        return if is_refused { Ok(()) } else { Err("a used directory was changed".into()) };
    }
    let is_interrupted =
        interrupt(&mut disk, prng, |disk| Ok(kvraft_store::reformat(disk, &new)?))?;
    if out.counts.add_if(Counter::ReformatInterrupted, is_interrupted)
        && !kvraft_store::is_formatted(&disk)?
    {
        kvraft_store::format(&disk, &new)?;
    }
    let found = kvraft_store::open(&disk, &Options::default(), None)?.identity;
    let is_expected = found == new || (is_interrupted && found == old);
    if is_expected { Ok(()) } else { Err(format!("the directory has {}", plain(&found)).into()) }
}

/// Prunes a generated archive. Every state from its oldest remaining base on must stay available.
pub(super) fn prune(prng: &mut Prng, out: &mut Findings) -> Tried {
    const LAST: u32 = 24;
    let mut disk = SimDisk::default();
    let update = |at: u32, content| MetadataUpdate {
        index: Index(at.into()),
        revision: Revision(at.into()),
        content,
    };
    let first = update(1, MetadataContent::Full(Metadata::default()));
    let mut writer = ArchiveWriter::start(&disk, None, CLUSTER.0, first, 1)?
        .with_file_size(prng.between(1, 300));
    let mut sequencer = writer.sequencer();
    for at in 2..=LAST {
        let pair = KeyValue { mod_revision: Revision(at.into()), ..KeyValue::default() };
        assert!(sequencer.add_change(&pair, false), "the revisions are consecutive");
        sequencer.add_update(update(at, MetadataContent::Changes(Vec::new())), at.into())?;
        writer.append(sequencer.take_batch().ok_or("a change is not archived")?)?;
    }
    // Pruning reads only the names of the bases.
    let bases = [(); 4].map(|()| Revision(prng.between(1, LAST.into()).cast_signed()));
    bases.iter().try_for_each(|base| disk.create(&base_name(*base)).map(drop))?;
    disk.sync_dir("")?;
    let command = |disk: &SimDisk| Ok(Archive::open(disk)?.remove_before(bases[0])?);
    out.counts.add_if(Counter::PruningInterrupted, interrupt(&mut disk, prng, command)?);
    let archive = Archive::open(&disk)?;
    let oldest = archive.bases().iter().copied().fold(bases[0], Revision::min);
    for at in oldest.0..=LAST.into() {
        if archive.choose_at(at.cast_unsigned())?.revision() != Revision(at) {
            return Err(format!("revision {at} is lost").into());
        }
    }
    Ok(())
}
