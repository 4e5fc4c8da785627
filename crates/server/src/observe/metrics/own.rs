//! Metrics that etcd lacks, such as disk space and replication lag.
//!
//! They use etcd's labels, so they can be joined with etcd's metrics.

use super::{Metrics, text::Text};
use crate::{peers::PeerNet, runtime::driver::ServerStatus};

impl Metrics {
    pub(super) fn write_own(
        &self,
        text: &mut Text,
        snapshot: &ServerStatus,
        peers: Option<&PeerNet>,
    ) {
        let raft = &snapshot.raft;
        let help = "Bytes that are free on the disk of the data directory.";
        text.gauge("kvraft_disk_free_bytes", help, self.free_size_bytes());
        for (name, help, is_so) in [
            (
                "kvraft_disk_nearly_full",
                "1 if this server is below its disk reserve, or its quota makes the cluster reject puts.",
                snapshot.condition.is_disk_low || snapshot.refusing_growth.contains(&raft.id),
            ),
            (
                "kvraft_stalled",
                "1 if this server makes no progress. The log and /readyz name the cause.",
                snapshot.condition.stall.is_some(),
            ),
            (
                "kvraft_log_incomplete",
                "1 if a part of the log was lost, until the other servers have repaired it.",
                raft.log_incomplete,
            ),
        ] {
            text.gauge(name, help, u8::from(is_so));
        }
        for (name, help, from, to) in [
            (
                "kvraft_unsynced_entries",
                "Entries of the log that wait for this server's disk.",
                raft.durable.0,
                raft.last.index.0,
            ),
            (
                "kvraft_unapplied_entries",
                "Entries that are committed and not applied here.",
                raft.applied.0,
                raft.commit.0,
            ),
            (
                "kvraft_journal_entries",
                "Entries that the journal holds.",
                raft.released.index.0,
                raft.last.index.0,
            ),
        ] {
            text.gauge(name, help, to.saturating_sub(from));
        }
        let name = "kvraft_follower_behind_entries";
        text.head(name, "gauge", "Entries that a follower lacks, as its leader says.");
        for peer in &raft.peers {
            let behind = raft.last.index.0.saturating_sub(peer.matched.0);
            text.sample(name, &[("To", &format!("{:x}", peer.id.0))], behind);
        }
        if let Some(peers) = peers {
            write_connections(text, peers);
        }
    }
}

fn write_connections(text: &mut Text, peers: &PeerNet) {
    let counts = peers.counts();
    let (waiting, connects) = ("kvraft_peer_waiting_bytes", "kvraft_peer_connects_total");
    text.head(waiting, "gauge", "Bytes that wait to be sent to a peer.");
    for (id, counts) in &counts {
        let size = counts.control_bytes_waiting + counts.bulk_bytes_waiting;
        text.sample(waiting, &[("To", &format!("{:x}", id.0))], size);
    }
    text.head(connects, "counter", "Connections made to a peer.");
    for (id, counts) in &counts {
        text.sample(connects, &[("To", &format!("{:x}", id.0))], counts.connects);
    }
}
