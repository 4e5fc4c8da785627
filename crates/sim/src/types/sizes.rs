//! Sizes that are constant in production, and that a plan may shrink with `size NAME N`. A small
//! size makes a few requests cross the boundaries that otherwise take thousands.

use std::time::Duration;

use kvraft_base::Prng;
use kvraft_replica::OpenOptions;

use super::draft::Draft;
use crate::plan::{Plan, Words};

/// A size's name, the values that runs draw, and how it is set.
type Size = (&'static str, &'static [u64], fn(&mut OpenOptions, usize));

const SIZES: [Size; 11] = [
    ("slice-bytes", &[256, 2 << 10, 1 << 20], |it, size| it.machine.slice_size_bytes = size),
    ("applied-entries", &[1, 3, 1_000], |it, size| it.machine.apply_count_max = size),
    ("append-bytes", &[200, 4 << 10], |it, size| it.raft.append_size_bytes_max = size),
    ("appends-in-flight", &[1, 4], |it, size| it.raft.inflight_count_max = size),
    ("apply-bytes", &[200, 4 << 10], |it, size| it.raft.apply_bytes_max = size),
    ("txn-ops", &[3, 64, 500], |it, size| it.node.request_limits.txn_ops_max = size),
    ("watch-stream-bytes", &[4 << 10, 1 << 20], |it, size| {
        (it.watch.stream_size_bytes_max, it.watch.streams_size_bytes_max) = (size, 2 * size);
    }),
    ("watch-large-bytes", &[2 << 10, 64 << 10], |it, size| {
        (it.watch.large_size_bytes, it.watch.large_buffers_size_bytes_max) = (size, 2 * size);
    }),
    ("watch-fragment-bytes", &[60, 300], |it, size| it.watch.fragment_size_bytes = size),
    ("watch-progress-ms", &[100, 1_000], |it, size| {
        it.watch.progress_interval = Duration::from_millis(size as u64)
    }),
    ("index-block-bytes", &[512, 4_072], |it, size| it.machine.index.block_size_bytes = size),
];

/// The sizes that a plan sets, by their place in [`SIZES`].
#[derive(Debug, Default)]
pub(crate) struct Sizes(Vec<(usize, usize)>);

impl Sizes {
    pub(crate) const FORMS: &[&str] = &["size NAME N"];

    /// The sizes of a valid plan.
    pub(crate) fn of(plan: &Plan) -> Self {
        Self(
            plan.lines("size")
                .map(|line| Self::parse(line).expect("the plan was validated"))
                .collect(),
        )
    }

    /// Parses a line. A size stays within the range of its drawn values.
    pub(crate) fn parse(line: &str) -> Result<(usize, usize), String> {
        let mut words = Words::after_keyword(line);
        let name = words.next("name")?;
        let names = || SIZES.map(|(name, ..)| name).join(", ");
        let place = SIZES
            .iter()
            .position(|it| it.0 == name)
            .ok_or_else(|| format!("no such size: {name}; there are {}", names()))?;
        let (least, most) = (SIZES[place].1[0], SIZES[place].1[SIZES[place].1.len() - 1]);
        let size = Some(words.number("size")?).filter(|size| (least..=most).contains(size));
        let size = size
            .and_then(|it| usize::try_from(it).ok())
            .ok_or_else(|| format!("{name} must be {least} to {most}"))?;
        words.end().map(|()| (place, size))
    }

    /// Sets each size in one of four runs. Runs with much data keep large sizes, and are thus quick.
    pub(crate) fn draw(draft: &mut Draft, prng: &mut Prng) {
        for (name, values, _) in SIZES {
            if draft.data_bytes == 0 && prng.chance(1, 4) {
                draft.lines.extend(prng.pick(values).map(|size| format!("size {name} {size}")));
            } else if draft.data_bytes > 0 && values.last() >= Some(&(64 << 10)) {
                draft.lines.extend(values.last().map(|size| format!("size {name} {size}")));
            }
        }
    }

    pub(crate) fn apply(&self, options: &mut OpenOptions) {
        self.0.iter().for_each(|(place, size)| SIZES[*place].2(options, *size));
    }
}
