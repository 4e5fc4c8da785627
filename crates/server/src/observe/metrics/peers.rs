//! Metrics of snapshot transfers and lost connections, per peer.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Index, Instant, MemberId};
use kvraft_raft::{Event, Status};
use kvraft_replica::{LaneOutput, NodeIn, TableIn};
use parking_lot::Mutex;
use prometheus_client::metrics::{counter::ConstCounter, gauge::ConstGauge};

use super::{Histogram, Labels, Registry, id_labels};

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
            self.durations.observe(now.since(began));
        }
    }

    fn fail(&mut self) {
        if self.began.take().is_some() {
            self.failures += 1;
        }
    }
}

#[derive(Default)]
struct Peer {
    sent: Transfers,
    /// The last entry in the snapshot that is being sent, once the peer has accepted a chunk.
    sent_index: Option<Index>,
    received: Transfers,
    disconnects: u64,
    /// Keeps a repeated `Disconnected` from being counted.
    is_disconnected: bool,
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
    pub(super) fn on_input(&self, input: &NodeIn) {
        match input {
            NodeIn::Connected(id) => self.0.lock().peer(*id).is_disconnected = false,
            NodeIn::Disconnected(id) | NodeIn::Silent(id) => {
                let mut state = self.0.lock();
                let peer = state.peer(*id);
                peer.disconnects += u64::from(!peer.is_disconnected);
                peer.is_disconnected = true;
            }
            NodeIn::InstallRefused(_) => self.0.lock().end_import(None),
            _ => {}
        }
    }

    pub(super) fn on_output(&self, output: &LaneOutput, now: Instant, status: impl Fn() -> Status) {
        match output {
            LaneOutput::Table(TableIn::Export { to, .. }) => {
                self.0.lock().peer(*to).sent.began = Some(now);
            }
            LaneOutput::Table(TableIn::ExportTaken { to, position, .. }) => {
                self.0.lock().peer(*to).sent_index = Some(position.index);
            }
            LaneOutput::Table(TableIn::ExportClose { to }) => {
                // The transfer has succeeded if the peer's log now reaches the snapshot.
                let matched = status().peers.iter().find(|it| it.id == *to).map(|it| it.matched);
                let mut state = self.0.lock();
                let peer = state.peer(*to);
                match peer.sent_index.take().zip(matched) {
                    Some((index, matched)) if matched >= index => peer.sent.succeed(now),
                    Some(_) | None => peer.sent.fail(),
                }
            }
            LaneOutput::Table(TableIn::Import { from, .. }) => {
                let mut state = self.0.lock();
                if state.peer(*from).received.began.is_none() {
                    // The new transfer replaces any from an earlier leader, which counts as failed.
                    state.end_import(None);
                    state.peer(*from).received.began = Some(now);
                }
            }
            LaneOutput::Table(TableIn::ImportDrop) => self.0.lock().end_import(None),
            LaneOutput::Table(TableIn::Install { .. }) => self.0.lock().is_installing = true,
            LaneOutput::Event(Event::SnapshotInstalled { .. }) => {
                self.0.lock().end_import(Some(now))
            }
            _ => {}
        }
    }

    /// Adds series for every other member, and drops those of former members.
    pub(super) fn collect(&self, scrape: &mut Registry, raft: &Status) {
        let mut state = self.0.lock();
        let mut ids = raft.membership.members.ids();
        ids.remove(&raft.id);
        state.peers.retain(|id, _| ids.contains(id));
        for id in ids {
            state.peers.entry(id).or_default();
        }

        let help = "1 while this member installs a snapshot from the leader";
        scrape.flag("etcd_server_snapshot_apply_in_progress_total", help, state.is_installing);
        let disconnects = state.peers.iter().map(|(id, peer)| {
            (id_labels([("Local", raft.id), ("Remote", *id)]), ConstCounter::new(peer.disconnects))
        });
        scrape.family("etcd_network_disconnected_peers_total", "Lost connections", disconnects);
        let sent = state.peers.iter().map(|(id, it)| (id_labels([("To", *id)]), &it.sent));
        collect_transfers(scrape, "send", "Outgoing", &sent);
        let taken = state.peers.iter().map(|(id, it)| (id_labels([("From", *id)]), &it.received));
        collect_transfers(scrape, "receive", "Incoming", &taken);
    }
}

fn collect_transfers<'a>(
    scrape: &mut Registry,
    verb: &str,
    direction: &str,
    peers: &(impl Iterator<Item = (Labels, &'a Transfers)> + Clone),
) {
    let name = |suffix| format!("etcd_network_snapshot_{verb}_{suffix}");
    let help = |text| format!("{direction} snapshots{text}");
    let series = peers.clone().map(|(at, it)| (at, ConstCounter::new(it.successes)));
    scrape.family(&name("success"), &help(" that were installed"), series);
    let series = peers.clone().map(|(at, it)| (at, ConstCounter::new(it.failures)));
    scrape.family(&name("failures"), &help(" that were abandoned"), series);
    let series = peers.clone().map(|(at, it)| (at, ConstGauge::new(u64::from(it.began.is_some()))));
    scrape.family(&name("inflights_total"), &help(" in progress"), series);
    let series = peers.clone().map(|(at, it)| (at, it.durations.clone()));
    scrape.family(&name("total_duration_seconds"), &help(": time until installed"), series);
}
