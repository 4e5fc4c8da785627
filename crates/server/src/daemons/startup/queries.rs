//! Queries the peers of a starting server.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kvraft_base::{MemberId, MemberInfo, Members, without_scheme};
use kvraft_proto::etcdserverpb as pb;
use kvraft_replica::{
    Contact,
    startup::{ListedMember, Query, Responses, RunningPeer},
};
use tokio::{task::JoinSet, time};

use crate::{
    config::ServerConfig,
    peers::{Description, PeerTls, Responder, identify},
    runtime::start_error::StartError,
};

/// How long [`Query::Brief`] waits for the responses.
const BRIEF_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Queries {
    /// This server's peer addresses.
    own: Vec<String>,
    /// Other servers' peer addresses from the settings and the data directory.
    configured: BTreeSet<String>,
    /// Further peer addresses from the latest member lists, or `None` if those are not used.
    discovered: Option<BTreeSet<String>>,
    pub(super) tls: Option<Arc<PeerTls>>,
    /// The unfinished queries. They outlast a brief round, so a slow peer's response counts in a
    /// later round, and does not delay the current one.
    tasks: JoinSet<(String, Contact, Responder)>,
    pending: BTreeSet<String>,
}

impl Queries {
    pub(super) fn new(own: Vec<String>) -> Self {
        Self { own, ..Self::default() }
    }

    pub(super) fn configure(
        &mut self,
        config: &ServerConfig,
        discovers_peers: bool,
    ) -> Result<(), StartError> {
        if discovers_peers {
            self.discovered.get_or_insert_default();
        }
        if self.tls.is_none() && config.peer_tls.is_server_secure() {
            let failed = |error| StartError::Tls { role: "peers", error };
            self.tls = Some(Arc::new(PeerTls::new(&config.peer_tls).map_err(failed)?));
        }
        Ok(())
    }

    pub(super) fn configured(&self) -> &BTreeSet<String> {
        &self.configured
    }

    pub(super) fn has_peers(&self) -> bool {
        !self.configured.is_empty()
    }

    pub(super) fn add(&mut self, addresses: impl IntoIterator<Item = String>) {
        let addresses = self.others(addresses);
        self.configured.extend(addresses);
    }

    /// Adds the addresses of all members except `own`.
    pub(super) fn add_members(&mut self, members: &Members, own: MemberId) {
        self.add(addresses_except(members, own));
    }

    /// As [`Self::add_members`], until newer member lists replace these addresses.
    pub(super) fn discover(&mut self, members: &Members, own: MemberId) {
        let addresses = self.others(addresses_except(members, own));
        if let Some(discovered) = &mut self.discovered {
            discovered.extend(addresses);
        }
    }

    /// Removes the schemes from `addresses`, and omits this server's own.
    fn others(&self, addresses: impl IntoIterator<Item = String>) -> BTreeSet<String> {
        let bare = addresses.into_iter().map(|address| without_scheme(&address).to_owned());
        bare.filter(|address| !self.own.contains(address)).collect()
    }

    /// Queries all known peers once, and the addresses of a `caller` that was rejected.
    pub(super) async fn run(
        &mut self,
        query: Query,
        caller: Option<(MemberId, Vec<String>)>,
    ) -> Responses {
        let mut responses = Responses::default();
        if query != Query::Brief {
            // Abort the queries of earlier rounds, whose responses may be outdated.
            self.tasks = JoinSet::new();
            self.pending.clear();
        }
        if query == Query::Skip {
            return responses;
        }
        let known = self.configured.iter().chain(self.discovered.iter().flatten());
        for address in known.cloned().collect::<Vec<_>>() {
            self.spawn(address, Contact::Dialed);
        }
        let (_, addresses) = caller.unwrap_or_default();
        addresses.into_iter().for_each(|address| self.spawn(address, Contact::Inbound));
        let mut ended = Vec::new();
        let collect = async {
            while let Some(Ok(response)) = self.tasks.join_next().await {
                self.pending.remove(&response.0);
                ended.push(response);
            }
        };
        match query {
            Query::Brief => drop(time::timeout(BRIEF_TIMEOUT, collect).await),
            Query::Full | Query::Skip => collect.await,
        }
        // Sort by address, so that decisions do not depend on the order of arrival.
        ended.sort_by(|one, other| one.0.cmp(&other.0));
        ended.into_iter().for_each(|response| record(&mut responses, response));
        responses.silent.extend(self.pending.iter().cloned());
        // The next round also queries the members that the running peers list.
        if self.discovered.is_some() && !responses.running.is_empty() {
            let members = responses.running.iter().flat_map(|peer| &peer.members);
            let addresses = members.flat_map(|member| member.info.peer_addresses.clone());
            self.discovered = Some(self.others(addresses));
        }
        responses
    }

    /// Starts a query, unless one for this address is unfinished.
    fn spawn(&mut self, address: String, contact: Contact) {
        if self.pending.insert(address.clone()) {
            let tls = self.tls.clone();
            self.tasks.spawn(async move {
                let responder = identify(&address, tls.as_deref()).await;
                (address, contact, responder)
            });
        }
    }
}

fn record(responses: &mut Responses, (address, contact, responder): (String, Contact, Responder)) {
    match (contact, responder) {
        (Contact::Dialed, Responder::Running(it)) => responses.running.push(running(address, *it)),
        (Contact::Inbound, Responder::Running(it)) => responses.callers.push(running(address, *it)),
        (Contact::Inbound, _) => {}
        (_, Responder::Adopting(data)) => responses.adopting.push((address, *data)),
        (_, Responder::Restoring(report)) => responses.restoring.push((address, report)),
        (_, Responder::Etcd) => responses.etcd.push(address),
        (_, Responder::Unidentified) => responses.unidentified.push(address),
        (_, Responder::Silent) => responses.silent.push(address),
    }
}

fn running(address: String, description: Description) -> RunningPeer {
    let Description { cluster, identity, introduction } = description;
    let members = introduction.list.members.into_iter().map(listed_member).collect();
    RunningPeer { address, cluster, identity, members }
}

pub(super) fn listed_member(member: pb::Member) -> ListedMember {
    ListedMember {
        id: MemberId(member.id),
        is_learner: member.is_learner,
        info: MemberInfo {
            name: member.name,
            peer_addresses: member.peer_ur_ls,
            client_addresses: member.client_ur_ls,
        },
    }
}

fn addresses_except(members: &Members, own: MemberId) -> Vec<String> {
    let others = members.ids().into_iter().filter(|id| *id != own);
    others.filter_map(|id| members.info(id)).flat_map(|it| it.peer_addresses.clone()).collect()
}
