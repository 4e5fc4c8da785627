//! Commits, reads and prunes numbered manifests.
//!
//! A writer commits by creating the manifest with the next number, with `If-None-Match`. That alone
//! does not fence it, because pruning frees old numbers. A commit therefore counts only once it is
//! confirmed, in one of two ways:
//! - a listing shows that it is the newest manifest;
//! - the writer's token still exists. It was created before such a listing, so every later writer
//!   finds it, and deletes it before pruning. Reading it is much cheaper than a listing.
//!
//! This needs no clock, and adds no version to an object. The costs are that an idle writer polls
//! its token, a start after a crash waits 10 s, and only receipts reveal that the newest manifests
//! were deleted.
//!
//! Invariants:
//! - manifest `n` is deleted only after manifest `n + KEPT_COUNT` was confirmed, so the newest
//!   `KEPT_COUNT` numbers have each been created only once;
//! - a deleted token never exists again;
//! - `manifest` has format 2 before a numbered manifest exists, so a build that knows only format 1
//!   can neither commit nor read outdated files.

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_base::DiskErrorKind;
use kvraft_server::random_u64;
use object_store::{ObjectStoreExt as _, PutMode, UpdateVersion};

use super::{
    Store, legacy,
    manifest::{MANIFEST, MANIFEST_SIZE_BYTES_MAX, Manifest, NUMBER_MAX, Status},
    receipts,
    store::{self, if_found},
};
use crate::wall_ms;

const MANIFESTS: &str = "manifests/";
const TOKENS: &str = "tokens/";
const MANIFEST_SIZE_BYTES_USUAL: usize = 128 << 10;
/// Fewer than `KEPT_COUNT`, so that a listing ends before the delete markers of a versioned bucket.
const LISTED_COUNT: usize = 10;
pub(super) const KEPT_COUNT: u64 = if cfg!(test) { 2 } else { 12 };
const READ_ATTEMPT_COUNT_MAX: u32 = 10;

/// Names count down, so that the newest manifest comes first in a listing.
pub(super) fn manifest_name(number: u64) -> String {
    format!("{MANIFESTS}{:018}", NUMBER_MAX - number)
}

fn parse_manifest_name(name: &str) -> Option<u64> {
    let number = NUMBER_MAX.checked_sub(name.strip_prefix(MANIFESTS)?.parse().ok()?)?;
    (manifest_name(number) == name).then_some(number)
}

fn parse_token_epoch(name: &str) -> Option<u64> {
    let (epoch, nonce) = name.strip_prefix(TOKENS)?.split_once("-writer-")?;
    u64::from_str_radix(nonce, 16).ok()?;
    epoch.parse().ok()
}

/// The last commit of a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Newest {
    pub(super) manifest: Manifest,
    root: Root,
}

/// The state of the object `manifest`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Root {
    /// Missing, in a new prefix.
    Unused,
    /// The only manifest, in format 1.
    Legacy(UpdateVersion),
    /// Not a marker: the object is missing, or still holds the prefix's initial manifest.
    Unmarked,
    /// States only the format, so a reader fails if all numbered manifests are lost.
    Marker,
}

impl Newest {
    /// The state of a prefix without a backup.
    pub(super) fn unused(cluster: u64) -> Self {
        Self { manifest: Manifest { cluster, ..Manifest::default() }, root: Root::Unused }
    }

    /// Returns a manifest that includes every commit that was confirmed before the call.
    pub(super) async fn read(store: &Store) -> Result<Option<Self>> {
        let (initial, root) = match get(store, MANIFEST).await? {
            Some((Some(manifest), version)) if manifest.is_legacy() => {
                return Ok(Some(Self { manifest, root: Root::Legacy(version) }));
            }
            Some((Some(initial), _)) => (Some(initial), Root::Unmarked),
            Some((None, _)) => (None, Root::Marker),
            // Reading a single backup must not need the permission to list.
            None if store.is_object().await => return Ok(None),
            None => (None, Root::Unmarked),
        };
        let numbered = read_numbered(store).await?;
        let manifest = initial.into_iter().chain(numbered).max_by_key(|it| it.number);
        ensure!(manifest.is_some() || root != Root::Marker, manifests_missing(store));
        Ok(manifest.map(|manifest| Self { manifest, root }))
    }
}

/// Reads a manifest, or the marker as the inner `None`.
pub(super) async fn get(
    store: &Store,
    name: &str,
) -> Result<Option<(Option<Manifest>, UpdateVersion)>> {
    let found = store.get(name, MANIFEST_SIZE_BYTES_USUAL, MANIFEST_SIZE_BYTES_MAX).await;
    let Some((bytes, version)) = if_found(found)? else { return Ok(None) };
    let manifest = Manifest::decode(&bytes).with_context(|| store.url(name))?;
    Ok(Some((manifest, version)))
}

