//! The set of servers: which exist, which are members, and which have lost their disks.

use kvraft_base::{MemberId, Members};
use kvraft_store::Identity;

use crate::{
    plan::Build,
    types::Counter,
    world::{
        CLUSTER, World,
        actors::Signal,
        host::server::{Lifecycle, Server, initial_members},
    },
};

/// The id of the data directory with which a server first starts.
pub(crate) fn first_directory(id: MemberId) -> u64 {
    (id.0 << 32) + 1
}

/// Whether two configurations differ at most in names and addresses.
pub(crate) fn has_same_roles(a: &Members, b: &Members) -> bool {
    (a.voters(), a.voters_outgoing(), a.learners())
        == (b.voters(), b.voters_outgoing(), b.learners())
}

impl World {
    /// Adds a server with a formatted disk, without starting it.
    pub(in crate::world) fn format_server(&mut self, id: MemberId, members: Members) {
        let is_newcomer = self.config.servers < id.0;
        let is_old =
            if is_newcomer { self.config.old_newcomers } else { id.0 <= self.config.old_servers };
        let disk = self.make_disk(id);
        self.servers
            .insert(id, Server::new(id, disk, if is_old { Build::Old } else { Build::New }));
        self.format(id, members.clone());
        self.ledger.add_server(id, members);
    }

    fn format(&self, id: MemberId, members: Members) {
        let server = &self.servers[&id];
        let directory = first_directory(id) + server.incarnation;
        let identity = Identity { cluster: CLUSTER, member: id, members, directory };
        kvraft_store::format(&server.disk, &identity).expect("a new disk has no faults");
        self.impose_conditions(id);
    }

    /// Gives an initial member an empty disk, as at the cluster's first start. Returns false for a
    /// sole initial member, which would found a new cluster.
    pub(crate) fn empty_disk(&mut self, id: MemberId) -> bool {
        if self.config.servers > 1 {
            self.server(id).disk = self.make_disk(id);
            self.format(id, initial_members(self.config.servers));
        }
        self.config.servers > 1
    }

    /// Formats a disk for a new server and starts it. Its initial configuration lists the other
    /// members, and itself as a learner.
    pub(crate) fn set_up(&mut self, id: MemberId, known: &Members) {
        let mut draft = known.draft();
        draft.voters.remove(&id);
        draft.voters_outgoing.clear();
        // Omit the other learners, because the cluster may already have the maximum number.
        draft.learners = [(id, false)].into();
        draft.id_max = draft.id_max.max(id);
        draft.infos.clear();
        // `finish` fails if no other voter is left for the initial configuration.
        if let Ok(members) = draft.finish()
            && !self.servers.contains_key(&id)
        {
            self.counts.add(Counter::ServersSetUp, 1);
            self.trace_server(id, "format", id.0, || format!("{members}"));
            self.format_server(id, members);
            self.start(id);
        }
    }

    /// Shuts a server down permanently, unless it is out of use already.
    pub(crate) fn retire(&mut self, id: MemberId) {
        if self.servers.get(&id).is_some_and(|server| server.lifecycle == Lifecycle::InUse) {
            self.discard(id, Lifecycle::Retired);
        }
    }

    /// Destroys a server's disk permanently. The server never starts on it again.
    pub(crate) fn destroy(&mut self, id: MemberId) {
        self.counts.add(Counter::DisksLost, 1);
        self.crash(id);
        self.server(id).lifecycle = Lifecycle::Destroyed;
        self.ledger.on_destroyed(id);
        self.signal(Signal::MembersChanged);
    }

    /// Whether the server and its disk are permanently lost.
    pub(crate) fn is_lost(&self, id: MemberId) -> bool {
        self.servers.get(&id).is_some_and(|server| server.lifecycle == Lifecycle::Destroyed)
    }

    /// Whether this is an initial member that has never had a log entry. Such a server may have to
    /// contact most other initial members before it can vote.
    pub(crate) fn may_wait_for_others(&self, id: MemberId) -> bool {
        id.0 <= self.config.servers && !self.ledger.has_log(id)
    }

    /// Servers that have not been retired or lost their data, whether or not they are members.
    pub(crate) fn servers_in_use(&self) -> Vec<MemberId> {
        let in_use = self.servers.values().filter(|server| server.lifecycle == Lifecycle::InUse);
        in_use.map(|server| server.id).collect()
    }

    /// Members of the committed configuration that have not been retired or lost their data.
    pub(crate) fn members_in_use(&self) -> Vec<MemberId> {
        let (_, members) = self.ledger.committed_members();
        self.servers_in_use().into_iter().filter(|id| members.contains(*id)).collect()
    }

    /// Whether a running server has applied the whole committed log.
    pub(crate) fn has_applied_all(&self, id: MemberId) -> bool {
        self.servers.lanes(id).is_some_and(|lanes| {
            !lanes.machine.is_loading() && lanes.machine.kv().applied().index == self.ledger.end()
        })
    }

    pub(in crate::world) fn on_members_committed(&mut self, previous: &Members) {
        let (index, members) = self.ledger.committed_members();
        if self.is_announcement(previous, &members) {
            return;
        }
        self.trace.record(self.now, None, "members", index.0, || format!("{members} at {index}"));
        if members.is_joint() {
            self.counts.add(Counter::JointEntered, 1);
        } else {
            self.counts.add(Counter::MembersChanged, 1);
        }
        let is_led_from_outside = self.leader().is_some_and(|leader| !members.contains(leader));
        self.counts.add(Counter::LeaderRemoved, u64::from(is_led_from_outside));
        self.signal(Signal::MembersChanged);
    }
}
