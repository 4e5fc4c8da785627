//! The layout of the node's state in a flight recording.
//!
//! The encoding is positional, and nesting adds no bytes. A change to the order or types of the
//! fields, here or within a part, needs a new `flight::FORMAT_VERSION`.

use kvraft_base::Index;
use kvraft_raft::Output;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Node, admission::Admission, clients::Clients, context::Context};

impl Serialize for Node {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            cx,
            output: _,
            clients,
            admission,
            membership,
            leases,
            greetings,
            snapshot_outbox,
            snapshot_inbox,
            checkpoints,
            placement,
            frames_refused,
            leader_commit: _,
        } = self;
        let Context { options, me, incarnation, raft, bootstrap, led_by, unreachable } = cx;
        let Admission { version, limits, disk, deletions, stalls, health } = admission;
        let parked_retry_at = clients.parked_retry_at();
        let fields = (
            (options, me, incarnation, raft, bootstrap),
            (clients, led_by, unreachable, parked_retry_at),
            (membership, version, limits, leases, greetings),
            (snapshot_outbox, snapshot_inbox, checkpoints),
            (disk, deletions, stalls, health, placement, frames_refused),
        );
        fields.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (
            (options, me, incarnation, raft, bootstrap),
            (clients, led_by, unreachable, parked_retry_at),
            (membership, version, limits, leases, greetings),
            (snapshot_outbox, snapshot_inbox, checkpoints),
            (disk, deletions, stalls, health, placement, frames_refused),
        ) = Deserialize::deserialize(deserializer)?;
        Ok(Self {
            cx: Context { options, me, incarnation, raft, bootstrap, led_by, unreachable },
            output: Output::default(),
            clients: Clients::with_parked_retry_at(clients, parked_retry_at),
            admission: Admission { version, limits, disk, deletions, stalls, health },
            membership,
            leases,
            greetings,
            snapshot_outbox,
            snapshot_inbox,
            checkpoints,
            placement,
            frames_refused,
            leader_commit: Index::ZERO,
        })
    }
}
