//! Sets storage quotas in runs with greedy clients, and checks them against the events of the log.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_kv::{Request, VERSION_STORAGE};

use crate::{
    types::violation::Check,
    world::{World, server::Waiter},
};

/// The prefix whose quota allows no key.
pub(crate) const FULL_PREFIX: &str = "/greedy/full/";

/// The quotas. The ordinary clients never reach theirs, so those test only the accounting.
const QUOTAS: [(&str, u64); 4] =
    [(FULL_PREFIX, 0), ("k", u64::MAX), ("k1", u64::MAX), ("lock-", u64::MAX)];

/// The size of each live record, as the events of the log imply.
#[derive(Debug, Default)]
pub(crate) struct LiveRecords {
    revision: i64,
    sizes: BTreeMap<Bytes, u64>,
}

impl World {
    fn has_quota(&self, id: MemberId, wanted: &str) -> bool {
        let kv = self.servers.lanes(id).map(|lanes| lanes.machine.kv());
        kv.is_some_and(|kv| kv.quotas().iter().any(|(prefix, _)| prefix == wanted))
    }

    /// Whether the server has applied the quota of [`FULL_PREFIX`], which is never removed.
    pub(crate) fn has_full_prefix(&self, id: MemberId) -> bool {
        self.has_quota(id, FULL_PREFIX)
    }

    /// Proposes the quotas that a server does not have yet.
    pub(crate) fn set_prefix_quotas(&mut self, id: MemberId) {
        let version = self.servers.lanes(id).map_or(0, |it| it.machine.kv().cluster_version());
        for (prefix, size_bytes_max) in QUOTAS {
            if version >= VERSION_STORAGE && !self.has_quota(id, prefix) {
                let (prefix, size_bytes_max) = (Bytes::from(prefix), Some(size_bytes_max));
                let request = Request::SetQuota { prefix, size_bytes_max };
                let ticket = self.server(id).ticket(Waiter::Administrator);
                self.submit_request(id, ticket, self.own_proposal(id, ticket, request));
            }
        }
    }

    /// Checks the quotas of the servers that are at the newest revision.
    pub(crate) fn check_prefix_quotas(&mut self) {
        let Some(greedy) = &mut self.greedy else { return };
        let (live, newest) = (&mut greedy.live, self.states.revision());
        if live.revision < newest {
            for event in self.states.events(live.revision + 1, newest).unwrap_or_default() {
                let size = if event.is_delete { 0 } else { event.kv.encode().len() as u64 };
                live.sizes.insert(event.kv.key, size);
            }
            live.revision = newest;
        }
        let servers = self.servers.running().map(|(id, lanes)| (id, lanes.machine.kv()));
        for (id, kv) in servers.filter(|(_, kv)| kv.revision().0 == newest) {
            for (prefix, quota) in kv.quotas().iter() {
                let sizes = live.sizes.iter().filter(|(key, _)| key.starts_with(prefix));
                let used_bytes: u64 = sizes.map(|(_, size)| size).sum();
                if used_bytes != quota.used_bytes || used_bytes > quota.size_bytes_max {
                    let detail = format!(
                        "server {id} reports {quota:?} for prefix {prefix:?} at revision \
                         {newest}, but according to the log, the live records take \
                         {used_bytes} bytes"
                    );
                    self.checks.fail(Check::QuotasHold, detail);
                }
            }
        }
    }
}
