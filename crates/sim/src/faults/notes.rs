//! Adds a note to each fault of the plan that cannot take effect. A repair of `all` servers is
//! idempotent and gets no note.
//!
//! Invariant: taking notes does not change the run.

use std::collections::BTreeMap;

use kvraft_base::MemberId;

use crate::{
    network::{Endpoint, Partition},
    plan::{CoordinatorFault, Fault, Target},
    world::{Actor, Lifecycle, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration =
    Registration { create: |_| Some(Box::<Notes>::default()), ..Registration::EMPTY };

#[derive(Debug, Default)]
struct Notes {
    /// The plan index of the latest fault that scheduled a disk failure. The key is the server and
    /// the index into `SimDisk::pending_failures`.
    armed: BTreeMap<(MemberId, usize), usize>,
}

impl Actor for Notes {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match signal {
            Signal::Fault(item, fault) => self.note_if_ineffective(world, *item, fault),
            Signal::Stage(Stage::Quorum) => self.note_unfinished_items(world),
            _ => {}
        }
    }
}

impl Notes {
    /// Adds a note for the plan's author if the fault that is about to be injected cannot take
    /// effect.
    fn note_if_ineffective(&mut self, world: &mut World, item: usize, fault: &Fault) {
        if let Err(reason) = check_effect(world, fault) {
            return world.notes.add(item, format!("had no effect: {reason}"));
        }
        if let Fault::Partition(partition) = fault
            && let Err(reason) = check_named_servers(world, partition)
        {
            return world.notes.add(item, format!("was applied in part: {reason}"));
        }
        let targets = fault.target().map(|target| world.targets(target)).unwrap_or_default();
        let kind = match fault {
            Fault::SyncError { .. } | Fault::FalseClean { .. } => 0,
            Fault::WriteError { .. } => 1,
            Fault::ReadError { .. } => 2,
            Fault::Pause(_) | Fault::Suspend(_) | Fault::Sleep(_) => {
                if let Some(id) = targets.iter().find(|id| !world.servers[id].is_up()) {
                    world.notes.add(item, format!("was deferred: server {id} is down"));
                }
                return;
            }
            _ => return,
        };
        for id in targets {
            let replaced = self.armed.insert((id, kind), item);
            if let Some(earlier) = replaced
                && world.servers[&id].disk.pending_failures()[kind]
            {
                world.notes.add(
                    earlier,
                    format!("had no effect on server {id}: a later fault replaced it"),
                );
            }
        }
    }

    /// Adds a note for the plan's author on each fault that is still pending at the end of the
    /// fault phase.
    fn note_unfinished_items(&mut self, world: &mut World) {
        for ((id, kind), item) in std::mem::take(&mut self.armed) {
            if world.servers[&id].disk.pending_failures()[kind] {
                let note = format!(
                    "had no effect on server {id}: the first phase ended before that disk operation"
                );
                world.notes.add(item, note);
            }
        }
    }
}

pub(super) fn check_effect(world: &World, fault: &Fault) -> Result<(), String> {
    match fault {
        Fault::Partition(partition) => check_partition(world, partition),
        Fault::Isolate(_) if world.server_ids().len() == 1 => Err("there are no peers".to_owned()),
        Fault::Block { from, to }
        | Fault::Clog { from, to, .. }
        | Fault::Lag { from, to, .. }
        | Fault::Throttle { from, to, .. } => check_link(world, *from, *to),
        Fault::Unblock { from, to } => {
            check_link(world, *from, *to)?;
            require(world.network.is_blocked(*from, *to), "the link is not blocked")
        }
        Fault::Unthrottle { from, to } => {
            check_link(world, *from, *to)?;
            require(world.network.is_slowed(*from, *to, world.now), "the link is not throttled")
        }
        Fault::ClientCrash { client, .. } | Fault::ClientPause { client, .. } => {
            check_client(world, *client)
        }
        Fault::Rot { server, .. }
        | Fault::TruncateJournal { server, .. }
        | Fault::BadSector { server, .. } => check_server(world, *server),
        Fault::Coordinator(fault) => {
            require(
                world.config.coordinator,
                "there is no coordinator; add \"set coordinator yes\"",
            )?;
            match fault {
                CoordinatorFault::Cut(target) => resolve(world, *target).map(drop),
                _ => Ok(()),
            }
        }
        _ => match fault.target().map(|target| resolve(world, target)).transpose()?.flatten() {
            Some(id) => {
                check_server_state(world, id, fault).map_err(|state| format!("server {id} {state}"))
            }
            None => Ok(()),
        },
    }
}

/// Returns the single server that a target names, or `None` for `all`.
fn resolve(world: &World, target: Target) -> Result<Option<MemberId>, String> {
    match target {
        Target::Server(id) => check_server(world, id).map(|()| Some(id)),
        Target::Leader => {
            world.leader().map(Some).ok_or_else(|| "there is no leader at that time".to_owned())
        }
        Target::All => Ok(None),
    }
}

fn check_server_state(world: &World, id: MemberId, fault: &Fault) -> Result<(), String> {
    let server = &world.servers[&id];
    let is_in_use = matches!(server.lifecycle, Lifecycle::InUse | Lifecycle::DataLost);
    require(is_in_use || server.is_up(), "has left the cluster or lost its disk")?;
    match fault {
        Fault::Crash(_) | Fault::Kill(_) | Fault::Stop(_) => {
            require(server.is_up(), "is already down")
        }
        Fault::Restart(_) => require(!server.is_up(), "is running; crash, kill or stop it first"),
        Fault::Resume(_) => {
            require(!server.sleeps, "sleeps until a client contacts it")?;
            require(server.paused, "is not paused")
        }
        Fault::Sleep(_) => {
            let is_free = !world.servers.values().any(|server| server.sleeps);
            require(is_free, "cannot sleep: only one server sleeps at a time")
        }
        Fault::Unhang(_) => require(server.disk_hangs, "has no hung disk"),
        Fault::Space(_) => require(server.disk.trouble().is_bounded, "has no full disk"),
        Fault::Reconnect(_) => {
            let is_offline = world.network.is_offline(Endpoint::Server(id));
            require(
                is_offline,
                "is not disconnected; use `heal` to end an isolation or a partition",
            )
        }
        _ => Ok(()),
    }
}

fn check_named_servers(world: &World, partition: &Partition) -> Result<(), String> {
    let named = match partition {
        Partition::Isolate(id)
        | Partition::Deaf(id)
        | Partition::Mute(id)
        | Partition::Bridge(id) => std::slice::from_ref(id),
        Partition::Split(side) | Partition::OneWay(side) => side,
        Partition::Ring => &[],
    };
    named.iter().try_for_each(|id| check_server(world, *id))
}

fn check_partition(world: &World, partition: &Partition) -> Result<(), String> {
    let servers = world.server_ids();
    let is_cut = |from: &MemberId| {
        servers.iter().any(|to| from != to && partition.blocks(*from, *to, &servers))
    };
    if servers.iter().any(is_cut) {
        return Ok(());
    }
    check_named_servers(world, partition)?;
    Err(format!("it cuts no link among {} servers", servers.len()))
}

fn check_link(world: &World, from: Endpoint, to: Endpoint) -> Result<(), String> {
    for end in [from, to] {
        match end {
            Endpoint::Server(id) => check_server(world, id)?,
            Endpoint::Client(id) => check_client(world, id)?,
        }
    }
    require(from != to && (from.is_server() || to.is_server()), "there is no such link")
}

fn check_server(world: &World, id: MemberId) -> Result<(), String> {
    if world.servers.contains_key(&id) {
        return Ok(());
    }
    Err(match world.server_ids()[..] {
        [only] => format!("there is no server {id}, only server {only}"),
        [.., last] if last.0 == world.config.servers => {
            format!("there is no server {id}, only servers 1 to {last}")
        }
        _ => format!("there is no server {id} at that time"),
    })
}

fn check_client(world: &World, id: u64) -> Result<(), String> {
    require(
        world.plan.clients().iter().any(|client| client.id == id),
        &format!("there is no client {id}"),
    )
}

fn require(condition: bool, reason: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(reason.to_owned()) }
}
