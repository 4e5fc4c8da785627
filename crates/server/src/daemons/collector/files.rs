//! The two files of a tracing server.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use kvraft_trace::shiviz::LiveLog;
use tokio::{sync::mpsc, time::MissedTickBehavior};

use super::{CollectorError, nodes::Batch};

/// Interval between flushes. Records are guaranteed to reach the files within a second, so this is
/// half of that. It is also the length of a tick of [`LiveLog`].
const FLUSH_INTERVAL: Duration = Duration::from_millis(500);

/// The size of a file's buffer, which holds about 400 records.
const BUFFER_SIZE_BYTES: usize = 128 << 10;

/// Renames the traces of an earlier run from `NAME.log` to `NAME.old-N.log`. All get the same
/// number, the lowest that is free. Devices, pipes and empty files stay.
pub(super) fn keep_earlier_traces(paths: [&Path; 2]) -> Result<(), CollectorError> {
    // Resolve links, so that they lead to the new trace.
    let paths = paths.map(|path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned()));
    let mut number = 1;
    while paths.iter().any(|path| old_path(path, number).symlink_metadata().is_ok()) {
        number += 1;
    }
    for path in paths {
        if path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0) {
            let old = old_path(&path, number);
            fs::rename(&path, &old).map_err(|error| CollectorError::Rename { path, error })?;
            tracing::info!(path = %old.display(), "renamed an earlier trace");
        }
    }
    Ok(())
}

fn old_path(path: &Path, number: u64) -> PathBuf {
    let mut name = path.file_stem().unwrap_or_default().to_owned();
    name.push(format!(".old-{number}"));
    if let Some(extension) = path.extension() {
        name.push(".");
        name.push(extension);
    }
    path.with_file_name(name)
}

/// One output file. Its errors name the path.
pub(super) struct Output {
    path: PathBuf,
    file: BufWriter<File>,
}

impl Output {
    /// Creates the file, and writes `header` to it. It is private, because traces contain values.
    pub(super) fn create(path: PathBuf, header: &str) -> Result<Self, CollectorError> {
        let failed = |error| CollectorError::File { path: path.clone(), error };
        let mut file = kvraft_input::create_private(&path).map_err(failed)?;
        file.write_all(header.as_bytes()).map_err(failed)?;
        Ok(Self { path, file: BufWriter::with_capacity(BUFFER_SIZE_BYTES, file) })
    }

    /// Writes whole records. The buffer is flushed only between calls, so the file of a killed
    /// tracing server ends with a whole record.
    fn write(&mut self, text: impl AsRef<[u8]>) -> Result<(), CollectorError> {
        self.file.write_all(text.as_ref()).map_err(|error| self.failed(error))
    }

    fn flush(&mut self) -> Result<(), CollectorError> {
        self.file.flush().map_err(|error| self.failed(error))
    }

    fn failed(&self, error: io::Error) -> CollectorError {
        CollectorError::File { path: self.path.clone(), error }
    }
}

/// Writes batches until all senders are dropped. Returns the number of records.
pub(super) async fn write_records(
    mut json: Output,
    mut shiviz: Output,
    mut live: LiveLog,
    mut batches: mpsc::Receiver<Batch>,
) -> Result<u64, CollectorError> {
    let mut ticks = tokio::time::interval(FLUSH_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut count = 0;
    let mut line = Vec::new();
    loop {
        let batch = tokio::select! {
            batch = batches.recv() => batch,
            _ = ticks.tick() => {
                live.tick();
                shiviz.write(live.take_text())?;
                json.flush()?;
                shiviz.flush()?;
                continue;
            }
        };
        let Some(batch) = batch else {
            live.finish();
            shiviz.write(live.take_text())?;
            json.flush()?;
            shiviz.flush()?;
            return Ok(count);
        };
        for record in batch {
            line.clear();
            record.write_json_line(&mut line);
            json.write(&line)?;
            live.push(record);
            shiviz.write(live.take_text())?;
            count += 1;
        }
    }
}
