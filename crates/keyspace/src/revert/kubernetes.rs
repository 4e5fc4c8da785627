//! Decides whether Kubernetes would keep a reverted object, and when to write it.
//!
//! Controllers react to each write, so objects are written in stages, each after what it needs. A
//! Namespace follows its objects: until it exists, the API server rejects the replacements that
//! controllers would create for them.
//!
//! Each stage takes one pass. The command has no credentials for the API server, so it checks
//! objects against the store alone, and compares encryption keys by name only.
//!
//! Invariant: a verdict depends only on the two pinned states and on the revert's start time, so
//! every pass assigns a key to the same stage.
//!
//! An object is blocked if
//! - it has a `deletionTimestamp` at that revision;
//! - its namespace, CRD, owner, volume, node or service account is gone or still being deleted;
//! - no current object of its kind has its encryption key, or it is plain text among encrypted
//!   ones;
//! - it is a deleted volume with the reclaim policy `Delete`, or the claim of such a volume;
//! - its owner has a new UID, its volume has another claim, or its CRD no longer lists its version;
//! - it is a service whose cluster IP or node port is taken, or a job past its TTL.
//!
//! An unfinished pod or endpoint slice of a controller is managed, and so is a generated IP address
//! or API service.

mod encryption;
mod kinds;
mod requirements;

use std::collections::{HashMap, HashSet};

use crate::kubernetes::{Address, Facts, Location, NAMESPACES};
use anyhow::Result;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvraft_client::{
    Client, Code, Error,
    proto::{etcdserverpb::RangeRequest, mvccpb::KeyValue},
};

use self::{encryption::Evidence, requirements::PredictedState};
use super::{Note, Outcome, Remedy, Revert, Selection, Source};
use crate::{Pages, pages::is_compacted, prefix_bounds};

/// The caches are cleared when they reach about this size.
const CACHE_SIZE_BYTES_MAX: usize = 8 << 20;

/// The most versions of an object that are read to find the start of its deletion.
const VERSION_COUNT_MAX: usize = 1_000;

/// The decision for one object.
#[derive(Default)]
pub(super) struct Verdict {
    /// The reason for not writing the object.
    pub(super) skip: Option<Outcome>,
    /// All writes of a stage are committed before the next stage starts.
    pub(super) stage: u8,
    pub(super) note: Option<Note>,
    /// Whether a controller may create an equivalent object first.
    pub(super) is_replaceable: bool,
}

impl Verdict {
    /// Marks the object as skipped. Only the first reason is kept, and it replaces any warning.
    fn skip(&mut self, outcome: Outcome, note: Note) {
        if self.skip.is_none() {
            self.skip = Some(outcome);
            self.note = Some(note);
        }
    }

    fn block(&mut self, text: impl AsRef<str>, remedy: Option<Remedy>) {
        self.skip(Outcome::Blocked, Note::new(text, remedy));
    }

    fn warn(&mut self, text: impl AsRef<str>, remedy: Option<Remedy>) {
        self.note.get_or_insert_with(|| Note::new(text, remedy));
    }
}

/// An object that the revert would write.
struct Candidate<'a> {
    record: &'a KeyValue,
    facts: Facts,
    is_deleted: bool,
    /// The length of the chain of requirements that led to this object.
    depth: u8,
}

impl Candidate<'_> {
    /// Copies the key, because a slice would keep its whole page in memory.
    fn key(&self) -> Bytes {
        Bytes::copy_from_slice(&self.record.key)
    }
}

/// Judges objects, and caches its lookups.
pub(super) struct ObjectChecker<'a> {
    revert: &'a Revert<'a>,
    cache: Cache,
    /// A prefix of Services, and the addresses that they use.
    addresses: (String, HashSet<Address>),
}

#[derive(Default)]
struct Cache {
    /// By key and depth. The depth keeps the results for a cycle independent of the cache.
    prospects: HashMap<(String, u8), PredictedState>,
    /// By resource and encryption key.
    evidence: HashMap<(String, Option<Vec<u8>>), Evidence>,
    /// Whether a root is that of an API server.
    roots: HashMap<String, bool>,
    size_bytes: usize,
}

impl Cache {
    /// Makes room for an entry with this much text.
    fn reserve(&mut self, size_bytes: usize) -> &mut Self {
        if self.size_bytes > CACHE_SIZE_BYTES_MAX {
            *self = Self::default();
        }
        self.size_bytes += size_bytes + 2 * size_of::<PredictedState>();
        self
    }
}

impl<'a> ObjectChecker<'a> {
    pub(super) fn new(revert: &'a Revert<'a>) -> Self {
        Self { revert, cache: Cache::default(), addresses: Default::default() }
    }