async fn read_numbered(store: &Store) -> Result<Option<Manifest>> {
    let mut newest = newest_number(store).await?;
    for _ in 0..READ_ATTEMPT_COUNT_MAX {
        let Some(number) = newest else { return Ok(None) };
        let name = manifest_name(number);
        let found = get(store, &name).await?;
        // Since the first listing, a fenced writer may have reused this number after its pruning.
        newest = newest_number(store).await?;
        if let Some((Some(manifest), _)) = found
            && newest < Some(number + KEPT_COUNT)
        {
            ensure!(manifest.number == number, "{} was renamed", store.url(&name));
            return Ok(Some(manifest));
        }
    }
    bail!("{}: cannot read the newest listed manifest: try again", store.url(""))
}

pub(super) async fn newest_number(store: &Store) -> Result<Option<u64>> {
    let mut listing = store.list(MANIFESTS).with_page_size(LISTED_COUNT);
    let mut newest = None;
    let mut is_sorted = true;
    while let Some(page) = listing.next_page().await? {
        newest = newest.max(page.iter().filter_map(|(name, _)| parse_manifest_name(name)).max());
        // Amazon's directory buckets list in arbitrary order.
        is_sorted &= page.is_sorted();
        if is_sorted && page.len() >= LISTED_COUNT && newest.is_some() {
            break;
        }
    }
    Ok(newest)
}

/// One writer's sequence of commits. It must not be used after an error.
#[derive(Debug)]
pub(super) struct Committer {
    /// The number of the last confirmed manifest.
    pub(super) number: u64,
    epoch: u64,
    pub(super) token: Option<String>,
}

impl Committer {
    /// Commits the files of `newest` with the next epoch, unless another commit has followed it.
    pub(super) async fn take_over(store: &Store, newest: Newest) -> Result<(Self, Manifest)> {
        let Newest { mut manifest, root } = newest;
        if root == Root::Unused {
            make_initial(store, &mut manifest).await?;
            create(store, MANIFEST, &manifest).await?;
        }
        check_conditions(store, &root, &manifest).await?;
        if let Root::Legacy(version) = &root {
            make_initial(store, &mut manifest).await?;
            legacy::replace(store, &manifest, version).await?;
        }
        let mut this = Self { number: manifest.number, epoch: manifest.epoch + 1, token: None };
        manifest.status = Status::Running;
        this.commit(store, &mut manifest).await?;
        if root != Root::Marker {
            store.put(MANIFEST, Manifest::marker(), PutMode::Overwrite).await?;
        }
        if root == Root::Unmarked {
            check_conditions(store, &Root::Marker, &manifest).await?;
        }
        Ok((this, manifest))
    }

    /// Sets the manifest's number, epoch and nonce, and commits it.
    pub(super) async fn commit(&mut self, store: &Store, manifest: &mut Manifest) -> Result<()> {
        manifest.epoch = self.epoch;
        manifest.nonce = random_u64();
        let number = self.number + 1;
        ensure!(number < NUMBER_MAX, "{}: too many commits: use another prefix", store.url(""));
        manifest.number = number;
        let name = manifest_name(number);
        create(store, &name, manifest).await?;
        if !self.has_token(store).await? {
            self.token = Some(create_token(store, self.epoch).await?);
            let newest = newest_number(store).await?;
            ensure!(newest <= Some(number), other_writer(store));
            ensure!(
                newest == Some(number),
                "{} was written, but is not listed: it was deleted, or the store's listings are \
                 not strongly consistent",
                store.url(&name)
            );
        }
        self.number = number;
        Ok(())
    }

    pub(super) async fn has_token(&self, store: &Store) -> Result<bool> {
        let Some(token) = &self.token else { return Ok(false) };
        Ok(store.size(token).await?.is_some())
    }
}

/// Sets the number and the nonce of a prefix's initial manifest.
async fn make_initial(store: &Store, manifest: &mut Manifest) -> Result<()> {
    // Start above the numbers of a deleted backup in this prefix, whose writer may resume.
    let by_clock = wall_ms().saturating_mul(1000).clamp(1, NUMBER_MAX / 2);
    let listed = newest_number(store).await?.unwrap_or(0);
    manifest.number = by_clock.max(listed + 1);
    manifest.nonce = random_u64();
    Ok(())
}

