//! Sizes that are constant in production, and that a plan may shrink with `size NAME N`. A small
//! size makes a few requests cross the boundaries that otherwise take thousands.

use std::time::Duration;

use kvraft_replica::{MemoryBudget, OpenOptions};

use super::syntax::Arguments;
use crate::plan::Words;

/// A size's name, the values that runs draw, and how it is set.
type Row = (&'static str, &'static [usize], fn(&mut OpenOptions, usize));

const SIZES: &[Row] = &[
    ("slice-bytes", &[256, 2 << 10, 1 << 20], |it, size| it.machine.slice_size_bytes = size),
    ("applied-entries", &[1, 3, 1_000], |it, size| it.machine.apply_count_max = size),
    ("append-bytes", &[200, 4 << 10], |it, size| it.raft.append_size_bytes_max = size),
    ("appends-in-flight", &[1, 4], |it, size| it.raft.inflight_count_max = size),
    ("apply-bytes", &[200, 4 << 10], |it, size| it.raft.apply_bytes_max = size),
    ("txn-ops", &[3, 64, 500], |it, size| it.node.request_limits.txn_ops_max = size),
    ("watch-stream-bytes", &[4 << 10, 1 << 20], |it, size| {
        it.watch.stream_size_bytes_max = size;
        it.watch.streams_size_bytes_max = 2 * size;
    }),
    ("watch-large-bytes", &[2 << 10, 64 << 10], |it, size| {
        it.watch.large_size_bytes = size;
        it.watch.large_buffers_size_bytes_max = 2 * size;
    }),
    ("watch-fragment-bytes", &[60, 300], |it, size| it.watch.fragment_size_bytes = size),
    ("watch-progress-ms", &[100, 1_000], |it, size| {
        it.watch.progress_interval = Duration::from_millis(size as u64)
    }),
    ("index-block-bytes", &[512, 4_072], |it, size| it.machine.index.block_size_bytes = size),
    ("index-record-bytes", &[16 << 10, 256 << 20], |it, size| {
        it.machine.index.memtable_size_bytes_max = size as u64
    }),
    ("index-children", &[3, 4], |it, size| it.machine.index.child_count_max = size),
    ("count-chunk-keys", &[2, 8], |it, size| it.machine.index.count_chunk_length = size),
    ("count-log-bytes", &[256, 4 << 10], |it, size| {
        it.machine.index.count_log_size_bytes_max = size
    }),
    ("inline-bytes", &[0, 100, 1_000], |it, size| it.machine.reads.inline_size_bytes_max = size),
    ("page-bytes", &[1, 500, 4 << 10], |it, size| it.machine.reads.page_size_bytes = size),
    ("copied-key-bytes", &[0, 200], |it, size| it.machine.reads.heads_size_bytes_max = size),
    ("gathered-bytes", &[0, 500], |it, size| it.machine.reads.gathered_size_bytes_max = size),
    ("metadata-bytes", &[200, 1_000], |it, size| it.machine.reads.metadata_size_bytes_max = size),
    ("scrub-bytes", &[8 << 10, 256 << 10], |it, size| it.integrity.slice_size_bytes = size),
    ("cache-bytes", &[256 << 10, 64 << 20], |it, size| it.store.cache_size_bytes = size),
    ("retained-bytes", &[2 << 10, 16 << 10, 64 << 20], |it, size| {
        it.store.retained_size_bytes = size as u64
    }),
    ("in-flight-bytes", &[1 << 10, 8 << 20], |it, size| it.raft.inflight_bytes_max = size),
    ("uncommitted-bytes", &[1 << 10, 32 << 20], |it, size| it.raft.uncommitted_bytes_max = size),
    ("fail-over-ms", &[1, 100], |it, size| {
        it.raft.fail_over_jitter_max =
            it.raft.election_timeout.min(Duration::from_millis(size as u64));
    }),
    ("snapshot-rate", &[256 << 10, 64 << 20], |it, size| it.node.snapshot_rate = size as u64),
    ("request-bytes", &[2 << 20], |it, size| it.node.request_limits.size_bytes_max = size),
    ("lone-founder-waits", &[0, 1], |it, size| {
        it.node.founding_delay =
            if size > 0 { it.raft.election_timeout * 2 } else { Duration::ZERO }
    }),
    ("watch-stall-ms", &[150, 1_000], |it, size| {
        it.watch.stall_timeout = Duration::from_millis(size as u64)
    }),
    ("watch-batch-us", &[0, 1_000], |it, size| {
        it.watch.batch_delay = Duration::from_micros(size as u64)
    }),
    ("memory-mib", &[64, 128, 1_024], |it, size| {
        it.limit_memory(MemoryBudget::new((size as u64) << 20))
    }),
    ("watch-revision-bytes", &[0, 500], |it, size| it.watch.revision_size_bytes_max = size),
];

/// A size that a plan sets. Sizes take effect in the order of their lines, because `memory-mib`
/// limits the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Size {
    /// The place in [`SIZES`].
    place: usize,
    pub(crate) value: usize,
}

impl Size {
    /// For each name, the sizes that runs draw, in ascending order.
    pub(crate) fn choices() -> impl Iterator<Item = Vec<Self>> {
        SIZES.iter().enumerate().map(|(place, (_, values, _))| {
            values.iter().map(|&value| Self { place, value }).collect()
        })
    }

    pub(crate) fn name(self) -> &'static str {
        SIZES[self.place].0
    }

    pub(crate) fn apply(self, options: &mut OpenOptions) {
        SIZES[self.place].2(options, self.value);
    }
}

impl Arguments for Size {
    /// A size stays within the range of its drawn values.
    fn parse(words: &mut Words<'_>) -> Result<Self, String> {
        let name = words.next("name")?;
        let names = || SIZES.iter().map(|(name, ..)| *name).collect::<Vec<_>>().join(", ");
        let place = SIZES
            .iter()
            .position(|it| it.0 == name)
            .ok_or_else(|| format!("no such size: {name}; there are {}", names()))?;
        let least = SIZES[place].1[0];
        let most = SIZES[place].1[SIZES[place].1.len() - 1];
        let value = usize::try_from(words.number("size")?).ok();
        let value = value
            .filter(|value| (least..=most).contains(value))
            .ok_or_else(|| format!("{name} must be {least} to {most}"))?;
        Ok(Self { place, value })
    }

    fn format(&self) -> Vec<String> {
        vec![self.name().to_owned(), self.value.to_string()]
    }
}
