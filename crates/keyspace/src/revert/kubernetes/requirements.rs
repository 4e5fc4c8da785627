//! Checks that an object's dependencies will exist after the revert: its Namespace, its custom
//! resource definition, its volume and an owner.

use crate::kubernetes::{Facts, NAMESPACES, Owner};
use anyhow::Result;
use kvraft_client::proto::mvccpb::KeyValue;

use super::{Candidate, Note, ObjectChecker, Outcome, Remedy, Selection, Verdict};

/// Longer chains of requirements are not followed, which ends cycles.
pub(super) const DEPTH_MAX: u8 = 6;

/// The state of a required key after the revert.
#[derive(Clone)]
pub(super) enum PredictedState {
    Present(Summary),
    /// It is being deleted, or only the earlier state has it.
    Missing(Note),
    /// Neither state is known to have it.
    Unknown,
}

/// The properties of an object that its dependents need. They are empty if it is encrypted.
#[derive(Clone, Default)]
pub(super) struct Summary {
    /// The first stage in which the object exists.
    stage: u8,
    uid: String,
    /// The claim to which a volume is bound.
    claim_uid: String,
    /// Whether a volume's provisioner has been asked to delete its storage.
    is_reclaimed: bool,
    /// The versions that a definition lists.
    versions: Vec<String>,
}

impl PredictedState {
    fn present(record: &KeyValue, stage: u8) -> Self {
        let summary = Facts::read(&record.key, &record.value).map(|facts| Summary {
            stage,
            uid: facts.text("/metadata/uid").to_owned(),
            claim_uid: facts.text("/spec/claimRef/uid").to_owned(),
            is_reclaimed: facts.text("/spec/persistentVolumeReclaimPolicy") == "Delete"
                && matches!(facts.text("/status/phase"), "Released" | "Failed"),
            versions: facts.defined_versions(),
        });
        Self::Present(summary.unwrap_or_default())
    }

    fn size_bytes(&self) -> usize {
        match self {
            Self::Present(Summary { uid, claim_uid, versions, .. }) => {
                let texts = versions.iter().chain([uid, claim_uid]);
                texts.map(|text| size_of::<String>() + text.len()).sum()
            }
            // The remedy holds at most one key, which the text also contains.
            Self::Missing(note) => 2 * note.text.len(),
            Self::Unknown => 0,
        }
    }
}

/// Whether both UIDs are known, and differ.
fn differ(a: &str, b: &str) -> bool {
    !a.is_empty() && !b.is_empty() && a != b
}

