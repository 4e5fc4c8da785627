//! Measures the space that keys and their history use in a backup.

use std::path::Path;

use anyhow::{Result, ensure};
use kvraft_client::proto::mvccpb::KeyValue;
use kvraft_keyspace::prefix_bounds;
pub use kvraft_keyspace::usage::Options;
pub(crate) use kvraft_keyspace::usage::{Tally, Usage};
use prost::Message as _;

use crate::{
    Reporter,
    advice::{Command, Request},
    records::{self, KeyRange, LatestRows},
};

/// Measures a backup, a continuous backup or etcd's data at its latest revision. Blocks, and sorts
/// the keys without their values in the system's temporary directory.
pub fn measure_backup(path: &Path, options: &Options, reporter: &dyn Reporter) -> Result<Usage> {
    let (key, range_end) = prefix_bounds(&options.prefix);
    let range = KeyRange::new(&key, &range_end);
    let mut tally = Tally::new(options);
    let mut latest = LatestRows::new()?;
    let request = Request { command: Command::Usage, path, point: None };
    let revisions = records::read(request, &range, reporter, &mut |key, row| {
        let Some(row) = row else { return latest.set(key, None) };
        let size_bytes = KeyValue::decode(row)?.value.len();
        if options.has_history {
            tally.add_version(key, size_bytes);
        }
        latest.set(key, Some(&size_bytes.to_le_bytes()))
    })?;
    let sizes = latest.finish()?;
    let mut progress = reporter.step("adding up", sizes.size_bytes());
    sizes.scan(&range, &mut |key, row| {
        let size_bytes = usize::from_le_bytes(row.try_into()?);
        if !options.has_history {
            tally.add_version(key, size_bytes);
        }
        tally.add_live(key, size_bytes);
        ensure!(progress((key.len() + row.len()) as u64), "the operation was cancelled");
        Ok(true)
    })?;
    Ok(Usage::new(tally, *revisions.end(), options.has_history.then_some(*revisions.start())))
}
