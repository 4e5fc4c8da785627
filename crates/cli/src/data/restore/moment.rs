//! Selects the revision to restore from an archive of `kvraft backup --continuous`.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use kvraft_backup::{
    BackupError,
    archive::{Accuracy, Archive, ArchiveError, Chosen, ChosenAt, Mark, TimeError},
};
use kvraft_base::Revision;
use kvraft_server::RealDisk;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// A restore point, given as a time or a revision.
#[derive(clap::Args, Debug)]
pub(super) struct Moment {
    /// For a continuous backup: restore the last revision before this time, such as
    /// 2026-12-20T14:05:00+01:00
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "revision")]
    at: Option<u64>,
    /// For a continuous backup: restore this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Of a continuous backup: use the nearest known users and roles if the exact ones are unknown
    #[arg(long)]
    approximate_auth: bool,
}

/// The selected changes, and a note for the user.
pub(super) struct Restorable<'a> {
    pub(super) changes: Chosen<'a>,
    pub(super) note: String,
}

/// Opens `source` as an archive, if it is a continuous backup.
pub(super) fn archive(source: &Path) -> Result<Option<Archive>> {
    if !source.is_dir() {
        return Ok(None);
    }
    let archive = Archive::open(&RealDisk::inspect(source)?)?;
    Ok(Some(archive).filter(|archive| !archive.is_empty()))
}

impl Moment {
    /// Finds the restore point in `archive`. Returns `None` for other backups, which have only one
    /// state.
    pub(super) fn choose<'a>(
        &self,
        source: &Path,
        archive: Option<&'a Archive>,
    ) -> Result<Option<Restorable<'a>>> {
        let source = source.display();
        let Some(archive) = archive else {
            ensure!(
                self.at.is_none() && self.revision.is_none(),
                "--at and --revision need a folder of `kvraft backup --continuous`, which {source} is \
                 not"
            );
            return Ok(None);
        };
        let chosen = match self.at {
            Some(wall_ms) => choose_at(archive, wall_ms),
            None => {
                let chosen = archive.choose(self.revision.map(Revision));
                chosen.map(|chosen| (chosen, String::new())).map_err(Into::into)
            }
        };
        let (mut changes, mut note) = chosen.with_context(|| source.to_string())?;
        if self.approximate_auth {
            changes.accept_approximate_auth();
        }
        note.extend(accuracy_note(changes.accuracy()));
        if let Some(broken) = changes.broken() {
            note.push_str(&format!(
                "Warning: {broken}, by a crash or an incomplete copy. Changes may be missing.\n"
            ));
        }
        Ok(Some(Restorable { changes, note }))
    }
}

fn choose_at(archive: &Archive, wall_ms: u64) -> Result<(Chosen<'_>, String)> {
    let ChosenAt { chosen, mark, is_after_end } = match archive.choose_at(wall_ms) {
        Err(BackupError::Archive(ArchiveError::Time(error))) => {
            return Err(explain(error, wall_ms));
        }
        chosen => chosen?,
    };
    let note = match is_after_end {
        true => format!(
            "The backup ends at {}, before the requested time. Later changes are missing.\n",
            text(mark.wall_ms)
        ),
        false => format!("This was {}.\n", describe(mark)),
    };
    Ok((chosen, note))
}

fn explain(error: TimeError, wall_ms: u64) -> anyhow::Error {
    let wanted = text(wall_ms);
    match error {
        TimeError::NoMarks => anyhow!("{error}. Choose a state with --revision"),
        TimeError::BeforeStart(first) => anyhow!("the backup begins with {}", describe(first)),
        TimeError::Ambiguous(marks) => anyhow!(
            "the clock was set back and passed {wanted} more than once: after {}. Choose one with \
             --revision",
            marks.into_iter().map(describe).collect::<Vec<_>>().join(", and after ")
        ),
        TimeError::NotRunning { before, after } => anyhow!(
            "the state at {wanted} is unknown, because the backup was stopped or could reach no \
             server. It observed {}{}. Choose a state with --revision",
            describe(before),
            after.map(|after| format!(", and next {}", describe(after))).unwrap_or_default()
        ),
    }
}

fn accuracy_note(accuracy: Accuracy) -> Option<String> {
    match accuracy {
        Accuracy::Exact => None,
        Accuracy::Gap { from, until, has_auth_changed } => Some(format!(
            "Warning: the backup did not observe users and leases between revisions {from} and \
             {until}. Leases without keys may be missing{}.\n",
            if has_auth_changed { ", and users and roles are approximate" } else { "" }
        )),
        Accuracy::Legacy => Some(
            "Warning: an older release saved these changes. Users, roles, authentication and \
             leases without keys are those of the last base.\n"
                .to_owned(),
        ),
    }
}

fn describe(mark: Mark) -> String {
    format!("revision {} at {}", mark.revision, text(mark.wall_ms))
}

/// Parses an RFC 3339 time into milliseconds since the Unix epoch.
fn parse_time(given: &str) -> Result<u64, String> {
    let time = OffsetDateTime::parse(given, &Rfc3339).ok();
    let wall_ms = time.and_then(|time| u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok());
    wall_ms.ok_or_else(|| {
        format!("{given:?} is no time: write 2026-12-20T14:05:00Z, or +01:00 instead of Z")
    })
}

fn text(wall_ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(wall_ms) * 1_000_000);
    let text = time.ok().and_then(|time| time.format(&Rfc3339).ok());
    text.unwrap_or_else(|| format!("{wall_ms} ms after 1970"))
}

#[cfg(test)]
mod tests {
    use super::{parse_time, text};

    #[test]
    fn times_are_read_and_written() {
        assert_eq!(parse_time("2026-12-20T14:05:00Z"), Ok(1_797_775_500_000));
        assert_eq!(parse_time("2026-12-20T15:05:00.25+01:00"), Ok(1_797_775_500_250));
        assert_eq!(text(1_797_775_500_000), "2026-12-20T14:05:00Z");
        for wrong in
            ["", "now", "14:05", "2026-12-20", "2026-12-20T14:05:00", "1960-01-01T00:00:00Z"]
        {
            assert!(parse_time(wrong).unwrap_err().contains("is no time"), "{wrong}");
        }
    }
}
