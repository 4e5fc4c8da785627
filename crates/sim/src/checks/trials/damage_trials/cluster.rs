//! The servers of a trial, with a perfect network, one clock, and a supervisor that restarts them.

use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{MemberId, Members, Ticket};
use kvraft_kv::{
    Answer, Command, DeleteRangeRequest, Origin, PutRequest, Query, RangeRequest, Request,
    Requester,
};
use kvraft_replica::{
    ClientRequest, LaneId, NodeIn, Now, OpenOptions, Outcome, Replica, ReplicaError, StoredPart,
    testing::{self, HasReplica},
};
use kvraft_simdisk::SimDisk;
use kvraft_store::Note;

use crate::world::as_server;

/// The time for which a request is repeated, in election timeouts. It covers a rebuild.
pub(super) const SERVICE_TIMEOUT_COUNT: u32 = 40;
/// A supervisor gives up after this many exits in a row.
const EXIT_COUNT_MAX: u32 = 3;
/// The time that passes with each round of steps.
const STEP_TIME: Duration = Duration::from_micros(100);

/// The result of a read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Read {
    Value(Bytes),
    Missing,
    Failed,
}

pub(super) struct Machine {
    pub(super) disk: SimDisk,
    pub(super) options: OpenOptions,
    /// Whether any start has logged the loss of the journal's last batch.
    pub(super) has_logged_lost_tail: bool,
    replica: Option<Replica>,
    exit_count: u32,
}

impl Machine {
    /// Replaces the run's timeouts, which allow for its network and disks, and its space limits.
    pub(super) fn new(disk: SimDisk, of_run: OpenOptions) -> Self {
        let OpenOptions { raft, store, machine, versions, cluster, incarnation, seed, .. } = of_run;
        let mut options = OpenOptions::new(raft.id, cluster);
        options.store.segment_size_bytes = store.segment_size_bytes;
        options.store.record_segment_size_bytes = store.record_segment_size_bytes;
        options.store.record_buffer_size_bytes = store.record_buffer_size_bytes;
        options.store.retained_size_bytes = store.retained_size_bytes;
        options.store.reserve_size_bytes = 1 << 20;
        options.machine.index = machine.index;
        options.node.retain_count = of_run.node.retain_count;
        options.integrity.retry_interval = Duration::from_millis(100);
        let options = OpenOptions { versions, incarnation, seed, ..options };
        Self { disk, options, has_logged_lost_tail: false, replica: None, exit_count: 0 }
    }

    pub(super) fn has_incomplete_log(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.node.status().log_incomplete)
    }

    /// Whether the server runs, and has no damaged record that a peer could supply.
    pub(super) fn runs_with_all_records(&self) -> bool {
        let status = self.replica.as_ref().map(|replica| replica.table.damage_status());
        status.is_some_and(|status| status.piece_counts[StoredPart::Records as usize] == 0)
    }

    /// Records a clean stop in the journal.
    pub(super) fn stop_journal(&mut self) {
        if let Some(replica) = &mut self.replica {
            replica.journal.stop().expect("the disk has no faults yet");
        }
    }

    fn stop(&mut self) {
        // Detach the disk first, because dropping a table would write to it.
        self.disk.sever();
        self.replica = None;
        self.disk = self.disk.reboot();
    }
}

impl HasReplica for Machine {
    fn replica(&self) -> Option<&Replica> {
        self.replica.as_ref()
    }

    fn replica_mut(&mut self) -> Option<&mut Replica> {
        self.replica.as_mut()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.disk.sever();
    }
}

/// The servers, to which it dereferences, with their clock and their client.
pub(super) struct Cluster {
    servers: testing::Cluster<MemberId, Machine>,
    now: Now,
    last_ticket: Ticket,
    outcome: Option<Outcome>,
}

impl Deref for Cluster {
    type Target = testing::Cluster<MemberId, Machine>;

    fn deref(&self) -> &Self::Target {
        &self.servers
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.servers
    }
}

impl Cluster {
    pub(super) fn new(machines: BTreeMap<MemberId, Machine>, now: Now) -> Self {
        Self {
            servers: testing::Cluster::new(machines),
            now,
            last_ticket: Ticket::ZERO,
            outcome: None,
        }
    }

    pub(super) fn ids(&self) -> Vec<MemberId> {
        self.machines.keys().copied().collect()
    }

    /// The configuration of the running server with the longest log.
    pub(super) fn members(&self) -> Option<Members> {
        let status =
            self.replicas().map(|replica| replica.node.status()).max_by_key(|it| it.last)?;
        Some(Members::clone(&status.membership.members))
    }

    pub(super) fn start(&mut self, id: MemberId) -> Result<(), ReplicaError> {
        let now = self.now;
        let machine = &mut self.servers[id];
        machine.options.incarnation += 1;
        let replica = kvraft_replica::open(&machine.disk, machine.options.clone(), now)?;
        machine.has_logged_lost_tail |=
            replica.notes.iter().any(|note| matches!(note, Note::TailLost { .. }));
        machine.replica = Some(replica);
        self.links.retain(|(from, to)| *from != id && *to != id);
        for peer in self.ids() {
            if peer != id && self.replica(peer).is_some() {
                self.connect(id, peer);
                self.connect(peer, id);
            }
        }
        Ok(())
    }

