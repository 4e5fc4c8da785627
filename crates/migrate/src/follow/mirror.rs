//! Verifies that both clusters made the same changes, by comparing their watch events.
//!
//! `HashKV` reads all data, which takes too long for the cutover, when etcd rejects puts. It is
//! therefore used only at the start, and later changes are compared here.

use anyhow::{Context as _, Result, ensure};
use kvraft_base::checksum_append;
use kvraft_client::Client;

use super::{NEW_SNAPSHOT, changes::Change, etcd::Changes};

pub(super) struct Mirror {
    /// The new cluster's changes.
    changes: Changes,
    /// The last revision read from `changes`.
    revision: i64,
    /// Running checksums of each cluster's changes.
    target_checksum: u32,
    etcd_checksum: u32,
}

impl Mirror {
    /// Starts comparing after the revision `after`, at which both clusters must be equal.
    pub(super) async fn open(target: &Client, after: i64) -> Result<Self> {
        let changes = Changes::open(target, after).await?;
        Ok(Self { changes, revision: after, target_checksum: 0, etcd_checksum: 0 })
    }

    /// Adds etcd's next change.
    pub(super) fn add(&mut self, change: &Change) {
        self.etcd_checksum = checksum_append(self.etcd_checksum, &change.checksum.to_le_bytes());
    }

    /// Compares the checksums at `revision`, which is that of the last added change. The new
    /// cluster must have applied it.
    pub(super) async fn compare(&mut self, revision: i64) -> Result<()> {
        while self.revision < revision {
            let change = self.changes.next().await?.context("the cluster id has changed")?;
            self.target_checksum =
                checksum_append(self.target_checksum, &change.checksum.to_le_bytes());
            self.revision = change.revision;
        }
        ensure!(
            self.revision == revision && self.target_checksum == self.etcd_checksum,
            "the new cluster differs from etcd at revision {revision}. {NEW_SNAPSHOT}"
        );
        Ok(())
    }
}
