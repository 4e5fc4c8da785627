//! Collects the facts from which [`Applicant`] decides whether a server may join a cluster.

use futures::future::join_all;
use kvraft_base::{ClusterId, without_scheme};
use kvraft_proto::etcdserverpb::MemberListResponse;
use kvraft_replica::startup::{Applicant, Denial, FoundCluster, ListedMember, Settings};

use super::{Starter, queries::listed_member};
use crate::{
    config::{ConfigError, ConfigFile, is_derived_cluster, unsalted_cluster_id},
    peers::ask_process,
    runtime::start_error::StartError,
};

/// etcd's default token. Its sample configuration has it too, so it identifies no cluster.
const ETCD_DEFAULT_TOKEN: &str = "etcd-cluster";

/// The reason why a server must not join a cluster, from [`Starter::check_admission`].
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct AdmissionError(Denial);

impl AdmissionError {
    /// Whether a later attempt may succeed with the same settings.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self.0, Denial::TokenUnknown(_))
    }

    /// The error of a start that has found the cluster at `address`.
    pub(super) fn at(&self, address: &str) -> StartError {
        ConfigError::of(&format!("peer {address}"), self).into()
    }
}

pub(super) fn applicant(file: &ConfigFile) -> Applicant {
    let names_token = file.cluster_token.as_ref().is_some_and(|it| it != ETCD_DEFAULT_TOKEN);
    Applicant {
        token: names_token.then(|| ClusterId(unsalted_cluster_id(file))),
        cluster: file.cluster.map(ClusterId),
    }
}

impl Starter {
    /// Checks that the server could start, so that one that cannot is not added to a cluster.
    ///
    /// # Errors
    /// [`StartError`] if a key, a port or the data directory cannot be used.
    pub async fn prepare_to_join(&mut self) -> Result<(), StartError> {
        self.configure()?;
        super::check_start(&self.config).await
    }

    /// Checks that the settings allow joining the cluster that has sent `list`, at these peer
    /// `addresses`. Call [`Self::prepare_to_join`] first.
    ///
    /// # Errors
    /// If the cluster has another token, or `restore-from` is set and the cluster is another one.
    pub async fn check_admission(
        &self,
        list: &MemberListResponse,
        addresses: Vec<String>,
    ) -> Result<(), AdmissionError> {
        let id = ClusterId(list.header.map_or(0, |header| header.cluster_id));
        let members: Vec<_> = list.members.iter().cloned().map(listed_member).collect();
        let settings = Settings { addresses, ..self.startup.settings.clone() };
        self.check_cluster(&settings, id, &members).await
    }

    /// Checks that this server may join the cluster `id`. Asks its members for their tokens if the
    /// id alone does not decide that.
    pub(super) async fn check_cluster(
        &self,
        settings: &Settings,
        id: ClusterId,
        members: &[ListedMember],
    ) -> Result<(), AdmissionError> {
        let mut cluster = FoundCluster {
            id,
            members: members.to_vec(),
            has_derived_id: is_derived_cluster(id, members),
            tokens: Vec::new(),
        };
        if self.applicant.needs_tokens(id) {
            let listed = members.iter().flat_map(|member| &member.info.peer_addresses);
            let mut addresses = self.queries.configured().clone();
            addresses.extend(listed.map(|address| without_scheme(address).to_owned()));
            let tls = self.queries.tls.as_deref();
            let responses = join_all(addresses.iter().map(|it| ask_process(it, tls))).await;
            let processes = responses.into_iter().flatten().filter(|it| it.cluster == id);
            cluster.tokens = processes.map(|process| process.token).collect();
        }
        self.applicant.check(settings, &cluster).map_err(AdmissionError)?;
        if self.applicant.needs_tokens(id) && cluster.tokens.iter().all(Option::is_none) {
            tracing::warn!("cluster-token is not verified, because no member reports a token");
        }
        Ok(())
    }
}