/// Fails unless the store rejects a write whose condition is false. The write repeats the content
/// of `manifest`, so that a refusal leaves the prefix as it was.
async fn check_conditions(store: &Store, root: &Root, current: &Manifest) -> Result<()> {
    let refusal = || ignores_condition(store, "If-None-Match");
    match root {
        Root::Legacy(_) => legacy::check_conditions(store, current).await?,
        Root::Marker => ensure!(!create_marker(store).await?, refusal()),
        // The caller has just created the object.
        Root::Unused => match store.put(MANIFEST, current.encode(), PutMode::Create).await {
            Ok(_) => {
                store.delete([MANIFEST.to_owned()]).await.with_context(refusal)?;
                bail!(refusal());
            }
            Err(error) if error.kind == DiskErrorKind::Locked => {}
            Err(error) => return Err(error.into()),
        },
        // The object may be missing, so the caller checks once it has written the marker.
        Root::Unmarked => {}
    }
    Ok(())
}

async fn create(store: &Store, name: &str, manifest: &Manifest) -> Result<()> {
    let is_created = put_if(store, name, manifest, PutMode::Create).await?;
    ensure!(is_created, other_writer(store));
    Ok(())
}

/// Writes a manifest if the condition of `mode` holds, and returns whether it did.
pub(super) async fn put_if(
    store: &Store,
    name: &str,
    manifest: &Manifest,
    mode: PutMode,
) -> Result<bool> {
    let bytes = manifest.encode();
    ensure!(bytes.len() <= MANIFEST_SIZE_BYTES_MAX, "the backup has too many files: lower --keep");
    match store.put(name, bytes, mode).await {
        Ok(_) => Ok(true),
        // After a lost response, the retry conflicts with the first attempt.
        Err(error) if error.kind == DiskErrorKind::Locked => {
            Ok(get(store, name).await?.is_some_and(|(found, _)| found.as_ref() == Some(manifest)))
        }
        Err(error) => Err(error.into()),
    }
}

/// Writes the marker unless `manifest` exists, and returns whether it did.
pub(super) async fn create_marker(store: &Store) -> Result<bool> {
    match store.put(MANIFEST, Manifest::marker(), PutMode::Create).await {
        Ok(_) => Ok(true),
        Err(error) if error.kind == DiskErrorKind::Locked => Ok(false),
        Err(error) => Err(error.into()),
    }
}

async fn create_token(store: &Store, epoch: u64) -> store::Result<String> {
    // Each attempt has its own name, so that a delayed one cannot bring back a deleted token.
    let create = || async {
        let name = format!("{TOKENS}{epoch}-writer-{:016x}", random_u64());
        store.backend.put(&store.key(&name), "kvraft".into()).await?;
        Ok(name)
    };
    store.request("write", TOKENS, 0, create).await
}

/// Deletes the tokens of the writers before `epoch`. This is safe at any time.
pub(super) async fn revoke_tokens(store: &Store, epoch: u64) -> store::Result<()> {
    store.delete_if(TOKENS, |name| parse_token_epoch(name).is_some_and(|it| it < epoch)).await
}

/// Deletes the manifests and receipts that one writer has superseded.
#[derive(Debug)]
pub(super) struct Pruner {
    epoch: u64,
    /// Whether the tokens and manifests that earlier writers have left are deleted.
    has_swept: bool,
    /// The lowest number that this writer has yet to delete.
    next: u64,
    /// The number up to which receipts are deleted.
    pruned_receipt: u64,
}

impl Pruner {
    /// `first` is the manifest with which the writer took over.
    pub(super) fn new(first: &Manifest) -> Self {
        let next = (first.number + 1).saturating_sub(KEPT_COUNT);
        Self { epoch: first.epoch, has_swept: false, next, pruned_receipt: 0 }
    }

    /// Keeps the `KEPT_COUNT` manifests up to `confirmed`.
    pub(super) async fn prune(&mut self, store: &Store, confirmed: u64) -> Result<()> {
        if !self.has_swept {
            revoke_tokens(store, self.epoch).await?;
        }
        let end = (confirmed + 1).saturating_sub(KEPT_COUNT);
        store.delete((self.next..end).map(manifest_name)).await?;
        self.next = end;
        // These come last, because listing many delete markers can time out.
        if !self.has_swept {
            let is_left = |name: &str| parse_manifest_name(name).is_some_and(|it| it < end);
            store.delete_if(MANIFESTS, is_left).await?;
            self.has_swept = true;
        }
        self.pruned_receipt = receipts::prune(store, self.pruned_receipt).await?;
        Ok(())
    }
}

pub(super) fn ignores_condition(store: &Store, header: &str) -> String {
    format!(
        "{}: the store ignores conditional writes ({header}), so a second writer could damage the \
         backup. Upgrade the store, or take backups without --continuous",
        store.url("")
    )
}

pub(super) fn other_writer(store: &Store) -> String {
    format!(
        "{}: another process is writing this backup: stop it, or use another prefix",
        store.url("")
    )
}

pub(super) fn manifests_missing(store: &Store) -> String {
    format!(
        "{}: the manifest is missing. A `base-` object can still be restored by its full name. To \
         back up, use another prefix",
        store.url("")
    )
}
