//! The output of `kvraft revert`: progress, a line for each key that differs, and a summary.

use std::collections::BTreeMap;

use anyhow::Result;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use indicatif::ProgressBar;
use kvraft_migrate::revert::{Note, Outcome, Revert};

use super::commands::Commands;
use crate::{
    common::{
        json::{Json, plain},
        progress,
    },
    keys::kv::in_quotes,
    output::{WriteOut, json_line, print},
};

/// The number of keys per outcome that are listed before the confirmation.
const SHOWN_COUNT_MAX: u64 = 20;

/// The number of different notes per outcome in the summary.
const NOTE_COUNT_MAX: usize = 20;

/// Each outcome, its name in the output, and its explanation in the summary.
const OUTCOMES: [(Outcome, &str, &str); 11] = [
    (Outcome::Restore, "restore", "deleted since then"),
    (Outcome::Overwrite, "overwrite", "modified since then"),
    (Outcome::Delete, "delete", "created since then"),
    (Outcome::Unchanged, "unchanged", "already as they were"),
    (Outcome::KeepModified, "keep_modified", "modified since then; add --overwrite to revert"),
    (Outcome::KeepNew, "keep_new", "created since then; add --delete-new to delete"),
    (Outcome::LeaseEnded, "lease_ended", "skipped; add --fallback-lease to revert"),
    (Outcome::Conflict, "conflict", "skipped, because another client has just changed them"),
    (Outcome::TooLarge, "too_large", "skipped; raise the server's request size limit"),
    (Outcome::Blocked, "blocked", "skipped, because Kubernetes would not keep or use them"),
    (Outcome::Managed, "managed", "left to Kubernetes, which replaces them"),
];

const WRITES: [Outcome; 3] = [Outcome::Restore, Outcome::Overwrite, Outcome::Delete];
const FAILURES: [Outcome; 4] =
    [Outcome::Blocked, Outcome::LeaseEnded, Outcome::Conflict, Outcome::TooLarge];

/// The purpose of a pass over the keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    DryRun,
    /// Lists a sample as text on standard error, which keeps standard output valid JSON.
    Confirmation,
    Apply,
    /// Follows a confirmation, so text output lists only the failures.
    ApplyConfirmed,
}

/// A note, the first key that has it, and the number of further ones.
struct SharedNote {
    note: Note,
    key: String,
    other_count: u64,
}

/// Prints and counts the outcomes of one pass.
pub(super) struct Listing<'a> {
    commands: &'a Commands,
    pass: Pass,
    is_json: bool,
    source_revision: i64,
    cluster_revision: i64,
    counts: BTreeMap<Outcome, u64>,
    notes: BTreeMap<Outcome, Vec<SharedNote>>,
    has_more_notes: bool,
    bar: ProgressBar,
}

impl<'a> Listing<'a> {
    pub(super) fn new(
        revert: &Revert<'_>,
        commands: &'a Commands,
        pass: Pass,
        format: WriteOut,
    ) -> Self {
        Self {
            commands,
            pass,
            is_json: format == WriteOut::Json && pass != Pass::Confirmation,
            source_revision: revert.source_revision(),
            cluster_revision: revert.cluster_revision(),
            counts: BTreeMap::new(),
            notes: BTreeMap::new(),
            has_more_notes: false,
            bar: progress::bar(revert.key_count(), "{bar:30} {human_pos} of {human_len} keys"),
        }
    }

    pub(super) fn add(&mut self, key: &[u8], outcome: Outcome, note: Option<&Note>) -> Result<()> {
        // After a confirmation, only the notes that ask for an action are repeated.
        let is_repeated = |note: &Note| outcome == Outcome::Blocked || note.remedy.is_some();
        if let Some(note) = note.filter(|it| self.pass != Pass::ApplyConfirmed || is_repeated(it)) {
            self.add_note(key, outcome, note);
        }
        let count = *self.counts.entry(outcome).and_modify(|count| *count += 1).or_insert(1);
        // The bar counts the keys of the earlier state.
        self.bar.inc(u64::from(!matches!(outcome, Outcome::Delete | Outcome::KeepNew)));
        let is_listed = match self.pass {
            _ if outcome == Outcome::Unchanged => false,
            Pass::Confirmation => count <= SHOWN_COUNT_MAX,
            Pass::ApplyConfirmed => self.is_json || FAILURES.contains(&outcome),
            Pass::DryRun | Pass::Apply => true,
        };
        if !is_listed {
            return Ok(());
        }
        let name = name(outcome);
        if self.is_json {
            let mut fields = vec![("key", plain(STANDARD.encode(key))), ("outcome", plain(name))];
            fields.extend(note.map(|note| ("note", plain(note.text.as_str()))));
            fields.extend(note.and_then(|it| self.command(it)).map(|it| ("command", plain(it))));
            return self.bar.suspend(|| print(&json_line(&Json::Object(fields))?));
        }
        self.bar.suspend(|| self.print_line(&format!("{name:<13} {}", in_quotes(key))))
    }

