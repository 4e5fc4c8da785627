//! Checks that the objects of a writer's files still exist, and have their size.
//!
//! A damaged file stays in the manifest until it expires, because an operator may recover its
//! objects, and the changes before the first lost object can still be restored.

use std::{mem, sync::Arc};

use kvraft_backup::archive::base_name;
use kvraft_base::Revision;

use super::{
    BucketDisk, Store,
    disk::{BASES, CHANGES, SharedEntry},
    manifest::parse_object,
    store::Result,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// The files from which the newest state is restored.
    Newest,
    All,
}

impl BucketDisk {
    pub(super) async fn audit(&self, store: &Store, scope: Scope) -> Result<()> {
        let mut needed_after = Revision(0);
        for (revision, name, entry) in self.newest_first(BASES) {
            let file = entry.lock().body();
            let Some(object) = file.objects(&name).next() else { continue };
            if store.size(&object).await? != Some(file.body_size_bytes) {
                self.record_loss(&name, &entry);
            } else if scope == Scope::Newest {
                needed_after = revision;
                break;
            }
        }
        for (revision, name, entry) in self.newest_first(CHANGES) {
            if !is_complete(store, &name, &entry).await? {
                self.record_loss(&name, &entry);
            }
            if revision <= needed_after {
                break;
            }
        }
        Ok(())
    }

    /// Records damage that a read of this file has found.
    pub(crate) fn mark_damaged(&self, name: &str) -> Result<()> {
        self.record_loss(name, &self.entry(name)?);
        Ok(())
    }

    pub(crate) fn has_losses(&self) -> bool {
        !self.directory.lock().losses.is_empty()
    }

    /// Returns the files that were found lost or damaged since the last call.
    pub(crate) fn take_losses(&self) -> Vec<String> {
        mem::take(&mut self.directory.lock().losses)
    }

    /// The lowest revision of a base from which a restore of the newest state avoids all known
    /// damage, or `None` if the newest changes file is damaged.
    pub(crate) fn intact_after(&self) -> Option<Revision> {
        let directory = self.directory.lock();
        let lost = directory.lost_bases.keys().filter_map(|name| revision_of(name, BASES)).max();
        let lost = lost.unwrap_or_default();
        let Some(damaged) = directory.damaged.last() else { return Some(lost) };
        let mut later = directory.files.keys().filter(|name| *name > damaged);
        let successor = later.find_map(|name| revision_of(name, CHANGES))?;
        Some(successor.max(lost))
    }

    pub(crate) fn remove_lost_bases_before(&self, revision: Revision) {
        let mut directory = self.directory.lock();
        let expired = directory.lost_bases.range(..base_name(revision));
        let names: Vec<_> = expired.map(|(name, _)| name.clone()).collect();
        for name in names {
            directory.remove(&name);
        }
    }

    /// Removes the changes file that starts after `revision`, if it is damaged.
    pub(crate) fn remove_damaged(&self, revision: Revision) {
        let mut directory = self.directory.lock();
        let name = directory.damaged.iter().find(|it| revision_of(it, CHANGES) == Some(revision));
        if let Some(name) = name.cloned() {
            directory.remove(&name);
        }
    }

    fn newest_first(&self, kind: &str) -> Vec<(Revision, String, SharedEntry)> {
        let files = self.directory.lock().files.clone().into_iter().rev();
        files.filter_map(|(name, entry)| Some((revision_of(&name, kind)?, name, entry))).collect()
    }

    fn record_loss(&self, name: &str, entry: &SharedEntry) {
        let mut directory = self.directory.lock();
        // The file may have expired, or been replaced, during the check.
        if !directory.files.get(name).is_some_and(|current| Arc::ptr_eq(current, entry)) {
            return;
        }
        if name.starts_with(BASES) {
            directory.files.remove(name);
            directory.lost_bases.insert(name.to_owned(), Arc::clone(entry));
        } else if !directory.damaged.insert(name.to_owned()) {
            return;
        }
        directory.losses.push(name.to_owned());
    }
}

fn revision_of(name: &str, kind: &str) -> Option<Revision> {
    let (digits, _) = name.strip_prefix(kind)?.split_once('.')?;
    digits.parse().ok().map(Revision)
}

async fn is_complete(store: &Store, name: &str, entry: &SharedEntry) -> Result<bool> {
    let file = entry.lock().body();
    let is_part = |(owner, epoch, number): (&str, _, _)| owner == name && file.has(epoch, number);
    let mut listing = store.list(name);
    let mut found_bytes = 0_u64;
    while let Some(page) = listing.next_page().await? {
        for (object, size_bytes) in page {
            if parse_object(&object).is_some_and(is_part) {
                found_bytes = found_bytes.saturating_add(size_bytes);
            }
        }
    }
    Ok(found_bytes == file.body_size_bytes)
}
