//! Joins as the member that [`Readded`] finds, before the server opens its old data.

use kvraft_proto::etcdserverpb as pb;
use kvraft_replica::startup::{ListedMember, Query, Readded, Responses};

use super::{Starter, directory::provenance};
use crate::{
    config::{JoinInfo, ServerConfig},
    daemons::server::check_start,
    disk::old_data::Fingerprint,
    observe::logs::hex,
    runtime::start_error::StartError,
};

impl Starter {
    /// With `rejoin-if-added`, sets the data aside if a new member has this server's address.
    pub(super) async fn join_if_readded(
        &mut self,
        config: &mut ServerConfig,
    ) -> Result<(), StartError> {
        if !self.options.0.rejoin_if_added {
            return Ok(());
        }
        let (volume, mut responses) = (Fingerprint::of(&config.data_dir), Responses::default());
        let mut query_count = 0;
        while Readded::needs_query(self.startup.disk(), query_count, &responses) {
            responses = self.queries.run(Query::Brief, None).await;
            query_count += 1;
        }
        let settings = &self.startup.settings;
        let Some(readded) = Readded::find(settings, &responses) else { return Ok(()) };
        let (old, new) = (hex(config.member), hex(readded.member));
        if !readded.may_replace(&provenance(config).await?, settings) {
            tracing::warn!(
                old,
                new,
                "a new member has this server's peer address, but the data cannot be shown to \
                 belong to its cluster; to join as that member, empty the data directory"
            );
            return Ok(());
        }
        check_start(config).await?;
        tracing::warn!(
            old,
            new,
            "this server's member was removed, and its peer address was added again. The likely \
             cause is a start script that tests for member/snap/db, which kvraft does not have; \
             make it test for the folder member/wal"
        );
        let list: Vec<_> = readded.peer.members.iter().cloned().map(to_proto).collect();
        let ids = (readded.peer.cluster, readded.member);
        self.join_as(ids, JoinInfo::from_list(&list)?, volume, config).await
    }
}

fn to_proto(ListedMember { id, info, is_learner }: ListedMember) -> pb::Member {
    let (peer_ur_ls, client_ur_ls) = (info.peer_addresses, info.client_addresses);
    pb::Member { id: id.0, name: info.name, peer_ur_ls, client_ur_ls, is_learner }
}
