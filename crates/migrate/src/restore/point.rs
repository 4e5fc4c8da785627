//! Selects the revision to restore from a continuous backup.

use anyhow::{Result, anyhow};
use kvraft_backup::{
    BackupError,
    archive::{Accuracy, Archive, ArchiveError, Chosen, Mark, TimeError},
};
use kvraft_base::Revision;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::advice::Request;

/// A state within a continuous backup.
#[derive(Clone, Copy, Debug)]
pub enum RestorePoint {
    /// The last revision before this time, in milliseconds since the Unix epoch.
    Time(u64),
    /// Exactly this revision.
    Revision(Revision),
}

/// The state that a request selects.
pub(crate) struct Choice<'a> {
    pub(crate) changes: Chosen<'a>,
    /// Warnings for the operator, one per line.
    pub(crate) notes: String,
}

pub(crate) fn choose<'a>(
    archive: &'a Archive,
    request: Request<'_>,
    approximate_auth: bool,
) -> Result<Choice<'a>> {
    let by_revision = |revision| archive.choose(revision).map_err(|error| request.explain(error));
    let mut changes = match request.point {
        Some(RestorePoint::Time(wall_ms)) => choose_at(archive, wall_ms, request)?,
        Some(RestorePoint::Revision(revision)) => by_revision(Some(revision))?,
        None => by_revision(None)?,
    };
    if approximate_auth {
        changes.accept_approximate_auth();
    }
    let notes = accuracy_note(changes.accuracy()).unwrap_or_default();
    Ok(Choice { changes, notes })
}

fn choose_at<'a>(archive: &'a Archive, wall_ms: u64, request: Request<'_>) -> Result<Chosen<'a>> {
    match archive.choose_at(wall_ms) {
        Err(BackupError::Archive(ArchiveError::Time(error))) => {
            Err(explain(error, archive, wall_ms, request))
        }
        chosen => chosen.map_err(|error| request.explain(error)),
    }
}

fn explain(
    error: TimeError,
    archive: &Archive,
    wall_ms: u64,
    request: Request<'_>,
) -> anyhow::Error {
    let wanted = format_time(wall_ms);
    let Some(base) = archive.bases().last() else { return ArchiveError::Empty.into() };
    match error {
        TimeError::NoMarks => {
            anyhow!("{error}. For the newest base, {}", request.advise_revision(base))
        }
        TimeError::BeforeStart(first) => anyhow!("the backup begins with {}", describe(first)),
        TimeError::AfterEnd(last) => anyhow!(
            "the state at {wanted} is unknown, because the backup ends with {}. If it is still \
             running, try again. For its last state, {}",
            describe(last),
            request.advise_revision(last.revision)
        ),
        TimeError::Ambiguous(marks) => anyhow!(
            "the clock was set back and passed {wanted} more than once: after {}. To choose one, \
             {}",
            marks.into_iter().map(describe).collect::<Vec<_>>().join(", and after "),
            request.advise_revision("REVISION")
        ),
        TimeError::NotRunning { before, after } => anyhow!(
            "the state at {wanted} is unknown, because the backup was stopped or could reach no \
             server. It observed {}{}. For the earlier state, {}",
            describe(before),
            after.map(|after| format!(", and next {}", describe(after))).unwrap_or_default(),
            request.advise_revision(before.revision)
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
    format!("revision {} at {}", mark.revision, format_time(mark.wall_ms))
}

/// Parses an RFC 3339 time into milliseconds since the Unix epoch.
pub fn parse_time(given: &str) -> Result<u64, String> {
    let time = OffsetDateTime::parse(given, &Rfc3339).ok();
    let wall_ms = time.and_then(|time| u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok());
    wall_ms.ok_or_else(|| {
        format!("{given:?} is not a valid time: use 2026-12-20T14:05:00Z, or +01:00 instead of Z")
    })
}

pub(crate) fn format_time(wall_ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(wall_ms) * 1_000_000);
    let text = time.ok().and_then(|time| time.format(&Rfc3339).ok());
    text.unwrap_or_else(|| format!("{wall_ms} ms after 1970"))
}

#[cfg(test)]
mod tests {
    use super::{format_time, parse_time};

    #[test]
    fn rfc3339_times_parse_and_format() {
        assert_eq!(parse_time("2026-12-20T14:05:00Z"), Ok(1_797_775_500_000));
        assert_eq!(parse_time("2026-12-20T15:05:00.25+01:00"), Ok(1_797_775_500_250));
        assert_eq!(format_time(1_797_775_500_000), "2026-12-20T14:05:00Z");
        for wrong in
            ["", "now", "14:05", "2026-12-20", "2026-12-20T14:05:00", "1960-01-01T00:00:00Z"]
        {
            assert!(parse_time(wrong).unwrap_err().contains("is not a valid time"), "{wrong}");
        }
    }
}
