//! Unicode normalization of names and the cluster token. `ü` is one code point on some keyboards
//! and two on others, and ids are derived from the bytes (see [`derived_id`]).
//!
//! Invariant: a data directory keeps ids that were derived from another normalization form.

use kvraft_store::Identity;
use unicode_normalization::UnicodeNormalization as _;

use super::{ConfigFile, derived_id};

/// Normalizes the cluster token and member names to Unicode NFC, unless the data directory's ids
/// were derived from another normalization form.
pub(super) fn normalize(file: ConfigFile, identity: Option<&Identity>) -> ConfigFile {
    let names = file.members.iter().map(|member| &member.name);
    if names.chain(&file.name).chain(&file.cluster_token).all(|text| text.is_ascii()) {
        return file;
    }
    let composed = map_names(&file, |text| text.nfc().collect());
    let decomposed = map_names(&file, |text| text.nfd().collect());
    let matches_directory =
        |file: &ConfigFile| identity.is_some_and(|stored| has_derived_ids(stored, file));
    let mut spellings = [composed.clone(), file, decomposed].into_iter();
    spellings.find(matches_directory).unwrap_or(composed)
}

/// Returns a copy of `file` with `spell` applied to every name and to the cluster token.
fn map_names(file: &ConfigFile, spell: impl Fn(&str) -> String) -> ConfigFile {
    let mut file = file.clone();
    let names = file.members.iter_mut().map(|member| &mut member.name);
    for text in names.chain(&mut file.name).chain(&mut file.cluster_token) {
        *text = spell(text);
    }
    file
}

/// Whether `identity` has the ids that are derived from `file`.
fn has_derived_ids(identity: &Identity, file: &ConfigFile) -> bool {
    let Some(token) = &file.cluster_token else { return false };
    let id = |given: Option<u64>, name: &str| given.unwrap_or_else(|| derived_id(token, name));
    let mut members = file.members.iter().map(|member| id(member.id, &member.name));
    let has_member = file.members.is_empty() || members.any(|id| id == identity.member.0);
    has_member && id(file.cluster, "") == identity.cluster.0
}
