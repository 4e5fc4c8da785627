//! Words the advice about a backup for the command that reads it. The commands have different
//! flags, so the code that they share names none.

use std::{fmt::Display, path::Path};

use anyhow::anyhow;
use kvraft_backup::{BackupError, archive::ArchiveError};

use crate::restore::RestorePoint;

/// A command that reads backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Restore,
    /// A server with the setting `restore-from`.
    Server,
    Rehearse,
    Revert,
    Usage,
    Verify,
}

/// An operator's request to read a backup.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request<'a> {
    pub(crate) command: Command,
    pub(crate) path: &'a Path,
    pub(crate) point: Option<RestorePoint>,
}

impl Request<'_> {
    fn time_option(self) -> &'static str {
        if self.command == Command::Server { "restore-at" } else { "--at" }
    }

    fn revision_option(self) -> &'static str {
        match self.command {
            Command::Server => "restore-revision",
            Command::Revert => "--to",
            Command::Restore | Command::Rehearse | Command::Usage | Command::Verify => "--revision",
        }
    }

    /// The instruction to select a revision.
    pub(crate) fn advise_revision(self, revision: impl Display) -> String {
        let option = self.revision_option();
        let advice = match self.command {
            Command::Restore | Command::Rehearse | Command::Revert => {
                format!("use {option} {revision}")
            }
            Command::Server => format!("set {option}={revision}"),
            Command::Usage | Command::Verify => self.advise_flag(&format!("{option} {revision}")),
        };
        match self.point {
            Some(RestorePoint::Time(_)) => format!("{advice} instead of {}", self.time_option()),
            _ => advice,
        }
    }

    /// The instruction to use a flag that only `kvraft restore` has.
    pub(crate) fn advise_flag(self, flag: &str) -> String {
        let point = match self.point {
            Some(RestorePoint::Time(wall_ms)) => {
                format!(" --at {}", crate::restore::point::format_time(wall_ms))
            }
            Some(RestorePoint::Revision(revision)) => format!(" --revision {revision}"),
            None => String::new(),
        };
        let path = quote(self.path);
        // These two read the history, which a raise of the revision would drop.
        let keeps_history = matches!(self.command, Command::Revert | Command::Usage);
        let keep = if keeps_history { " --keep-revisions" } else { "" };
        let restore = format!("run `kvraft restore {path}{point} {flag}{keep} --data-dir rescued`");
        let last_step = match self.command {
            Command::Restore => return format!("add {flag}"),
            Command::Rehearse | Command::Verify => return restore,
            Command::Server => "set restore-from to that file",
            Command::Revert | Command::Usage => "pass that file to --from",
        };
        let removal = self.point_option().map(|option| format!(", without {option}"));
        format!(
            "{restore} and `kvraft export rescued.db --data-dir rescued`, and {last_step}{}",
            removal.unwrap_or_default()
        )
    }

    /// The flag or setting that has selected a state.
    fn point_option(self) -> Option<&'static str> {
        match self.point? {
            RestorePoint::Time(_) => Some(self.time_option()),
            RestorePoint::Revision(_) => Some(self.revision_option()),
        }
    }

    /// Fails if a state is selected. The caller has found a single snapshot.
    pub(crate) fn reject_point(self) -> anyhow::Result<()> {
        let Some(option) = self.point_option() else { return Ok(()) };
        Err(anyhow!(
            "{option} needs a continuous backup, but {} is a single snapshot. To use its newest \
             state, remove {option}",
            self.path.display()
        ))
    }

    /// Adds the fix to an error that has one.
    pub(crate) fn explain(self, error: BackupError) -> anyhow::Error {
        let is_server = self.command == Command::Server;
        let advice = match &error {
            BackupError::WrongChecksum | BackupError::NoChecksum | BackupError::RawDatabase => {
                format!(
                    "Use another backup. To accept data that may be corrupt, {}",
                    self.advise_flag("--skip-hash-check")
                )
            }
            BackupError::CorruptAlarm => format!(
                "Use an earlier backup, or one of an unaffected member. To accept this data, {}",
                self.advise_flag("--allow-corrupt")
            ),
            BackupError::Wal(_) => format!(
                "The database may be out of date. To use it anyway, {}",
                self.advise_flag("--skip-wal")
            ),
            BackupError::StartTooLow { .. } => format!(
                "If it was derived from the time, the clock is behind, or was ahead at an earlier \
                 restore: correct it, or set a higher {}",
                if is_server { "restore-start-revision" } else { "--start-revision" }
            ),
            BackupError::Archive(
                ArchiveError::Damaged { reached, .. } | ArchiveError::Missing { reached, .. },
            ) => format!("For the last state before that, {}", self.advise_revision(reached)),
            BackupError::Archive(ArchiveError::NoChanges(base)) => {
                format!("For the newest base, {}", self.advise_revision(base))
            }
            BackupError::Archive(ArchiveError::NoMetadata(revision)) => {
                format!("For the keys of that time, {}", self.advise_revision(revision))
            }
            BackupError::Archive(ArchiveError::UnknownAuth { until, .. }) => format!(
                "For the state after that change, {}. For the nearest known users and roles, {}",
                self.advise_revision(until),
                match is_server {
                    true => "set restore-approximate-auth=true",
                    false => "add --approximate-auth",
                }
            ),
            _ => return error.into(),
        };
        anyhow!("{error}. {advice}")
    }
}

/// Quotes a path for a shell, if it needs that.
pub(crate) fn quote(path: &Path) -> String {
    kvraft_base::shell::quote(&path.to_string_lossy())
}
