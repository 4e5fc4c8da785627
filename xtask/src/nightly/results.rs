//! The last result of each nightly step, in `results.json`.
//!
//! The file is replaced atomically when a step starts and when it ends. An interrupted step is
//! therefore unfinished, even if it had passed before.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::inputs::Settings;

const FILE_NAME: &str = "results.json";

#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Outcome {
    Unfinished,
    Passed,
    Failed,
}

#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Record {
    pub(super) step: String,
    /// The commit of the checkout. A given program may be from another one.
    pub(super) commit: String,
    pub(super) settings: Settings,
    /// Includes the step's builds.
    pub(super) seconds: u64,
    pub(super) outcome: Outcome,
}

impl Record {
    fn row(&self) -> String {
        let Self { step, commit, seconds, .. } = self;
        let ending = match self.outcome {
            Outcome::Unfinished => "| unfinished".to_owned(),
            Outcome::Passed => format!("{seconds} | passed"),
            Outcome::Failed => format!("{seconds} | FAILED"),
        };
        format!("| {step} | {commit} | {} | {ending} |\n", self.settings.seed)
    }
}

pub(super) struct Results {
    folder: PathBuf,
    /// At most one for each step, oldest first.
    records: Vec<Record>,
}

impl Results {
    pub(super) fn open(folder: &Path) -> Result<Self> {
        let path = folder.join(FILE_NAME);
        let mut records = Vec::new();
        if path.exists() {
            records = serde_json::from_slice(&fs::read(&path)?)
                .with_context(|| format!("{} is invalid; delete it", path.display()))?;
        }
        Ok(Self { folder: folder.to_owned(), records })
    }

    /// Replaces a step's record, and keeps those that concurrent runs have saved.
    pub(super) fn save(&mut self, record: Record) -> Result<()> {
        fs::create_dir_all(&self.folder)?;
        let lock = File::create(self.folder.join("lock"))?;
        lock.lock()?;
        *self = Self::open(&self.folder)?;
        self.records.retain(|old| old.step != record.step);
        self.records.push(record);
        let temporary = self.folder.join("results.new");
        fs::write(&temporary, serde_json::to_vec_pretty(&self.records)?)?;
        File::open(&temporary)?.sync_all()?;
        Ok(fs::rename(temporary, self.folder.join(FILE_NAME))?)
    }

    pub(super) fn last_settings(&self) -> Option<&Settings> {
        self.records.last().map(|record| &record.settings)
    }

    pub(super) fn has_passed(&self, step: &str, settings: &Settings) -> bool {
        let Some(record) = self.find(step) else { return false };
        record.outcome == Outcome::Passed && record.settings == *settings
    }

    /// Formats the results of these steps as Markdown.
    pub(super) fn table(&self, steps: &[String]) -> String {
        let mut table = "| step | commit | seed | seconds | result |\n".to_owned();
        table += "|---|---|--:|--:|---|\n";
        for step in steps {
            table += &match self.find(step) {
                Some(record) => record.row(),
                None => format!("| {step} | | | | not run |\n"),
            };
        }
        table
    }

    fn find(&self, step: &str) -> Option<&Record> {
        self.records.iter().find(|record| record.step == step)
    }
}
