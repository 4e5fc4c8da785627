//! Backups in S3 and compatible object stores.
//!
//! A single backup is one object. A continuous backup has the same files as in a folder, so that
//! retention and restore work on both through `Disk`. Objects cannot grow, so a file consists of
//! immutable objects, and a manifest lists them:
//!
//! | object | contents |
//! |---|---|
//! | `manifest` | the format; in format 1, which a writer [converts](legacy), the only manifest |
//! | `manifests/NUMBER` | one commit: the files, the objects of each, and the newest few changes |
//! | `receipts/NUMBER` | proof that this commit existed |
//! | `tokens/EPOCH-writer-NONCE` | proof that no later writer has pruned manifests |
//! | `FILE.EPOCH.NUMBER` | a whole base, or a piece of a changes file |
//!
//! Snapshots pass through `TMPDIR`, because a base is named after its contents, and a restore reads
//! it at random offsets.
//!
//! Invariants:
//! - a [commit](commits) is atomic, and fences all earlier writers;
//! - an object is complete before a manifest lists it, and is deleted only an hour after the
//!   removal of its file is committed;
//! - each writer has its own epoch and never reuses a number, so a delayed or repeated request
//!   cannot change a listed object.

mod audit;
mod commits;
mod connector;
mod disk;
mod legacy;
mod listing;
mod manifest;
mod pieces;
mod receipts;
mod settings;
mod store;
#[cfg(test)]
mod tests;
mod transfer;
mod upkeep;
mod writer;

use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};

pub(crate) use self::{disk::BucketDisk, manifest::MANIFEST, store::Store, writer::BucketWriter};

/// Runs requests for synchronous code. Their sockets and timers have their own runtime, because the
/// caller may have none, or be blocking its only thread.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("kvraft-bucket").enable_all();
        builder.build().expect("the process can start a thread")
    });
    let _entered = RUNTIME.enter();
    futures::executor::block_on(tokio::task::unconstrained(future))
}
