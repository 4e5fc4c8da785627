//! Records bands: the time intervals during which a server has a fault. They are derived from the
//! world's state, regardless of their cause.
//!
//! The plan is not used because it only states intent. The affected server and the duration depend
//! on which server was the leader, which were up, and what repaired the fault.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::{Instant, MemberId};
use kvraft_trace::run::{Band, BandKind, Change, Event, Power, describe_cuts};

use super::Recording;
use crate::{
    clock::RATE_PPM,
    network::{Endpoint, Network},
    world::{World, host::server::Server},
};

/// The faults that are still active. The viewer shows each as a band over its time interval.
#[derive(Clone, Debug, Default)]
pub(super) struct Bands {
    open: BTreeMap<(Endpoint, BandKind), Band>,
    up: BTreeSet<MemberId>,
}

impl Recording {
    /// Ends the intervals of all active faults.
    pub(crate) fn close_bands(&mut self, end: Instant) {
        let open = std::mem::take(&mut self.bands.open);
        self.run.bands.extend(open.into_values().map(|band| Band { to: end.0, ..band }));
        self.run.bands.sort_by_key(|band| band.from);
    }

    /// Records which processes are running or paused.
    pub(super) fn record_processes(&mut self, world: &World) {
        for server in world.servers.values() {
            let id = server.id;
            if server.is_up() != self.bands.up.contains(&id) {
                self.process_changed(world.now, id, server.is_up());
            }
            let is_paused = server.paused && server.is_up();
            if is_paused != self.bands.open.contains_key(&(Endpoint::Server(id), BandKind::Pause)) {
                self.pause_changed(world.now, id, is_paused);
            }
        }
    }

    pub(crate) fn process_changed(&mut self, now: Instant, id: MemberId, is_up: bool) {
        if is_up {
            self.bands.up.insert(id);
        } else {
            self.bands.up.remove(&id);
        }
        let text = (!is_up).then(|| "down".to_owned());
        self.set(now, Endpoint::Server(id), BandKind::Crash, text);
    }

    pub(crate) fn pause_changed(&mut self, now: Instant, id: MemberId, is_paused: bool) {
        let node = self.server(id);
        let (kind, power) =
            if is_paused { ("Pause", Power::Paused) } else { ("Resume", Power::Up) };
        // If the server is down, its exit ended the pause and is already recorded.
        if self.bands.up.contains(&id) {
            let changes = vec![Change::Power(power)];
            self.push(Event { changes, ..Event::new(now.0, node, kind) });
        }
        let text = is_paused.then(|| "paused".to_owned());
        self.set(now, Endpoint::Server(id), BandKind::Pause, text);
    }

    /// Records disk, clock and link faults.
    pub(super) fn record_faults(&mut self, world: &World) {
        for server in world.servers.values() {
            let end = Endpoint::Server(server.id);
            self.set(world.now, end, BandKind::Disk, describe_disk_faults(server));
            self.set(world.now, end, BandKind::Clock, describe_clock_fault(server));
        }
        let mut cut = cuts(world);
        for id in world.servers.keys() {
            let end = Endpoint::Server(*id);
            self.set(world.now, end, BandKind::Partition, cut.remove(&id.0));
            self.set(world.now, end, BandKind::Link, clogs(&world.network, end, world.now));
        }
    }

    /// Sets the description of an active fault, ending its previous band if the text changes.
    /// `None` means that there is no fault.
    fn set(&mut self, now: Instant, end: Endpoint, kind: BandKind, text: Option<String>) {
        let node = self.node(end);
        let open = &mut self.bands.open;
        if open.get(&(end, kind)).map(|band| &*band.text) == text.as_deref() {
            return;
        }
        if let Some(band) = open.remove(&(end, kind)) {
            self.run.bands.push(Band { to: now.0, ..band });
        }
        if let Some(text) = text {
            let band = Band { nodes: vec![node], kind, from: now.0, to: now.0, text: text.into() };
            open.insert((end, kind), band);
        }
    }
}

fn describe_disk_faults(server: &Server) -> Option<String> {
    let trouble = server.disk.trouble();
    let slow = format!("slow disk, {} times as long", trouble.slowness);
    let faults = [
        (trouble.slowness > 1, slow.as_str()),
        (server.disk_hangs, "disk hangs"),
        (trouble.is_bounded, "full disk"),
        (trouble.is_armed, "disk about to fail"),
    ];
    let active: Vec<_> = faults.iter().filter(|it| it.0).map(|it| it.1).collect();
    (!active.is_empty()).then(|| active.join(", "))
}

fn describe_clock_fault(server: &Server) -> Option<String> {
    if server.clock.is_stopped() {
        return Some("clock stopped".to_owned());
    }
    let rate = server.clock.rate_ppm();
    (rate != RATE_PPM).then(|| format!("clock at {} %", rate / 10_000))
}

/// Describes the partitions, by server number.
fn cuts(world: &World) -> BTreeMap<u64, String> {
    let ids = || world.servers.keys().copied();
    let pairs = ids().flat_map(|from| ids().map(move |to| (from, to)));
    let is_blocked = |(from, to): &(MemberId, MemberId)| {
        from != to && world.network.is_blocked(Endpoint::Server(*from), Endpoint::Server(*to))
    };
    let blocked = pairs.filter(is_blocked).map(|(from, to)| (from.0, to.0));
    let mut described = describe_cuts(blocked.collect());
    for id in ids().filter(|id| world.network.is_offline(Endpoint::Server(*id))) {
        described.insert(id.0, "cut off from all servers and clients".to_owned());
    }
    described
}

fn clogs(network: &Network, end: Endpoint, now: Instant) -> Option<String> {
    let to: Vec<_> = network.clogged_from(end, now).map(|to| to.to_string()).collect();
    (!to.is_empty()).then(|| format!("clogged to {}", to.join(" ")))
}
