//! The seeds and the optimized program that all nightly steps share.

use std::cell::OnceCell;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::part::Part;
use crate::run::build_kvraft;

/// The number of new seeds in each run. The simulator uses all, and other checks the first ones.
pub(super) const SEED_COUNT: u64 = 8100;

/// The choices that a resumed run keeps.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Settings {
    pub(super) seed: u64,
    pub(super) binary: Option<PathBuf>,
}

pub(super) struct Inputs<'a> {
    pub(super) root: &'a Path,
    pub(super) settings: Settings,
    built: OnceCell<PathBuf>,
}

impl<'a> Inputs<'a> {
    pub(super) fn new(root: &'a Path, settings: Settings) -> Self {
        Self { root, settings, built: OnceCell::new() }
    }

    /// Returns the optimized program. Unless one was given, the first call builds it.
    pub(super) fn kvraft(&self) -> Result<&Path> {
        if let Some(path) = self.settings.binary.as_ref().or_else(|| self.built.get()) {
            return Ok(path);
        }
        let path = build_kvraft(self.root, "dist")?;
        Ok(self.built.get_or_init(|| path))
    }

    pub(super) fn first_seed(&self) -> u64 {
        self.settings.seed * SEED_COUNT
    }

    /// Returns a part's share of a check's `count` seeds.
    pub(super) fn seeds(&self, part: Part, count: u64) -> Range<u64> {
        part.seeds(self.first_seed(), count)
    }
}
