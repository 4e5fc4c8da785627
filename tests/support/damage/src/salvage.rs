//! Measures what `kvraft export --salvage` saves, by reading its file and not its report.

use std::{fs, ops::ControlFlow, path::Path};

use anyhow::{Context as _, Result, ensure};
use kvraft_backup::bolt::Bolt;
use kvraft_base::take_varint;
use kvraft_simdisk::SimDisk;

use crate::{cluster::Cluster, files::Files, history::Record};

/// Salvages a copy of `files` in `scratch`. A salvage that fails saves nothing.
pub(crate) fn salvage(cluster: &Cluster, files: &Files, scratch: &Path) -> Result<Vec<Record>> {
    let copy = scratch.join("copy");
    let saved = scratch.join("copy.db");
    files.write(&copy)?;
    let [copy_text, saved_text] = [&copy, &saved].map(|path| path.to_string_lossy());
    let command = ["export", &saved_text, "--data-dir", &copy_text, "--salvage", "--overwrite"];
    let output = cluster.run(&command)?;
    let after = Files::read(&copy)?;
    let changed = files.changes(&after);
    ensure!(changed.is_empty(), "a salvage has changed {changed:?}");
    if output.is_success { read_export(&saved) } else { Ok(Vec::new()) }
}

/// Reads the records of a file in etcd's snapshot format, in the order of their revisions.
pub(crate) fn read_export(path: &Path) -> Result<Vec<Record>> {
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let file = SimDisk::default().set_contents("export", &bytes);
    let bolt = Bolt::open(&*file)?;
    let mut records = Vec::new();
    bolt.scan(
        bolt.bucket("key").context("the export has no bucket of keys")?,
        &mut |key, pair| {
            records.push(decode(key, pair));
            ControlFlow::Continue(())
        },
    )?;
    records.into_iter().collect()
}

/// Decodes a row. Its key is a revision, with the suffix `t` for a deletion, and its value is
/// etcd's protobuf message `KeyValue`.
fn decode(row_key: &[u8], mut message: &[u8]) -> Result<Record> {
    const KEY_TAG: u64 = 1 << 3 | 2;
    const VALUE_TAG: u64 = 5 << 3 | 2;
    let revision = u64::from_be_bytes(*row_key.first_chunk().context("a revision is too short")?);
    let mut key = &[][..];
    let mut value = &[][..];
    while !message.is_empty() {
        let tag = take_varint(&mut message)?;
        // This is the size of the key or the value. All other fields are integers.
        let number = take_varint(&mut message)?;
        let field = match tag {
            KEY_TAG => &mut key,
            VALUE_TAG => &mut value,
            _ => continue,
        };
        *field = message.split_off(..usize::try_from(number)?).context("a field is too short")?;
    }
    let is_deletion = row_key.get(17) == Some(&b't');
    let key = String::from_utf8_lossy(key).into_owned();
    Ok(Record { key, revision, value: (!is_deletion).then(|| value.to_vec()) })
}
