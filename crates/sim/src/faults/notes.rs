//! Notes on the items of a plan that were not carried out as written.
//!
//! A clean run proves nothing about a fault that never happened, so the author of a plan must learn
//! of it. A repair of `all` servers is idempotent and gets no note.
//!
//! Invariant: taking notes does not change the run.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::MemberId;
use kvraft_kv::SESSION_TTL_MS_MIN;

use crate::world::{World, server::Lifecycle};
use crate::{
    network::{Endpoint, Partition},
    plan::{CoordinatorFault, Fault, Target},
};

#[derive(Debug, Default)]
pub(crate) struct PlanNotes {
    /// The first note on each fault, by its index in the plan.
    faults: BTreeMap<usize, String>,
    /// The plan index of the latest fault that scheduled a disk failure. The key is the server and
    /// the index into `SimDisk::pending_failures`.
    armed: BTreeMap<(MemberId, usize), usize>,
    /// Clients that do not run their `reserve` operations.
    without_reserve: Vec<u64>,
}

impl PlanNotes {
    /// Records a note on a fault, unless it already has one. `note` is printed after the fault, so
    /// it starts with a verb, as in "had no effect".
    pub(crate) fn add(&mut self, item: usize, note: impl Into<String>) {
        self.faults.entry(item).or_insert_with(|| note.into());
    }

    pub(crate) fn add_error(&mut self, item: usize, result: Result<(), &str>) {
        if let Err(note) = result {
            self.add(item, note);
        }
    }

    pub(crate) fn on_reserve_skipped(&mut self, client: u64) {
        self.without_reserve.push(client);
    }
}

impl World {
    /// Adds a note for the plan's author if the fault that is about to be injected cannot take
    /// effect.
    pub(crate) fn note_if_ineffective(&mut self, item: usize, fault: &Fault) {
        if let Err(reason) = self.check_effect(fault) {
            return self.plan_notes.add(item, format!("had no effect: {reason}"));
        }
        if let Fault::Partition(partition) = fault
            && let Err(reason) = self.check_named_servers(partition)
        {
            return self.plan_notes.add(item, format!("was applied in part: {reason}"));
        }
        let targets = fault.target().map(|target| self.targets(target)).unwrap_or_default();
        let kind = match fault {
            Fault::SyncError { .. } | Fault::FalseClean { .. } => 0,
            Fault::WriteError { .. } => 1,
            Fault::ReadError { .. } => 2,
            Fault::Pause(_) | Fault::Suspend(_) | Fault::Sleep(_) => {
                if let Some(id) = targets.iter().find(|id| !self.servers[id].is_up()) {
                    self.plan_notes.add(item, format!("was deferred: server {id} is down"));
                }
                return;
            }
            _ => return,
        };
        for id in targets {
            let replaced = self.plan_notes.armed.insert((id, kind), item);
            if let Some(earlier) =
                replaced.filter(|_| self.servers[&id].disk.pending_failures()[kind])
            {
                self.plan_notes.add(
                    earlier,
                    format!("had no effect on server {id}: a later fault replaced it"),
                );
            }
        }
    }

    /// Adds a note for the plan's author on each fault that is still pending at the end of the
    /// fault phase.
    pub(crate) fn note_unfinished_items(&mut self) {
        for item in self.operators.unfinished_items() {
            self.plan_notes.add(item, "was not finished when the first phase ended");
        }
        for ((id, kind), item) in std::mem::take(&mut self.plan_notes.armed) {
            if self.servers[&id].disk.pending_failures()[kind] {
                let note = format!(
                    "had no effect on server {id}: the first phase ended before that disk operation"
                );
                self.plan_notes.add(item, note);
            }
        }
    }

    /// Returns all notes of the run: those on faults in the order of the plan, then those on clients.
    pub(crate) fn finish_plan_notes(&self) -> Vec<String> {
        let describe =
            |(item, note): (&usize, &String)| format!("\"{}\" {note}", self.plan.faults()[*item]);
        let mut notes: Vec<String> = self.plan_notes.faults.iter().map(describe).collect();
        for client in self.plan.clients() {
            let id = client.id;
            let has_reserve = client.operations.iter().any(|operation| operation.is_reserve);
            if has_reserve && self.plan_notes.without_reserve.contains(&id) {
                notes.push(format!("client {id} skipped its reserve operations: one of its servers was not repaired"));
            }
            let pinned = self.clients.get(&id).and_then(|client| client.pinned_to());
            if let Some(server) = pinned.filter(|server| *server != client.home) {
                notes.push(format!(
                    "client {id} was moved to server {server} by a membership change or a \
                     `sleep` fault"
                ));
            }
            let ttl_min = Duration::from_millis(SESSION_TTL_MS_MIN);
            if client.session.is_some_and(|ttl| ttl < ttl_min) {
                notes.push(format!(
                    "the session of client {id} was extended to the minimum of {ttl_min:?}"
                ));
            }
        }
        notes
    }