    fn add_note(&mut self, key: &[u8], outcome: Outcome, note: &Note) {
        let notes = self.notes.entry(outcome).or_default();
        if let Some(shared) = notes.iter_mut().find(|it| it.note == *note) {
            shared.other_count += 1;
        } else if notes.len() < NOTE_COUNT_MAX {
            notes.push(SharedNote { note: note.clone(), key: in_quotes(key), other_count: 0 });
        } else {
            self.has_more_notes = true;
        }
    }

    fn command(&self, note: &Note) -> Option<String> {
        self.commands.remedy(note.remedy.as_ref()?)
    }

    fn print_notes(&self) -> Result<()> {
        for (outcome, notes) in &self.notes {
            for SharedNote { note, key, other_count } in notes {
                let others = match other_count {
                    0 => String::new(),
                    count => format!(" and {count} more"),
                };
                let name = name(*outcome);
                self.print_line(&format!("Note on {key}{others} ({name}):\n  {}", note.text))?;
                if let Some(command) = self.command(note) {
                    self.print_line(&format!("  next: {command}"))?;
                }
            }
        }
        if self.has_more_notes {
            self.print_line("Only the first notes are shown; -w json shows all.")?;
        }
        Ok(())
    }

    /// Prints the summary.
    pub(super) fn finish(&self) -> Result<()> {
        self.bar.finish_and_clear();
        let source = self.source_revision;
        let cluster = self.cluster_revision;
        if self.is_json {
            let counts = OUTCOMES.map(|(outcome, name, _)| (name, plain(self.count(&[outcome]))));
            return print(&json_line(&Json::Object(vec![
                ("dry_run", plain(self.pass == Pass::DryRun)),
                ("source_revision", plain(source)),
                ("cluster_revision", plain(cluster)),
                ("counts", Json::Object(counts.into())),
            ]))?);
        }
        let title = match self.pass {
            Pass::DryRun | Pass::Confirmation if self.write_count() == 0 => "No planned changes",
            Pass::DryRun | Pass::Confirmation => "Planned changes",
            Pass::Apply | Pass::ApplyConfirmed if self.write_count() == 0 => "Nothing reverted",
            Pass::Apply | Pass::ApplyConfirmed => "Reverted",
        };
        self.print_line(&format!("{title} from revision {cluster} to revision {source}:"))?;
        if self.counts.is_empty() {
            return self.print_line(match self.commands.is_single_key {
                true => "  the key exists at neither revision; is --prefix missing?",
                false => "  no key matches at either revision",
            });
        }
        for (outcome, name, explanation) in OUTCOMES {
            if let Some(count) = self.counts.get(&outcome) {
                self.print_line(&format!("{count:>9} {name:<13} {explanation}"))?;
            }
        }
        let is_cut = |(outcome, count): (&Outcome, &u64)| {
            *outcome != Outcome::Unchanged && *count > SHOWN_COUNT_MAX
        };
        if self.pass == Pass::Confirmation && self.counts.iter().any(is_cut) {
            self.print_line("Only the first keys are listed; --dry-run lists all.")?;
        }
        self.print_notes()
    }

    pub(super) fn write_count(&self) -> u64 {
        self.count(&WRITES)
    }

    /// Whether no key was skipped against the user's request.
    pub(super) fn is_complete(&self) -> bool {
        self.count(&FAILURES) == 0
    }

    fn count(&self, outcomes: &[Outcome]) -> u64 {
        outcomes.iter().filter_map(|outcome| self.counts.get(outcome)).sum()
    }

    fn print_line(&self, line: &str) -> Result<()> {
        if self.pass == Pass::Confirmation {
            eprintln!("{line}");
            return Ok(());
        }
        print(format!("{line}\n").as_bytes())
    }
}

fn name(outcome: Outcome) -> &'static str {
    OUTCOMES.iter().find(|it| it.0 == outcome).map_or("other", |it| it.1)
}
