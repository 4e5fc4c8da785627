//! Tracks the table's checkpoints, and derives from them which entries the journal must retain.

use kvraft_base::{Index, Position};
use kvraft_store::{LAGGING_RETENTION_FACTOR, RetentionBounds};
use serde::{Deserialize, Serialize};

use super::{context::Context, greetings::Greetings};

/// The positions of the newest checkpoint and the one before it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Checkpoints {
    newest: Position,
    previous: Position,
}

impl Checkpoints {
    pub(super) fn new(newest: Position) -> Self {
        Self { newest, previous: Position::ZERO }
    }

    pub(super) fn newest(&self) -> Index {
        self.newest.index
    }

    pub(super) fn on_snapshot_installed(&mut self, position: Position) {
        *self = Self { newest: position, previous: position };
    }

    pub(super) fn on_checkpointed(&mut self, position: Position) {
        if self.newest.index < position.index {
            self.previous = self.newest;
            self.newest = position;
        }
    }

    /// The lowest match index of the connected followers whose next entry is still in the journal,
    /// and within the raised limit on the number of retained entries.
    pub(super) fn lagging_match_index(&self, cx: &Context, greetings: &Greetings) -> Option<Index> {
        let status = cx.raft.status();
        let count_max = cx.options.retain_count.saturating_mul(LAGGING_RETENTION_FACTOR);
        let oldest = Index(self.newest.index.0.saturating_sub(count_max));
        let oldest = oldest.max(status.released.index);
        let connected = status.peers.iter().filter(|peer| greetings.is_connected(cx, peer.id));
        connected.map(|peer| peer.matched).filter(|matched| oldest <= *matched).min()
    }

    /// Allows the release of entries up to the second-newest checkpoint, except those after `pin`,
    /// which the recipient of a snapshot still needs.
    pub(super) fn retention(
        &self,
        cx: &Context,
        pin: Option<Index>,
        is_scarce: bool,
    ) -> RetentionBounds {
        // When disk space is low, do not retain log entries for followers that are catching up from
        // a snapshot.
        let pin = if is_scarce { None } else { pin };
        let after = pin.map_or(self.previous.index, |pin| pin.min(self.previous.index));
        let retained = self.newest.index.0.saturating_sub(cx.options.retain_count);
        let useful_after = if is_scarce { after } else { after.min(Index(retained)) };
        RetentionBounds { after, useful_after, is_scarce }
    }
}
