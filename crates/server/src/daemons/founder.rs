//! Lets an initial member that starts late adopt the ids of its existing cluster.
//!
//! A server with an empty data directory derives its ids from its settings, but its cluster may
//! already run with another [`IdSalt`], for example because an older build founded it. The server
//! therefore queries the listed members for their ids until it has stored a vote or an entry.
//!
//! Invariants:
//! - ids are taken only from a cluster that [lists](PeerIdentity::is_listed_by) this server;
//! - an inbound connection from an unlisted cluster is ignored, unless this server is the only
//!   listed member and so has no other way to detect that it has lost its disk;
//! - a data directory changes its ids only while it is unused.

use std::{path::Path, time::Duration};

use futures::future::{join_all, select_all};
use kvraft_base::{ClusterId, MemberId, Members};
use kvraft_replica::{Contact, PeerIdentity};
use kvraft_store::{Directories, Identity, OpenError};
use tokio::time;

use super::server::{Server, read_identity};
use crate::{
    config::{ConfigFile, IdSalt, ServerConfig, normalized_id, unsalted_cluster_id},
    disk::{FLIGHT_DIRECTORY, RealDisk},
    peers::{PeerTls, try_describe},
    runtime::start_error::StartError,
};

/// How long startup waits for the listed members to report their ids. Members that respond more
/// slowly are queried again while the server runs.
const FIRST_ROUND_MAX: Duration = Duration::from_millis(500);

/// Pause between two requests to one member.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// An initial member whose cluster id is derived from its settings.
#[derive(Debug)]
pub struct Founder {
    token: Option<String>,
    unsalted_cluster: u64,
    /// This server's addresses in the member list, which may differ from the advertised ones.
    listed_addresses: Vec<String>,
}

impl Founder {
    /// Creates a `Founder` from the settings. Returns `None` if they have an explicit cluster id
    /// that is not derived from the cluster token.
    #[must_use]
    pub fn new(file: &ConfigFile) -> Option<Self> {
        let (token, unsalted_cluster) = (file.cluster_token.clone(), unsalted_cluster_id(file));
        let is_derived = |id| token.is_some() && IdSalt::between(id, unsalted_cluster).is_some();
        let own = file.members.iter().filter(|member| {
            Some(&member.name) == file.name.as_ref()
                || (member.id.is_some() && member.id == file.member)
        });
        let listed = own.flat_map(|own| own.peer.split(',')).map(|it| it.trim().to_owned());
        let listed_addresses = listed.collect();
        file.cluster.is_none_or(is_derived).then_some(Self {
            token,
            unsalted_cluster,
            listed_addresses,
        })
    }

    /// Asks each listed member once, before the first start, and changes the ids in `config` if a
    /// member's cluster lists this server.
    ///
    /// # Errors
    /// [`StartError`] if the settings or the data directory cannot be used.
    pub async fn prepare(&self, config: &mut ServerConfig) -> Result<(), StartError> {
        if read_identity(&config.data_dir)?.is_some() {
            return Ok(());
        }
        let search = Search::new(self, config, config.first_members()?)?;
        let listed = search.listed();
        let rounds = listed.iter().map(|(id, address)| {
            time::timeout(FIRST_ROUND_MAX, search.query(*id, address, Contact::Dialed))
        });
        let found = join_all(rounds).await.into_iter().find_map(|round| round.ok()?);
        if let Some(cluster) = found {
            self.adopt(config, cluster)?;
        }
        Ok(())
    }

    /// Polls the listed members while `server` has no data. Returns the id of a cluster that lists
    /// this server under different ids, or `None` as soon as the server's log has an entry.
    pub async fn find_cluster(&self, server: &Server, config: &ServerConfig) -> Option<ClusterId> {
        if !server.edge().status_cache.is_new_founder() {
            return None;
        }
        let members = read_identity(&config.data_dir).ok()??.members;
        let search = &Search::new(self, config, members).ok()?;
        let listed = search.listed();
        let mut targets: Vec<_> = listed.iter().map(Some).collect();
        if targets.is_empty() {
            targets.push(None);
        }
        // Poll each address in its own loop, so that an unresponsive address does not delay the
        // others.
        let loops = targets.into_iter().map(|target| {
            Box::pin(async move {
                while server.edge().status_cache.is_new_founder() {
                    let found = match target {
                        Some((id, address)) => search.query(*id, address, Contact::Dialed).await,
                        None => search.query_rejected_caller(server).await,
                    };
                    if found.is_some() {
                        return found;
                    }
                    time::sleep(RETRY_INTERVAL).await;
                }
                None
            })
        });
        select_all(loops).await.0
    }

    /// Changes the ids in `config` and in the data directory to those of `cluster`. The server must
    /// be stopped. Changes nothing if the directory has been used in the meantime.
    ///
    /// # Errors
    /// [`StartError`] if the data directory cannot be read or written.
    pub fn adopt(&self, config: &mut ServerConfig, cluster: ClusterId) -> Result<(), StartError> {
        let Some(salt) = IdSalt::between(config.cluster.0, cluster.0) else { return Ok(()) };
        let stored = read_identity(&config.data_dir)?;
        let members = match &stored {
            Some(stored) => stored.members.clone(),
            None => config.first_members()?,
        };
        let Some(salted) = self.salt_members(&members, salt) else { return Ok(()) };
        let member = self.salt_member(&members, config.member, salt);
        if let Some(stored) = stored {
            let identity = Identity { cluster, member, members: salted, ..stored };
            if !reformat(&config.data_dir, &identity)? {
                return Ok(());
            }
        }
        for listed in &mut config.members {
            listed.id = self.salt_member(&members, listed.id, salt);
        }
        (config.cluster, config.member) = (cluster, member);
        tracing::info!(
            cluster = format_args!("{cluster:x}"),
            member = format_args!("{member:x}"),
            "the listed members already form a cluster; using its ids"
        );
        Ok(())
    }