impl ObjectChecker<'_> {
    pub(super) async fn check_requirements(
        &mut self,
        object: &Candidate<'_>,
        verdict: &mut Verdict,
    ) -> Result<()> {
        let facts = &object.facts;
        let location = object.facts.location();
        if object.depth >= DEPTH_MAX {
            return Ok(());
        }
        if !location.namespace.is_empty() && self.has_api_server(location).await? {
            let key = location.global_key(NAMESPACES, &location.namespace);
            self.require(object, &key, verdict).await?;
        }
        if let Some(key) = location.definition_key(&location.resource)
            && let Some(definition) = self.require(object, &key, verdict).await?
        {
            verdict.stage = verdict.stage.max(definition.stage);
            if let Some((_, version)) = facts.text("/apiVersion").split_once('/')
                && !definition.versions.is_empty()
                && !definition.versions.iter().any(|it| it == version)
            {
                let cause = format!("Its definition no longer has the version {version}.");
                self.block_permanently(object, &cause, verdict);
            }
        }
        let volume = facts.text("/spec/volumeName");
        if location.resource == "persistentvolumeclaims" && facts.text("/status/phase") == "Bound" {
            let key = location.global_key("persistentvolumes", volume);
            let found = self.require(object, &key, verdict).await?.unwrap_or_default();
            if differ(&found.claim_uid, facts.text("/metadata/uid")) {
                let cause = format!("Its volume {volume} now belongs to another claim.");
                self.block_permanently(object, &cause, verdict);
            } else if found.is_reclaimed {
                let text = format!(
                    "Kubernetes is deleting the storage of its volume {volume}. Set that volume's \
                     reclaim policy to Retain at once, and check the data."
                );
                verdict.warn(text, None);
            }
        }
        self.require_any(object, &facts.owners(), verdict).await?;
        let holder = if facts.is_derived() { None } else { facts.holder() };
        self.require_any(object, holder.as_slice(), verdict).await
    }

    /// Blocks the object unless `key` will exist.
    async fn require(
        &mut self,
        object: &Candidate<'_>,
        key: &str,
        verdict: &mut Verdict,
    ) -> Result<Option<Summary>> {
        match self.prospect(key, object.depth).await? {
            PredictedState::Present(summary) => return Ok(Some(summary)),
            PredictedState::Missing(note) => verdict.skip(Outcome::Blocked, note),
            PredictedState::Unknown if self.knows_earlier(key) => {
                let text = format!(
                    "It needs {key}, which was deleted even earlier. Revert that first, to an \
                     earlier revision or backup."
                );
                verdict.block(text, Some(Remedy::ListDeletions(key.to_owned().into())));
            }
            PredictedState::Unknown => verdict.skip(Outcome::Blocked, self.revert_first(key)),
        }
        Ok(None)
    }

    /// Blocks the object if it has owners, and none of them will exist.
    async fn require_any(
        &mut self,
        object: &Candidate<'_>,
        owners: &[Owner<'_>],
        verdict: &mut Verdict,
    ) -> Result<()> {
        let mut obstacle = Verdict::default();
        let mut is_kept = false;
        for owner in owners {
            let Some(key) = self.owner_key(object, owner).await? else {
                let text = format!(
                    "Its owner {} is of an unknown kind. If that is gone, Kubernetes deletes this \
                     object again.",
                    owner.name
                );
                verdict.warn(text, None);
                verdict.stage = verdict.stage.max(super::kinds::STAGE_UNKNOWN_OWNERS);
                is_kept = true;
                continue;
            };
            match self.require(object, &key, &mut obstacle).await? {
                // A derived object needs no matching UID, because a new owner creates it again.
                Some(found) if !differ(&found.uid, owner.uid) || object.facts.is_derived() => {
                    verdict.stage = verdict.stage.max(found.stage);
                    is_kept = true;
                }
                Some(_) => {
                    let cause = format!(
                        "Its owner {key} was created again with another UID, so Kubernetes would \
                         delete it."
                    );
                    self.block_permanently(object, &cause, &mut obstacle);
                }
                None => {}
            }
        }
        if let Some(note) = obstacle.note
            && !is_kept
        {
            verdict.skip(Outcome::Blocked, note);
        }
        Ok(())
    }

    /// Returns `None` if the owner's resource is unknown. A reference does not state whether the
    /// owner has a namespace, so both keys are tried.
    async fn owner_key(
        &mut self,
        object: &Candidate<'_>,
        Owner { resource, name, .. }: &Owner<'_>,
    ) -> Result<Option<String>> {
        let location = object.facts.location();
        if let Some(key) = location.definition_key(resource)
            && matches!(self.prospect(&key, object.depth).await?, PredictedState::Unknown)
        {
            return Ok(None);
        }
        let global = location.global_key(resource, name);
        let is_global = location.namespace.is_empty()
            || ["minions", NAMESPACES].contains(&resource.as_str())
            || !matches!(self.prospect(&global, object.depth).await?, PredictedState::Unknown);
        Ok(Some(if is_global { global } else { location.local_key(resource, name) }))
    }

    async fn prospect(&mut self, key: &str, depth: u8) -> Result<PredictedState> {
        let entry = (key.to_owned(), depth);
        if let Some(known) = self.cache.prospects.get(&entry) {
            return Ok(known.clone());
        }
        let prospect = self.predict(key, depth).await?;
        let cache = self.cache.reserve(key.len() + prospect.size_bytes());
        cache.prospects.insert(entry, prospect.clone());
        Ok(prospect)
    }

    async fn predict(&mut self, key: &str, depth: u8) -> Result<PredictedState> {
        let current = self.current(key).await?;
        let is_selected = self.revert.selects(key.as_bytes());
        if let Some(current) = &current {
            if Facts::read(&current.key, &current.value).is_some_and(|it| it.is_terminating()) {
                let text = format!(
                    "It needs {key}, which Kubernetes is deleting. Repeat this command when that \
                     is gone."
                );
                return Ok(PredictedState::Missing(Note::new(text, None)));
            }
            if !(is_selected && self.revert.options.overwrite) {
                return Ok(PredictedState::present(current, 0));
            }
        }
        let Some(earlier) = self.earlier(key).await? else {
            return Ok(
                current.map_or(PredictedState::Unknown, |it| PredictedState::present(&it, 0))
            );
        };
        let verdict = self.judge(&earlier, current.is_none(), depth + 1).await?;
        Ok(match (verdict.skip.and(verdict.note), current) {
            (Some(_), Some(current)) => PredictedState::present(&current, 0),
            (Some(Note { text, remedy }), None) => {
                let text = format!("It needs {key}, which is skipped: {text}");
                PredictedState::Missing(Note::new(text, remedy))
            }
            (None, _) if is_selected => PredictedState::present(&earlier, verdict.stage + 1),
            (None, _) => PredictedState::Missing(self.revert_first(key)),
        })
    }

    fn revert_first(&self, key: &str) -> Note {
        let text = format!("It needs {key}, which is gone. Revert that, and repeat this command.");
        Note::new(text, self.suggest_revert(Selection::key(key.to_owned())))
    }
}
