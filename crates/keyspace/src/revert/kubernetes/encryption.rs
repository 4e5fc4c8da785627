//! Checks that the API server can still decrypt an object.
//!
//! One unreadable value fails every list of its resource. The API server's configuration is not
//! stored, so the evidence is whether a current object of that resource has the same encryption key.

use crate::kubernetes::encryption_key;
use anyhow::Result;
use kvraft_base::Escaped;

use super::{Candidate, ObjectChecker, Source, Verdict};

/// The use of an encryption key, or of plain text, by the current objects of a resource.
#[derive(Clone, Copy)]
pub(super) enum Evidence {
    Used,
    Unused,
    NoObjects,
}

impl ObjectChecker<'_> {
    pub(super) async fn check_encryption(
        &mut self,
        object: &Candidate<'_>,
        verdict: &mut Verdict,
    ) -> Result<()> {
        let location = object.facts.location();
        let resource = &location.resource;
        let key = encryption_key(&object.record.value);
        let evidence = self.evidence(location.folder(resource), key).await?;
        let risk = |state: &str, entry: &str| {
            format!(
                "It is {state}, unlike all current {resource}. Unless the API server's encryption \
                 configuration has {entry}, every list of {resource} would fail. Make sure that \
                 it does, and revert only this key with --force."
            )
        };
        let Some(key) = key else {
            if matches!(evidence, Evidence::Unused) {
                verdict.block(risk("not encrypted", "the provider identity"), None);
            }
            return Ok(());
        };
        let state = format!("encrypted with the key {}", Escaped(key));
        match (evidence, self.revert.source) {
            (Evidence::Used, _) => {
                let text = format!(
                    "It is {state}, so its owners are not checked. Current {resource} use a key \
                     of that name."
                );
                verdict.warn(text, None);
            }
            // Kubernetes keeps only minutes of history, which rarely include a rotation.
            (Evidence::NoObjects, Source::History(_)) => {
                let text = format!(
                    "It is {state}. If the API server no longer has that key, every list of \
                     {resource} fails until you delete the object with `kvraft del`."
                );
                verdict.warn(text, None);
            }
            _ => verdict.block(risk(&state, "that key"), None),
        }
        Ok(())
    }

    async fn evidence(&mut self, folder: String, key: Option<&[u8]>) -> Result<Evidence> {
        let entry = (folder, key.map(<[u8]>::to_vec));
        if let Some(known) = self.cache.evidence.get(&entry) {
            return Ok(*known);
        }
        let mut pages = self.current_folder(&entry.0);
        let mut evidence = Evidence::NoObjects;
        while let Some(record) = pages.next().await? {
            if encryption_key(&record.value) == key {
                evidence = Evidence::Used;
                break;
            }
            evidence = Evidence::Unused;
        }
        let size_bytes = entry.0.len() + key.map_or(0, <[u8]>::len);
        self.cache.reserve(size_bytes).evidence.insert(entry, evidence);
        Ok(evidence)
    }
}