    /// Applies `salt` to `id` if that id is derived from the member's name. Returns other ids
    /// unchanged.
    fn salt_member(&self, members: &Members, id: MemberId, salt: IdSalt) -> MemberId {
        let derived = self.token.as_ref().zip(members.info(id));
        let derived = derived.map(|(token, info)| normalized_id(token, &info.name));
        match derived.and_then(|derived| IdSalt::between(derived, id.0)) {
            Some(_) => MemberId(salt.apply_to_id(id.0)),
            None => id,
        }
    }

    fn salt_members(&self, members: &Members, salt: IdSalt) -> Option<Members> {
        let salted = |id| self.salt_member(members, id, salt);
        let mut draft = members.draft();
        draft.voters = draft.voters.into_iter().map(salted).collect();
        draft.infos = draft.infos.into_iter().map(|(id, info)| (salted(id), info)).collect();
        draft.id_max = *draft.voters.last()?;
        draft.finish().ok()
    }
}

/// Gives an unused data directory another identity. Returns false if it has been used.
fn reformat(data_dir: &Path, identity: &Identity) -> Result<bool, StartError> {
    let disk = RealDisk::open(data_dir)?;
    match kvraft_store::reformat(&disk, identity) {
        Err(OpenError::InUse { .. }) => return Ok(false),
        result => result?,
    }
    // Delete any flight recordings: they carry the previous ids, and would look like those of
    // another server.
    drop(std::fs::remove_dir_all(data_dir.join(FLIGHT_DIRECTORY)));
    Ok(true)
}

struct Search<'a> {
    founder: &'a Founder,
    config: &'a ServerConfig,
    members: Members,
    tls: Option<PeerTls>,
}

impl<'a> Search<'a> {
    fn new(
        founder: &'a Founder,
        config: &'a ServerConfig,
        members: Members,
    ) -> Result<Self, StartError> {
        let tls = config.peer_tls.is_server_secure().then(|| PeerTls::new(&config.peer_tls));
        let tls = tls.transpose().map_err(|error| StartError::Tls { role: "peers", error })?;
        Ok(Self { founder, config, members, tls })
    }

    /// The other initial members, once for each of their addresses.
    fn listed(&self) -> Vec<(MemberId, String)> {
        let mut addresses = self.own_identity(IdSalt::default()).unwrap_or_default().addresses;
        addresses.remove(&self.config.member);
        let each = |(id, all): (MemberId, _)| std::iter::repeat(id).zip(all);
        addresses.into_iter().flat_map(each).collect()
    }

    /// Returns the identity that this server would have after applying `salt` to its ids.
    fn own_identity(&self, salt: IdSalt) -> Option<PeerIdentity> {
        let salted = |id| self.founder.salt_member(&self.members, id, salt);
        let members = self.founder.salt_members(&self.members, salt)?;
        // No peer can know this data directory's id yet, so set `directory` to 0, which no real
        // data directory has.
        let (cluster, member) = (self.config.cluster, salted(self.config.member));
        let stored = Identity { cluster, member, members, directory: 0 };
        let mut own = PeerIdentity::new(&stored, &stored.members, true, (0, &Directories::new()));
        own.add_addresses(own.member, self.founder.listed_addresses.clone());
        own.add_addresses(own.member, self.config.own_info().peer_addresses);
        for listed in self.config.members.iter().filter(|it| self.members.contains(it.id)) {
            own.add_addresses(salted(listed.id), listed.info().peer_addresses);
        }
        Some(own)
    }

    /// Returns the cluster id of the server at `address`, if that cluster uses another salt and
    /// lists this server as a member.
    async fn query(&self, member: MemberId, address: &str, contact: Contact) -> Option<ClusterId> {
        let mut peer = try_describe(address, member, self.tls.as_ref()).await?;
        let salt = IdSalt::between(self.config.cluster.0, peer.cluster.0)?;
        // Two servers without data must not adopt each other's salt. So if the peer has no data,
        // adopt its salt only if that salt is 0, the only one that older builds support.
        let has_priority =
            !peer.identity.is_empty || peer.cluster.0 == self.founder.unsalted_cluster;
        if salt == IdSalt::default() || !has_priority {
            return None;
        }
        if peer.identity.is_list_only() {
            // An older build does not send its member id.
            peer.identity.member = self.founder.salt_member(&self.members, member, salt);
        }
        self.own_identity(salt)?.is_listed_by(&peer.identity, contact).then_some(peer.cluster)
    }

    /// Calls [`Self::query`] on the last server whose connection was rejected for having another
    /// cluster id.
    async fn query_rejected_caller(&self, server: &Server) -> Option<ClusterId> {
        let (member, addresses) = server.edge().peers.get()?.take_rejected_caller()?;
        let asks = addresses.iter().map(|address| self.query(member, address, Contact::Inbound));
        join_all(asks).await.into_iter().flatten().next()
    }
}
