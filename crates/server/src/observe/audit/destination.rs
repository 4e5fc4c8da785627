//! The file or stream that receives the audit log.
//!
//! Invariants:
//! - only its owner can read a file that this module creates. Another file keeps its mode;
//! - a file that cannot be rotated continues to grow;
//! - a file ends with a whole line, unless the process ends during a write;
//! - while the disk of the data directory is low, a file on it grows by a bounded amount.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _},
    os::{
        fd::AsFd,
        unix::fs::{
            DirBuilderExt as _, FileExt as _, FileTypeExt as _, MetadataExt as _,
            OpenOptionsExt as _,
        },
    },
    path::{Path, PathBuf, absolute},
    time::{Duration, Instant, SystemTime},
};

use kvraft_replica::DiskShare;
use rustix::{
    fs::{Access, AtFlags, CWD, accessat},
    io::ioctl_fionread,
};

use crate::{
    config::ServerConfig,
    disk::{RealDisk, total_size},
};

/// The size up to which a pipe does not mix a write with those of the server's ordinary log.
const ATOMIC_SIZE_BYTES: usize = 4096;

/// The time that `logrotate` gets to create the next file. It fails if that file exists.
const REOPEN_DELAY: Duration = Duration::from_millis(50);

/// The time that the reader of a named pipe gets to take the last lines.
const READ_TIME_MAX: Duration = Duration::from_secs(2);
const READ_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// No line is longer.
const LINE_SIZE_BYTES_MAX: u64 = 64 << 10;

pub(super) enum Destination {
    /// Standard output or a device.
    Stream(File),
    /// A named pipe, which accepts lines even without a reader.
    Pipe(File),
    File(LogFile),
}

pub(super) struct LogFile {
    path: PathBuf,
    /// `None` from a rotation until the next file is open.
    file: Option<File>,
    is_synced: bool,
    has_sync_failed: bool,
    size_bytes_max: u64,
    /// The file's size at the last rotation, if that failed.
    unrotated_bytes: u64,
    rotated_count_max: u64,
    is_disk_low: Box<dyn Fn() -> bool + Send>,
    /// The bytes written since the disk became low.
    low_disk_bytes: u64,
    low_disk_bytes_max: u64,
}

/// Predicts whether the log can be opened. Rejects another kind of file, which rotation would
/// eventually delete.
pub(super) fn check(path: &str) -> io::Result<()> {
    let path = absolute(path)?;
    if path.is_dir() {
        return Err(io::Error::other("it is a directory; name a file"));
    }
    if path.is_file() {
        // After a power loss, a new file may consist of zeroes.
        let mut head = [0; 3];
        let size = File::open(&path)?.read_at(&mut head, 0)?;
        let starts_like_a_line = br#"{"@"#.starts_with(&head[..size]);
        if !starts_like_a_line && head != [0; 3] {
            return Err(io::Error::other("the file is not an audit log; name another"));
        }
    }
    // Missing folders will be created, so the nearest existing path must be writable.
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(&path);
    Ok(accessat(CWD, existing, Access::WRITE_OK, AtFlags::EACCESS)?)
}

/// Returns the last whole line of a regular file, and the time of the last write.
pub(super) fn read_last_line(path: &str) -> io::Result<(String, SystemTime)> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(ErrorKind::InvalidInput.into());
    }
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(metadata.len().saturating_sub(LINE_SIZE_BYTES_MAX)))?;
    let mut tail = Vec::new();
    file.take(LINE_SIZE_BYTES_MAX).read_to_end(&mut tail)?;
    let tail = String::from_utf8_lossy(&tail);
    // A torn line may end before the fields that identify it.
    let line = tail.lines().rfind(|line| line.ends_with("}}")).unwrap_or_default();
    Ok((line.to_owned(), metadata.modified()?))
}

