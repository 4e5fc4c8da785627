//! The setting `memory-limit`, and the limits that derive from it or from the disk's size.

use std::collections::BTreeSet;

use kvraft_base::limits::{PEER_INBOX_SIZE_BYTES_MAX, PEER_QUEUE_SIZE_BYTES_MAX};
use kvraft_replica::{DiskSize, MemoryBudget, MemoryShare};

use super::{Limits, ServerOptions};
use crate::os::cgroup;

/// The value of `memory-limit` in bytes, or `None` for the limit of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryLimit(pub(super) Option<u64>);

/// An accessor for one of the limits.
type Field = fn(&mut Limits) -> &mut u64;

/// The keys under `[limits]` whose defaults derive from the budget or the disk's size.
const DERIVED: [(&str, Field); 12] = [
    ("limits.disk-reserve", |it| &mut it.disk_reserve),
    ("limits.retained-size", |it| &mut it.retained_size),
    ("limits.journal-segment-size", |it| &mut it.journal_segment_size),
    ("limits.table-cache-size", |it| &mut it.table_cache_size),
    ("limits.checkpoint-size", |it| &mut it.checkpoint_size),
    ("limits.overlay-size", |it| &mut it.overlay_size),
    ("limits.waiting-size", |it| &mut it.waiting_size),
    ("limits.unread-size", |it| &mut it.unread_size),
    ("limits.uncommitted-size", |it| &mut it.uncommitted_size),
    ("limits.applying-size", |it| &mut it.applying_size),
    ("limits.log-window-size", |it| &mut it.log_window_size),
    ("limits.inflight-size", |it| &mut it.inflight_size),
];

/// The only key outside `[limits]` with a derived default.
pub(super) const FLIGHT_RECORDER: &str = "flight-recorder";

/// Treats the derived sizes of a file as unset if it names all of them, because `--print-config`
/// writes such files.
pub(super) fn forget_printed_sizes(given_keys: &mut BTreeSet<&'static str>) {
    if DERIVED.iter().all(|(key, _)| given_keys.contains(key)) {
        given_keys.retain(|key| !key.starts_with("limits.") && *key != FLIGHT_RECORDER);
    }
}

impl ServerOptions {
    /// Determines the budget, and warns if it exceeds the memory of the container or machine.
    pub(crate) fn memory_budget(&self) -> MemoryBudget {
        let available_bytes = cgroup::memory_limit().unwrap_or(u64::MAX);
        let budget = MemoryBudget::new(self.memory_limit.0.unwrap_or(available_bytes));
        if budget.limit_bytes() > available_bytes {
            tracing::warn!(
                available_mib = available_bytes >> 20,
                needed_mib = budget.limit_bytes() >> 20,
                "the container or machine has less memory than memory-limit, which is at least \
                 {}MiB; the kernel may kill this server under load. Give it more memory, or lower \
                 memory-limit",
                MemoryBudget::LIMIT_BYTES_MIN >> 20
            );
        }
        budget
    }
}

/// The limits on the frames that wait between a server and its peers, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerBuffers {
    pub(crate) queue_size: usize,
    pub(crate) inbox_size: usize,
}

impl Limits {
    /// The peers' shares of the budget, raised to twice `inflight-size` but at most the defaults.
    pub(crate) fn peer_buffers(&self, budget: MemoryBudget) -> PeerBuffers {
        let needed = usize::try_from(self.inflight_size.saturating_mul(2)).unwrap_or(usize::MAX);
        let size = |default, share| needed.clamp(budget.cap(default, share), default);
        PeerBuffers {
            queue_size: size(PEER_QUEUE_SIZE_BYTES_MAX, MemoryShare::PeerQueue),
            inbox_size: size(PEER_INBOX_SIZE_BYTES_MAX, MemoryShare::PeerInbox),
        }
    }

