//! Verifies a backup without a cluster, and without writing a data directory.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kvraft_backup::{
    BackupError, EtcdFile,
    archive::{Archive, ArchiveError, base_name},
};
use kvraft_base::Revision;

use crate::{
    Reporter,
    advice::{Command, Request},
    location::Location,
    restore::point::format_time,
};

/// Reads all of a backup or continuous backup, and reports the revisions that it can restore. Fails
/// if anything is damaged or missing. Blocks.
pub fn run(path: &Path, reporter: &dyn Reporter) -> Result<()> {
    let location = Location::open(Request { command: Command::Verify, path, point: None })?;
    let summary = match &location.archive {
        Some(archive) => check_archive(&location, archive, reporter)?,
        None => {
            let (revision, record_count) = check_snapshot(&location, None, reporter)?;
            format!("revision {revision}, records: {record_count}")
        }
    };
    reporter.info(&format!("{}: verified; {summary}", path.display()))
}

fn check_archive(
    location: &Location<'_>,
    archive: &Archive,
    reporter: &dyn Reporter,
) -> Result<String> {
    // This comes first, because the list of a running backup's files becomes outdated.
    let newest = location.choose(false);
    location.stop_spooling();
    let size_bytes = archive.size_bytes_after(Revision(0))?;
    let coverage = archive.check_changes(&mut reporter.step("reading changes", size_bytes));
    let coverage = coverage.with_context(|| location.describe())?;
    let mut problems = coverage.problems;
    match newest {
        Ok(None) => {}
        Ok(Some((_, notes))) => notes.lines().for_each(|note| reporter.warn(note)),
        Err(error) => problems.push(format!("the newest state cannot be restored: {error:#}")),
    }
    for base in archive.bases() {
        let checked = check_snapshot(location, Some(*base), reporter);
        problems.extend(checked.err().map(|error| format!("{error:#}")));
    }
    problems.iter().for_each(|problem| reporter.warn(problem));
    ensure!(
        problems.is_empty(),
        "{}: verification failed. If the backup is running, a missing file may have just expired: \
         verify again",
        location.describe()
    );
    let spans: Vec<_> =
        coverage.revisions.iter().map(|it| format!("{} to {}", it.start(), it.end())).collect();
    let end = coverage.newest.map(|mark| format!(", ends at {}", format_time(mark.wall_ms)));
    let spans = spans.join(" and ");
    let count = archive.bases().len();
    let end = end.unwrap_or_default();
    Ok(format!("revisions {spans}, bases: {count}{end}"))
}

/// Verifies a snapshot's checksum and decodes its rows. Returns its revision and record count.
fn check_snapshot(
    location: &Location<'_>,
    base: Option<Revision>,
    reporter: &dyn Reporter,
) -> Result<(Revision, u64)> {
    let source = location.source(base.map(base_name), reporter)?;
    let name = || source.path.display().to_string();
    let file = EtcdFile::open(&*source.file).with_context(name)?;
    source.check(&file, reporter)?;
    ensure!(
        !source.is_etcd_directory(&file),
        "{} cannot be verified, because etcd's data directory has no checksum: start etcd, and run \
         'etcdctl snapshot save FILE'",
        name()
    );
    file.quotas().with_context(name)?;
    file.metadata().with_context(name)?;
    let revision = file.revision().with_context(name)?;
    let is_named_so = base.is_none_or(|base| base == revision);
    ensure!(is_named_so, "{}: {}", name(), ArchiveError::WrongBase(revision));
    let mut progress = reporter.step("reading", file.size_bytes());
    let mut record_count = 0;
    let read = file.records(&mut |_, row| {
        record_count += 1;
        if progress(row.len() as u64) { Ok(()) } else { Err(BackupError::Cancelled) }
    });
    read.with_context(name)?;
    Ok((revision, record_count))
}
