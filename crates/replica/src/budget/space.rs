//! Divides a server's free disk space among its uses.

use kvraft_store::Space;

/// A use of disk space.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    Checkpoint,
    Cleaning,
    Snapshot,
    Put,
    Rewrite(Space),
    Optional,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct SpaceBudget {
    pub(crate) reserve_bytes: u64,
    pub(crate) deletion_bytes: u64,
}

impl SpaceBudget {
    /// The space that `purpose` must leave free.
    pub(crate) fn floor(&self, purpose: Purpose) -> u64 {
        let Self { reserve_bytes: reserve, deletion_bytes } = *self;
        match purpose {
            Purpose::Checkpoint => (reserve / 64).min(64 << 20),
            Purpose::Cleaning => reserve / 4,
            Purpose::Snapshot => reserve / 2,
            Purpose::Put => reserve.saturating_add(deletion_bytes),
            // A small copy may be the only way to accept puts again.
            Purpose::Rewrite(file)
                if file.in_use_bytes <= reserve
                    && file.in_use_bytes + reserve / 2 <= file.free_bytes() =>
            {
                file.in_use_bytes + reserve / 4 + deletion_bytes
            }
            Purpose::Rewrite(_) | Purpose::Optional => {
                reserve.saturating_mul(2).saturating_add(deletion_bytes)
            }
        }
    }
}