    /// Judges the earlier record of a key. Anything but a Kubernetes object is written at once.
    pub(super) fn judge<'b>(
        &'b mut self,
        record: &'b KeyValue,
        is_deleted: bool,
        depth: u8,
    ) -> BoxFuture<'b, Result<Verdict>> {
        Box::pin(async move {
            let mut verdict = Verdict::default();
            let Some(facts) = Facts::read(&record.key, &record.value) else { return Ok(verdict) };
            let object = Candidate { record, facts, is_deleted, depth };
            if unless_denied(self.check(&object, &mut verdict).await)? != Some(true) {
                let text = "This user may not read the keys that show whether Kubernetes can read \
                            and will keep this object.";
                match &mut verdict.note {
                    Some(note) if verdict.skip.is_none() => note.text.extend([" ", text]),
                    _ => verdict.warn(text, None),
                }
            }
            if self.revert.options.force {
                verdict.skip = None;
            }
            Ok(verdict)
        })
    }

    /// Returns whether all checks were permitted.
    async fn check(&mut self, object: &Candidate<'_>, verdict: &mut Verdict) -> Result<bool> {
        let Candidate { record, facts, .. } = object;
        // Other programs, such as Calico, store similar JSON, but have no such controllers.
        if record.value.starts_with(b"{") && !self.has_api_server(facts.location()).await? {
            return Ok(true);
        }
        verdict.stage = kinds::stage(facts);
        if facts.is_terminating() && !(facts.is_derived() && object.is_deleted) {
            self.block_terminating(object, verdict).await?;
        }
        // A user who may not read the keys for one check still gets the other checks.
        let encryption = unless_denied(self.check_encryption(object, verdict).await)?;
        if encryption.is_none() && facts.is_encrypted() {
            let text = "It is encrypted, and this user may not read the other objects of its kind. \
                        Make sure that the API server has its key, and revert only this object \
                        with --force.";
            verdict.block(text, None);
        }
        let requirements = unless_denied(self.check_requirements(object, verdict).await)?;
        self.check_kind(object, verdict).await?;
        Ok(encryption.and(requirements).is_some())
    }

    /// Every API server creates the Namespace `default`, which cannot be deleted.
    async fn has_api_server(&mut self, location: &Location) -> Result<bool> {
        if let Some(known) = self.cache.roots.get(&location.root) {
            return Ok(*known);
        }
        let key = location.global_key(NAMESPACES, "default");
        let exists = self.current(&key).await?.is_some() || self.earlier(&key).await?.is_some();
        self.cache.reserve(key.len()).roots.insert(location.root.clone(), exists);
        Ok(exists)
    }

    async fn block_terminating(&self, object: &Candidate<'_>, verdict: &mut Verdict) -> Result<()> {
        let before = object.record.mod_revision - 1;
        let revision = match self.revert.source {
            Source::History(_) => last_intact(self.revert.client, &object.key(), before).await?,
            Source::Backup(_) => Some((before, None)),
        };
        let selection = with_contents(object.facts.location());
        let selection = selection.unwrap_or_else(|| Selection::key(object.key()));
        let text = "Its deletion had already begun at that revision, and Kubernetes would complete \
                    it. Use an earlier revision or backup.";
        verdict.block(text, revision.map(|(revision, _)| Remedy::Revert(selection, revision)));
        Ok(())
    }

    async fn current(&self, key: &str) -> Result<Option<KeyValue>> {
        self.read(Source::History(self.revert.revision), key).await
    }

    /// A backup may have been opened for the selected keys only, so all others appear missing.
    async fn earlier(&self, key: &str) -> Result<Option<KeyValue>> {
        if self.knows_earlier(key) { self.read(self.revert.source, key).await } else { Ok(None) }
    }

    fn knows_earlier(&self, key: &str) -> bool {
        matches!(self.revert.source, Source::History(_))
            || crate::contains(&self.revert.bounds, key.as_bytes())
    }

    async fn read(&self, source: Source<'a>, key: &str) -> Result<Option<KeyValue>> {
        self.revert.pages(source, (key.to_owned().into(), Bytes::new())).next().await
    }

    fn current_folder(&self, prefix: &str) -> Pages<'a> {
        let bounds = prefix_bounds(&prefix.to_owned().into());
        self.revert.pages(Source::History(self.revert.revision), bounds)
    }

    fn suggest_revert(&self, selection: Selection) -> Option<Remedy> {
        Some(Remedy::Revert(selection, self.revert.source_revision()))
    }

    /// Blocks an object that only the API server can create again.
    fn block_permanently(&self, object: &Candidate<'_>, cause: &str, verdict: &mut Verdict) {
        let remedy = match self.revert.source {
            Source::History(revision) => Some(Remedy::Print(object.key(), revision)),
            Source::Backup(_) => None,
        };
        verdict.block(format!("{cause} Create a new object with kubectl instead."), remedy);
    }
}

/// Returns `None` if the user lacks a permission.
fn unless_denied<T>(result: Result<T>) -> Result<Option<T>> {
    result.map(Some).or_else(|error| match error.downcast_ref() {
        Some(Error::Refused { code: Code::PermissionDenied, .. }) => Ok(None),
        _ => Err(error),
    })
}

/// Selects a Namespace with its objects. Returns `None` for any other kind.
pub(crate) fn with_contents(location: &Location) -> Option<Selection> {
    (location.resource == NAMESPACES).then(|| Selection {
        namespace: Some(location.name.clone()),
        ..Selection::prefix(location.root.clone())
    })
}

/// Finds the last revision up to `revision` at which `key` was not an object whose deletion had
/// begun, and the object at that revision. Returns `None` if the history does not reach that far.
pub(crate) async fn last_intact(
    client: &Client,
    key: &Bytes,
    mut revision: i64,
) -> Result<Option<(i64, Option<Facts>)>> {
    for _ in 0..VERSION_COUNT_MAX {
        let request = RangeRequest { key: key.clone(), revision, ..RangeRequest::default() };
        let record = match client.range(request).await {
            Err(error) if is_compacted(&error) => None,
            response => response?.kvs.pop(),
        };
        let Some(record) = record else { break };
        match Facts::read(key, &record.value) {
            Some(facts) if facts.is_terminating() => revision = record.mod_revision - 1,
            facts => return Ok(Some((revision, facts))),
        }
    }
    Ok(None)
}