    /// Lowers the limits that are not set explicitly to their shares of the budget and the disk.
    pub(super) fn fit(
        &mut self,
        budget: MemoryBudget,
        disk: DiskSize,
        given_keys: &BTreeSet<&str>,
    ) {
        let mut defaults = Self::default();
        let mut derived = Self::within(budget, disk);
        // One client may hold half of `unread-size`, which must cover sending one value while the
        // next is read.
        let largest_values = self.max_request_bytes.saturating_mul(4);
        derived.unread_size = largest_values.clamp(derived.unread_size, defaults.unread_size);
        // The reserve covers the last admitted value, in both the journal and the table.
        let written_bytes = self.max_request_bytes.saturating_mul(5) / 2;
        derived.disk_reserve = written_bytes.clamp(derived.disk_reserve, defaults.disk_reserve);
        let original_overlay_size = self.overlay_size;
        for (key, field) in DERIVED {
            let is_explicit = given_keys.contains(key) || field(self) != field(&mut defaults);
            if !is_explicit {
                *field(self) = *field(&mut derived);
            }
        }
        // Leave room for applying entries during a checkpoint of an explicit size.
        let needed = self.checkpoint_size.saturating_mul(2);
        self.overlay_size = self.overlay_size.max(needed.min(original_overlay_size));
    }
}

#[cfg(test)]
mod tests {
    use super::{super::ConfigFile, *};

    const REQUIRED: &str = "data-dir = 'd'\nlisten-client = 'off'\nlisten-peer = 'off'\n";

    fn fitted(text: &str, overrides: &[&str], limit_bytes: u64) -> Limits {
        let mut file = ConfigFile::parse(text).unwrap();
        overrides.iter().for_each(|it| file.set(it).unwrap());
        file.limits.fit(MemoryBudget::new(limit_bytes), DiskSize::UNKNOWN, &file.given_keys);
        file.limits.validate().unwrap();
        file.limits
    }

    #[test]
    fn derived_limits_are_valid_and_reach_the_defaults() {
        let printed = ConfigFile::parse(REQUIRED).unwrap().to_toml();
        for limit_bytes in [0, 100_000_001, 128 << 20, 1 << 30, u64::MAX] {
            let expected = Limits::within(MemoryBudget::new(limit_bytes), DiskSize::UNKNOWN);
            assert_eq!(fitted(REQUIRED, &[], limit_bytes), expected);
            assert_eq!(fitted(&printed, &[], limit_bytes), expected);
        }
        assert_eq!(fitted(REQUIRED, &[], 8 << 30), Limits::default());
    }

    #[test]
    fn explicit_limits_are_kept_even_at_their_defaults() {
        let text = format!("{REQUIRED}[limits]\nunread-size = '1GiB'\ncheckpoint-size = '20MiB'");
        let it = fitted(&text, &["limits.waiting-size=64MiB"], 128 << 20);
        let sizes = [it.unread_size, it.checkpoint_size, it.waiting_size];
        assert_eq!(sizes.map(|size| size >> 20), [1024, 20, 64]);
        assert_eq!([it.overlay_size >> 20, it.table_cache_size >> 20], [40, 4]);
    }

    #[test]
    fn peer_buffers_follow_the_limit_and_an_explicit_inflight_size() {
        let sizes_mib = |overrides: &[&str], limit| {
            let it = fitted(REQUIRED, overrides, limit).peer_buffers(MemoryBudget::new(limit));
            [it.queue_size >> 20, it.inbox_size >> 20]
        };
        assert_eq!(sizes_mib(&[], 64 << 20), [8, 16]);
        assert_eq!(sizes_mib(&["limits.inflight-size=6MiB"], 64 << 20), [12, 16]);
        assert_eq!(sizes_mib(&[], u64::MAX), [16, 64]);
    }

    #[test]
    fn too_small_limit_is_rejected_with_the_minimum() {
        let mut options = ServerOptions::default();
        let error = options.set("memory-limit", "63MiB").unwrap_err().to_string();
        assert!(error.contains("at least 64MiB"), "{error}");
        options.set("memory-limit", "67108864").unwrap();
        assert_eq!(options.get("memory-limit").as_deref(), Some("64MiB"));
    }
}