    fn check_effect(&self, fault: &Fault) -> Result<(), String> {
        match fault {
            Fault::Partition(partition) => self.check_partition(partition),
            Fault::Block { from, to }
            | Fault::Clog { from, to, .. }
            | Fault::Lag { from, to, .. }
            | Fault::Throttle { from, to, .. } => self.check_link(*from, *to),
            Fault::Unblock { from, to } => {
                self.check_link(*from, *to)?;
                require(self.network.is_blocked(*from, *to), "the link is not blocked")
            }
            Fault::Unthrottle { from, to } => {
                self.check_link(*from, *to)?;
                require(self.network.is_slowed(*from, *to, self.now), "the link is not throttled")
            }
            Fault::ClientCrash { client, .. } | Fault::ClientPause { client, .. } => {
                self.check_client(*client)
            }
            Fault::Rot { server, .. } | Fault::BadSector { server, .. } => {
                self.check_server(*server)
            }
            Fault::Coordinator(fault) => {
                require(
                    self.coordinator.is_some(),
                    "there is no coordinator; add \"set coordinator yes\"",
                )?;
                match fault {
                    CoordinatorFault::Cut(target) => self.resolve(*target).map(drop),
                    _ => Ok(()),
                }
            }
            _ => match fault.target().map(|target| self.resolve(target)).transpose()?.flatten() {
                Some(id) => self
                    .check_server_state(id, fault)
                    .map_err(|state| format!("server {id} {state}")),
                None => Ok(()),
            },
        }
    }

    /// Returns the single server that a target names, or `None` for `all`.
    fn resolve(&self, target: Target) -> Result<Option<MemberId>, String> {
        match target {
            Target::Server(id) => self.check_server(id).map(|()| Some(id)),
            Target::Leader => {
                self.leader().map(Some).ok_or_else(|| "there is no leader at that time".to_owned())
            }
            Target::All => Ok(None),
        }
    }

    fn check_server_state(&self, id: MemberId, fault: &Fault) -> Result<(), String> {
        let server = &self.servers[&id];
        let is_in_use = matches!(server.lifecycle, Lifecycle::InUse | Lifecycle::DataLost);
        require(is_in_use || server.is_up(), "has left the cluster or lost its disk")?;
        match fault {
            Fault::Crash(_) | Fault::Kill(_) | Fault::Stop(_) => {
                require(server.is_up(), "is already down")
            }
            Fault::Restart(_) => {
                require(!server.is_up(), "is running; crash, kill or stop it first")
            }
            Fault::Resume(_) => {
                require(!server.sleeps, "sleeps until a client contacts it")?;
                require(server.paused, "is not paused")
            }
            Fault::Sleep(_) => {
                let is_free = !self.servers.values().any(|server| server.sleeps);
                require(is_free, "cannot sleep: only one server sleeps at a time")
            }
            Fault::Unhang(_) => require(server.disk_hangs, "has no hung disk"),
            Fault::Space(_) => require(server.disk.trouble().is_bounded, "has no full disk"),
            Fault::Reconnect(_) => {
                let is_offline = self.network.is_offline(Endpoint::Server(id));
                require(
                    is_offline,
                    "is not disconnected; use `heal` to end an isolation or a partition",
                )
            }
            _ => Ok(()),
        }
    }

    fn check_named_servers(&self, partition: &Partition) -> Result<(), String> {
        let named = match partition {
            Partition::Isolate(id)
            | Partition::Deaf(id)
            | Partition::Mute(id)
            | Partition::Bridge(id) => std::slice::from_ref(id),
            Partition::Split(side) | Partition::OneWay(side) => side,
            Partition::Ring => &[],
        };
        named.iter().try_for_each(|id| self.check_server(*id))
    }

    fn check_partition(&self, partition: &Partition) -> Result<(), String> {
        let servers = self.server_ids();
        let is_cut = |from: &MemberId| {
            servers.iter().any(|to| from != to && partition.blocks(*from, *to, &servers))
        };
        if servers.iter().any(is_cut) {
            return Ok(());
        }
        self.check_named_servers(partition)?;
        Err(format!("it cuts no link among {} servers", servers.len()))
    }

    fn check_link(&self, from: Endpoint, to: Endpoint) -> Result<(), String> {
        for end in [from, to] {
            match end {
                Endpoint::Server(id) => self.check_server(id)?,
                Endpoint::Client(id) => self.check_client(id)?,
            }
        }
        require(from != to && (from.is_server() || to.is_server()), "there is no such link")
    }

    fn check_server(&self, id: MemberId) -> Result<(), String> {
        if self.servers.contains_key(&id) {
            return Ok(());
        }
        Err(match self.server_ids()[..] {
            [only] => format!("there is no server {id}, only server {only}"),
            [.., last] if last.0 == self.config.servers => {
                format!("there is no server {id}, only servers 1 to {last}")
            }
            _ => format!("there is no server {id} at that time"),
        })
    }

    fn check_client(&self, id: u64) -> Result<(), String> {
        require(self.clients.contains_key(&id), &format!("there is no client {id}"))
    }
}

fn require(condition: bool, reason: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(reason.to_owned()) }
}