impl Destination {
    pub(super) fn stream(stream: impl AsFd) -> io::Result<Self> {
        Ok(Self::Stream(stream.as_fd().try_clone_to_owned()?.into()))
    }

    pub(super) fn open(
        path: &str,
        config: &ServerConfig,
        is_disk_low: Box<dyn Fn() -> bool + Send>,
    ) -> io::Result<Self> {
        let path = absolute(path)?;
        if path.exists() && !path.is_file() {
            // Without read access, opening a named pipe would wait for its reader.
            let file = OpenOptions::new().read(true).write(true).open(path)?;
            let is_pipe = file.metadata()?.file_type().is_fifo();
            return Ok(if is_pipe { Self::Pipe(file) } else { Self::Stream(file) });
        }
        let file = open_private(&path)?;
        let data = RealDisk::inspect(&config.data_dir).map_err(io::Error::other)?;
        let shares_disk = file.metadata()?.dev() == data.path().metadata()?.dev();
        let size_bytes_max = match config.options.audit_log_size.0 {
            0 => u64::MAX,
            size if shares_disk => total_size(&config.data_dir).cap(size, DiskShare::File),
            size => size,
        };
        // Rotation must rename the file, and not a link to it.
        let path = path.canonicalize()?;
        let folder = path.parent().unwrap_or(&path);
        if size_bytes_max != u64::MAX
            && let Err(error) = accessat(CWD, folder, Access::WRITE_OK, AtFlags::EACCESS)
        {
            report_failed_rotation(&path, &error.into());
        }
        Ok(Self::File(LogFile {
            path,
            file: Some(file),
            is_synced: true,
            has_sync_failed: false,
            size_bytes_max,
            unrotated_bytes: 0,
            rotated_count_max: match config.options.audit_log_files {
                0 => u64::MAX,
                count => count,
            },
            is_disk_low: if shares_disk { is_disk_low } else { Box::new(|| false) },
            low_disk_bytes: 0,
            low_disk_bytes_max: config.limits.disk_reserve / 16,
        }))
    }

    /// Whether a sync has failed since the last call. Lines may be lost even if a retry succeeds.
    pub(super) fn take_sync_failure(&mut self) -> bool {
        match self {
            Self::Stream(_) | Self::Pipe(_) => false,
            Self::File(file) => std::mem::take(&mut file.has_sync_failed),
        }
    }

    /// Returns false if lines remain in a named pipe, because closing it may discard them.
    pub(super) fn wait_until_read(&self) -> bool {
        let Self::Pipe(pipe) = self else { return true };
        let deadline = Instant::now() + READ_TIME_MAX;
        while ioctl_fionread(pipe) != Ok(0) {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(READ_POLL_INTERVAL);
        }
        true
    }

    /// Writes `lines`. After an error, they are the part that remains.
    pub(super) fn write(&mut self, lines: &mut &[u8], needs_sync: bool) -> io::Result<()> {
        while !lines.is_empty() {
            let size = match self {
                Self::Stream(stream) | Self::Pipe(stream) => {
                    stream.write(first_lines(lines, ATOMIC_SIZE_BYTES))?
                }
                Self::File(file) => file.append(lines)?,
            };
            *lines = &lines[size..];
        }
        match self {
            Self::File(file) if needs_sync => file.sync(),
            _ => Ok(()),
        }
    }
}

