//! Metrics of snapshot transfers and lost connections, per peer.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kvraft_base::{Index, Instant, MemberId};
use kvraft_raft::{Event, Status};
use kvraft_replica::{LaneOutput, NodeIn, TableIn};

use super::{Histogram, text::Text};

/// Snapshot transfers with one peer in one direction.
struct Transfers {
    /// The start of the transfer in progress.
    began: Option<Instant>,
    successes: u64,
    failures: u64,
    durations: Histogram,
}

impl Default for Transfers {
    fn default() -> Self {
        // etcd's buckets.
        let durations = Histogram::doubling(Duration::from_millis(100), 10);
        Self { began: None, successes: 0, failures: 0, durations }
    }
}

impl Transfers {
    fn succeed(&mut self, now: Instant) {
        if let Some(began) = self.began.take() {
            self.successes += 1;
            self.durations.count(now.since(began));
        }
    }

    fn fail(&mut self) {
        self.failures += u64::from(self.began.take().is_some());
    }
}

#[derive(Default)]
struct Peer {
    sent: Transfers,
    /// The last entry in the snapshot that is being sent, once the peer has taken a chunk.
    sent_index: Option<Index>,
    received: Transfers,
    disconnects: u64,
}

#[derive(Default)]
struct State {
    peers: BTreeMap<MemberId, Peer>,
    is_installing: bool,
}

impl State {
    fn peer(&mut self, id: MemberId) -> &mut Peer {
        self.peers.entry(id).or_default()
    }

    /// Ends the incoming transfer; `installed_at` is `None` if it has failed.
    fn end_import(&mut self, installed_at: Option<Instant>) {
        for peer in self.peers.values_mut() {
            match installed_at {
                Some(now) => peer.received.succeed(now),
                None => peer.received.fail(),
            }
        }
        self.is_installing = false;
    }
}

/// The counts of all peers. The lock is taken only for rare events.
#[derive(Default)]
pub(super) struct PeerMetrics(Mutex<State>);

impl PeerMetrics {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn on_input(&self, input: &NodeIn) {
        match input {
            NodeIn::Disconnected(id) => self.state().peer(*id).disconnects += 1,
            NodeIn::InstallRefused(_) => self.state().end_import(None),
            _ => {}
        }
    }

    pub(super) fn on_output(&self, output: &LaneOutput, now: Instant, status: impl Fn() -> Status) {
        match output {
            LaneOutput::Table(TableIn::Export { to, .. }) => {
                self.state().peer(*to).sent.began = Some(now);
            }
            LaneOutput::Table(TableIn::ExportTaken { to, position, .. }) => {
                self.state().peer(*to).sent_index = Some(position.index);
            }
            LaneOutput::Table(TableIn::ExportClose { to }) => {
                let matched = status().peers.iter().find(|it| it.id == *to).map(|it| it.matched);
                let mut state = self.state();
                let peer = state.peer(*to);
                match peer.sent_index.take().zip(matched) {
                    Some((index, matched)) if matched >= index => peer.sent.succeed(now),
                    Some(_) | None => peer.sent.fail(),
                }
            }
            LaneOutput::Table(TableIn::Import { from, .. }) => {
                let mut state = self.state();
                if state.peer(*from).received.began.is_none() {
                    // It replaces a transfer from an earlier leader, if there is one.
                    state.end_import(None);
                    state.peer(*from).received.began = Some(now);
                }
            }
            LaneOutput::Table(TableIn::ImportDrop) => self.state().end_import(None),
            LaneOutput::Table(TableIn::Install { .. }) => self.state().is_installing = true,
            LaneOutput::Event(Event::SnapshotInstalled { .. }) => {
                self.state().end_import(Some(now))
            }
            _ => {}
        }
    }

    /// Writes samples for every other member, and forgets former members.
    pub(super) fn write(&self, text: &mut Text, raft: &Status) {
        let mut state = self.state();
        let mut ids = raft.membership.members.ids();
        ids.remove(&raft.id);
        state.peers.retain(|id, _| ids.contains(id));
        ids.iter().for_each(|id| _ = state.peer(*id));
        let peers = || state.peers.iter().map(|(id, peer)| (format!("{:x}", id.0), peer));

        let help = "1 while this member installs a snapshot from the leader.";
        let is_installing = u8::from(state.is_installing);
        text.gauge("etcd_server_snapshot_apply_in_progress_total", help, is_installing);
        let (name, me) = ("etcd_network_disconnected_peers_total", format!("{:x}", raft.id.0));
        text.head(name, "counter", "Times that the connection to a peer was lost.");
        for (id, peer) in peers() {
            text.sample(name, &[("Local", &me), ("Remote", &id)], peer.disconnects);
        }
        let sent: Vec<_> = peers().map(|(id, peer)| (id, &peer.sent)).collect();
        write_transfers(text, ("send", "To", "Outgoing"), &sent);
        let received: Vec<_> = peers().map(|(id, peer)| (id, &peer.received)).collect();
        write_transfers(text, ("receive", "From", "Incoming"), &received);
    }
}

type Column = fn(&Transfers) -> u64;

fn write_transfers(
    text: &mut Text,
    (verb, label, direction): (&str, &str, &str),
    peers: &[(String, &Transfers)],
) {
    let columns: [(&str, &str, &str, Column); 3] = [
        ("success", "counter", "that were installed", |it| it.successes),
        ("failures", "counter", "that were abandoned", |it| it.failures),
        ("inflights_total", "gauge", "in progress", |it| it.began.is_some().into()),
    ];
    for (suffix, kind, help, value) in columns {
        let name = format!("etcd_network_snapshot_{verb}_{suffix}");
        text.head(&name, kind, &format!("{direction} snapshots {help}."));
        for (id, transfers) in peers {
            text.sample(&name, &[(label, id)], value(transfers));
        }
    }
    let name = format!("etcd_network_snapshot_{verb}_total_duration_seconds");
    text.head(
        &name,
        "histogram",
        &format!("{direction} snapshots: time until they were installed."),
    );
    for (id, transfers) in peers {
        text.histogram(&name, &[(label, id)], &transfers.durations);
    }
}