    pub(super) fn start_all(&mut self) -> Result<(), ReplicaError> {
        self.ids().into_iter().try_for_each(|id| self.start(id))
    }

    pub(super) fn stop_all(&mut self) {
        for machine in self.machines.values_mut() {
            machine.stop();
            machine.exit_count = 0;
        }
    }

    /// Whether every server is down.
    pub(super) fn has_exited(&self) -> bool {
        self.replicas().next().is_none()
    }

    fn on_exit(&mut self, id: MemberId) {
        for peer in self.ids().into_iter().filter(|peer| *peer != id) {
            self.submit(peer, NodeIn::Disconnected(id));
        }
        let machine = &mut self.servers[id];
        machine.stop();
        machine.exit_count += 1;
        if machine.exit_count < EXIT_COUNT_MAX {
            // After a refusal, the server stays down.
            drop(self.start(id));
        }
    }

    /// Steps every lane that has work, and advances the clock to the next work.
    fn step(&mut self) {
        for id in self.ids() {
            for lane in [LaneId::Node, LaneId::Journal, LaneId::Machine, LaneId::Table] {
                self.step_lane(id, lane);
            }
        }
        let lanes = self
            .replicas()
            .flat_map(|replica| LaneId::ALL[..4].iter().map(move |it| (replica, *it)));
        let pause = |(replica, lane): (&Replica, LaneId)| match replica.inboxes.has_input(lane) {
            true => Duration::ZERO,
            false => replica.deadline(lane).max(self.now.instant).since(self.now.instant),
        };
        let pause = lanes.map(pause).min().unwrap_or(Duration::MAX);
        self.now.instant = self.now.instant + pause.clamp(STEP_TIME, self.election_timeout());
    }

    fn step_lane(&mut self, id: MemberId, lane: LaneId) {
        let now = self.now;
        let Some(replica) = self.replica(id) else { return };
        if !replica.inboxes.has_input(lane) && replica.deadline(lane) > now.instant {
            return;
        }
        let turn = self.servers.step(id, &[lane], now);
        if let Some(reply) = turn.replies.into_iter().rfind(|it| it.ticket == self.last_ticket) {
            self.outcome = Some(reply.outcome);
        }
        if !turn.fatals.is_empty() {
            self.on_exit(id);
        }
    }

    fn election_timeout(&self) -> Duration {
        let machine = self.machines.values().next().expect("a cluster has a member");
        machine.options.raft.election_timeout
    }

    fn run_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) {
        let end = self.now.instant + limit;
        while self.now.instant < end && !is_done(self) && !self.has_exited() {
            self.step();
        }
    }

    /// Runs for long enough that the entries so far are checkpointed, and their segments released.
    pub(super) fn await_checkpoints(&mut self) {
        self.run_until(self.election_timeout() * 5, |_| false);
    }

    /// Sends a request, and returns its outcome. Takes an election timeout unless it succeeds.
    fn call(&mut self, id: MemberId, request: impl Fn(Origin) -> ClientRequest) -> Option<Outcome> {
        self.last_ticket = self.last_ticket.next();
        let ticket = self.last_ticket;
        let incarnation = self.machines[&id].options.incarnation;
        let request = request(Origin { member: id, incarnation, ticket });
        self.outcome = None;
        self.submit(id, NodeIn::Client { ticket, request });
        self.run_until(self.election_timeout(), |cluster| {
            matches!(cluster.outcome, Some(Outcome::Done(_) | Outcome::Answered(_)))
        });
        self.submit(id, NodeIn::Cancel(ticket));
        self.outcome.take()
    }

    pub(super) fn propose(&mut self, id: MemberId, request: &Request) -> Option<Outcome> {
        self.call(id, |origin| {
            ClientRequest::Propose(
                Command::new(origin, 0, request.clone()).by(Requester::server()).encode(),
            )
        })
    }

    /// Returns whether a server applies a request in time. It is a deletion without effect, which a
    /// full disk does not reject.
    pub(super) fn await_service(&mut self) -> bool {
        let key = Bytes::from_static(b"damage trial");
        let request = Request::DeleteRange(DeleteRangeRequest { key, ..Default::default() });
        let mut ids = self.ids().into_iter().cycle().take(SERVICE_TIMEOUT_COUNT as usize);
        ids.any(|id| matches!(self.propose(id, &request), Some(Outcome::Done(_))))
    }

    /// Returns whether the put was acknowledged.
    pub(super) fn put(&mut self, key: &Bytes, value: &Bytes) -> bool {
        let put = PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
        let id = self.ids()[0];
        matches!(self.propose(id, &Request::Put(put)), Some(Outcome::Done(Ok(_))))
    }

    /// Reads a key, in at most `attempt_count` attempts.
    pub(super) fn read(&mut self, id: MemberId, key: &Bytes, attempt_count: u32) -> Read {
        let query =
            as_server(Query::Range(RangeRequest { key: key.clone(), ..RangeRequest::default() }));
        let request = |_| ClientRequest::Query { query: query.clone().into(), linearizable: true };
        for _ in 0..attempt_count {
            if let Some(Outcome::Answered(Ok(Answer::Range(mut range)))) = self.call(id, request) {
                return range.kvs.pop().map_or(Read::Missing, |pair| Read::Value(pair.value));
            }
        }
        Read::Failed
    }
}