impl LogFile {
    /// Writes some of `lines`, and returns their size. Returns 0 if it has closed the file instead.
    fn append(&mut self, lines: &[u8]) -> io::Result<usize> {
        let file = match &mut self.file {
            Some(file) => file,
            closed => closed.insert(open_private(&self.path)?),
        };
        // Another program may have renamed, deleted or truncated the file.
        let metadata = file.metadata()?;
        let is_at_path = self.path.metadata().is_ok_and(|named| named.ino() == metadata.ino());
        if !is_at_path {
            self.close()?;
            std::thread::sleep(REOPEN_DELAY);
            return Ok(0);
        }
        if metadata.len() < self.unrotated_bytes {
            self.unrotated_bytes = 0;
        }
        let size_bytes = metadata.len() - self.unrotated_bytes;
        if size_bytes >= self.size_bytes_max {
            self.close()?;
            if let Err(error) = self.rotate() {
                report_failed_rotation(&self.path, &error);
                self.unrotated_bytes = metadata.len();
            }
            return Ok(0);
        }
        let mut room_bytes = self.size_bytes_max - size_bytes;
        let is_low = (self.is_disk_low)();
        if is_low {
            room_bytes =
                room_bytes.min(self.low_disk_bytes_max.saturating_sub(self.low_disk_bytes));
        }
        if room_bytes == 0 {
            return Err(io::Error::other("the disk of the data directory is low; free some space"));
        }
        let lines = first_lines(lines, usize::try_from(room_bytes).unwrap_or(usize::MAX));
        self.is_synced = false;
        let size = write_whole_lines(file, lines)?;
        self.low_disk_bytes = if is_low { self.low_disk_bytes + size as u64 } else { 0 };
        Ok(size)
    }

    /// Renames `FILE` to `FILE.1`, and so on up to the first unused number. A repetition after a
    /// failure therefore deletes no further file.
    fn rotate(&self) -> io::Result<()> {
        let numbered = |number: u64| {
            let mut name = self.path.clone().into_os_string();
            name.push(format!(".{number}"));
            PathBuf::from(name)
        };
        let unused = (1..self.rotated_count_max).find(|number| !numbered(*number).exists());
        for number in (1..unused.unwrap_or(self.rotated_count_max)).rev() {
            fs::rename(numbered(number), numbered(number + 1))?;
        }
        fs::rename(&self.path, numbered(1))
    }

    fn close(&mut self) -> io::Result<()> {
        let synced = self.sync();
        self.file = None;
        synced
    }

    fn sync(&mut self) -> io::Result<()> {
        if !self.is_synced {
            let synced = self.file.as_ref().map_or(Ok(()), File::sync_data);
            self.has_sync_failed |= synced.is_err();
            synced?;
            self.is_synced = true;
        }
        Ok(())
    }
}

fn report_failed_rotation(path: &Path, error: &io::Error) {
    tracing::warn!(
        path = %path.display(),
        %error,
        "cannot rotate the audit log, so it grows without a limit; put it into a folder that this \
         server may change, or set audit-log-size = 0 and use logrotate"
    );
}

/// Opens a file for appending, or creates one that only its owner can read.
fn open_private(path: &Path) -> io::Result<File> {
    let folder = path.parent().unwrap_or(path);
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let mut file =
        OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
    let metadata = file.metadata()?;
    if metadata.len() == 0 {
        File::open(folder)?.sync_all()?;
    }
    // End a line that a crash has torn, so that the next one is readable.
    let mut last = [0];
    if file.read_at(&mut last, metadata.len().saturating_sub(1))? > 0 && last != *b"\n" {
        file.write_all(b"\n")?;
    }
    Ok(file)
}

/// Removes a line that fits only in part, because its rest might go to another file.
fn write_whole_lines(file: &mut File, lines: &[u8]) -> io::Result<usize> {
    let written = file.write(lines)?;
    let whole = lines[..written].iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    if whole < written {
        file.set_len(file.metadata()?.len().saturating_sub((written - whole) as u64))?;
    }
    if whole == 0 { Err(ErrorKind::StorageFull.into()) } else { Ok(whole) }
}

/// The lines that fit into `size_bytes`, but at least one.
fn first_lines(lines: &[u8], size_bytes: usize) -> &[u8] {
    let is_end = |byte: &u8| *byte == b'\n';
    let fitting = lines[..size_bytes.min(lines.len())].iter().rposition(is_end);
    fitting.or_else(|| lines.iter().position(is_end)).map_or(lines, |end| &lines[..=end])
}
