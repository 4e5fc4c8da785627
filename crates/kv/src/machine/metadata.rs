//! Answers the polls of a continuous backup for changes of users, roles and leases.

use kvraft_base::Index;

use crate::{
    api::{
        auth::Accounts,
        metadata::{Metadata, MetadataContent, MetadataUpdate},
    },
    machine::kv::Kv,
};

impl Kv {
    /// Answers [`Query::Metadata`](crate::Query::Metadata). Must not be called while an entry is
    /// partially applied.
    pub(crate) fn metadata_update(&self, after: Index) -> MetadataUpdate {
        let index = self.meta.applied.index;
        let is_known = after > Index::ZERO && self.loaded.index <= after && after <= index;
        let changes = if is_known { self.metadata_log.after(after) } else { None };
        let content = match changes {
            Some(changes) => MetadataContent::Changes(changes),
            None => {
                let leases = self.leases().map(|(id, time)| (id, time.ttl_s)).collect();
                MetadataContent::Full(Metadata::new(Accounts::of(self.auth.clone()), leases))
            }
        };
        MetadataUpdate { index, revision: self.revision(), content }
    }
}
