//! Puts files into a data directory that its server has not created.

use anyhow::{Context as _, Result};
use kvraft_base::Prng;

use crate::{
    case::{Case, Setup},
    files::Files,
    mutation::{Damage, paths_of},
};

/// The contents of every user's file.
const USERS_TEXT: &[u8] = b"An operator keeps this file here.\n";

/// Names that a server uses, or that resemble those.
const NAMES: [&str; 17] = [
    "install",
    "install.new",
    "probe",
    "peers",
    "peers.new",
    "restore",
    "refound",
    "refound.new",
    "forced",
    "identity.new",
    "table.new",
    "table.part",
    "table.rebuild",
    "table.unreadable",
    "journal.new",
    "journal/notes.new",
    "records/notes.rec",
];

/// Adds users' files that must neither change nor prevent a start, whatever else is damaged.
pub(crate) fn add_bystanders(setup: Setup, files: &mut Files) {
    for name in ["backup.new", "flight/notes", ".volatile/notes"] {
        files.insert(&setup.path(name), USERS_TEXT);
    }
    if setup.has_member_directory() {
        for name in ["install", "probe", "peers/notes", "records/notes", "table", "LOCK"] {
            files.insert(name, USERS_TEXT);
        }
    }
}

/// Adds a user's file or folder under an unused name that the server may need.
pub(crate) fn add_users_entry(setup: Setup, files: &mut Files, prng: &mut Prng) -> Result<Damage> {
    let mut paths = NAMES.map(|name| setup.path(name)).to_vec();
    paths.retain(|path| !files.0.contains_key(path));
    let path = prng.pick(&paths).context("all names are taken")?;
    let file = if prng.chance(1, 3) { format!("{path}/notes") } else { path.clone() };
    files.insert(&file, USERS_TEXT);
    Ok(Damage::new(path, format!("added the user's file {file}")))
}

/// Copies a file or folder from the data directory `source`.
pub(crate) fn add_foreign_entry(
    case: &Case,
    files: &mut Files,
    source: &Files,
    prng: &mut Prng,
) -> Result<Damage> {
    let paths = paths_of(case.kind, case.setup, source);
    let path = prng.pick(&paths).with_context(|| format!("there is no {:?}", case.kind))?;
    files.replace(path, source);
    Ok(Damage::new(path, "copied from another data directory".to_owned()))
}

/// The paths of the users' files that were deleted, moved or changed.
pub(crate) fn lost_users_files<'a>(before: &'a Files, after: &Files) -> Vec<&'a String> {
    let is_users = |files: &Files, path: &str| files.bytes(path) == Some(USERS_TEXT);
    before.0.keys().filter(|path| is_users(before, path) && !is_users(after, path)).collect()
}
