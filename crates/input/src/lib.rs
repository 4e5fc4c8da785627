//! Size limits for input that a program reads into memory: files, pipes and standard input.
//!
//! A mistyped path such as `/dev/zero`, or a pipe that never ends, must produce an error instead of
//! exhausting memory. Input is never truncated: it is read whole or rejected.
//!
//! Backups and data directories are read in pieces and need no limit.

use std::{
    fs::File,
    io::{self, BufRead, ErrorKind, Read},
    path::Path,
};

/// Limit for input of unknown length, which can only be rejected after it has been read.
const STREAM_MIB_MAX: u64 = 256;

/// The largest accepted size of one kind of input.
///
/// Input above the limit fails with [`ErrorKind::FileTooLarge`] and a message that names the limit.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    kind: &'static str,
    mib_max: u64,
}

impl Limit {
    /// A configuration file, in kvraft's format or in etcd's.
    pub const CONFIG: Self = Self { kind: "a configuration file", mib_max: 4 };
    /// A password, in a file or on standard input.
    pub const PASSWORD: Self = Self { kind: "a password", mib_max: 1 };
    /// A file of certificates, keys or revocation lists.
    pub const CREDENTIALS: Self =
        Self { kind: "a certificate, key or revocation list", mib_max: 64 };
    /// A value, a transaction or a command on standard input.
    pub const REQUEST: Self = Self { kind: "a request", mib_max: 128 };
    /// A plan for the simulator.
    pub const PLAN: Self = Self { kind: "a plan", mib_max: 64 };
    /// A history of operations.
    pub const HISTORY: Self = Self { kind: "a history", mib_max: 1024 };
    /// A trace.
    pub const TRACE: Self = Self { kind: "a trace", mib_max: 1024 };
    /// One file of a flight recording.
    pub const RECORDING: Self = Self { kind: "a file of a recording", mib_max: 4096 };

    /// Reads a whole file. A regular file above the limit is rejected without being read.
    ///
    /// # Errors
    /// The file cannot be read, or exceeds the limit.
    pub fn read_file(self, path: &Path) -> io::Result<Vec<u8>> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        self.check(metadata.len())?;
        // Files in /proc and /sys report a length of 0.
        if !metadata.is_file() || metadata.len() == 0 {
            return self.read_stream(file);
        }
        self.read_to_end(file, metadata.len())
    }

    /// Reads a whole file as text, without the byte-order mark that some editors write.
    ///
    /// # Errors
    /// The file cannot be read, exceeds the limit, or is not UTF-8.
    pub fn read_text(self, path: &Path) -> io::Result<String> {
        let mut text = String::from_utf8(self.read_file(path)?).map_err(not_utf_8)?;
        if text.starts_with('\u{feff}') {
            text.remove(0);
        }
        Ok(text)
    }

    /// Reads a pipe or a device to its end.
    ///
    /// # Errors
    /// The input cannot be read, or exceeds the limit.
    pub fn read_stream(self, input: impl Read) -> io::Result<Vec<u8>> {
        let limit = match self.mib_max > STREAM_MIB_MAX {
            true => Self { kind: "a pipe or device; use a regular file", mib_max: STREAM_MIB_MAX },
            false => self,
        };
        limit.read_to_end(input, 0)
    }

    /// Reads the next line, without its line ending. Returns `None` at the end of the input.
    ///
    /// # Errors
    /// The input cannot be read, or the line exceeds the limit or is not UTF-8.
    pub fn read_line(self, input: impl BufRead) -> io::Result<Option<String>> {
        let mut line = Vec::new();
        input.take(self.size_bytes_max() + 1).read_until(b'\n', &mut line)?;
        if line.is_empty() {
            return Ok(None);
        }
        if line.pop_if(|byte| *byte == b'\n').is_some() {
            line.pop_if(|byte| *byte == b'\r');
        }
        self.check(line.len() as u64)?;
        String::from_utf8(line).map(Some).map_err(not_utf_8)
    }

    /// Checks the size of input that is read in parts.
    ///
    /// # Errors
    /// The size exceeds the limit.
    pub fn check(self, size_bytes: u64) -> io::Result<()> {
        if size_bytes <= self.size_bytes_max() {
            return Ok(());
        }
        let Self { kind, mib_max } = self;
        let message = format!("input is larger than {mib_max} MiB, the limit for {kind}");
        Err(io::Error::new(ErrorKind::FileTooLarge, message))
    }

    fn read_to_end(self, input: impl Read, size_hint: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        bytes.try_reserve_exact(usize::try_from(size_hint).unwrap_or(usize::MAX))?;
        let mut input = input.take(self.size_bytes_max());
        input.read_to_end(&mut bytes)?;
        // Check for excess input without storing it, because one more byte would double the full
        // buffer's allocation.
        if input.limit() == 0 {
            let excess = io::copy(&mut input.into_inner().take(1), &mut io::sink())?;
            self.check(self.size_bytes_max() + excess)?;
        }
        Ok(bytes)
    }

    fn size_bytes_max(self) -> u64 {
        self.mib_max << 20
    }
}

fn not_utf_8(error: std::string::FromUtf8Error) -> io::Error {
    let offset = error.utf8_error().valid_up_to();
    io::Error::new(ErrorKind::InvalidData, format!("input is not UTF-8 at byte {offset}"))
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, ErrorKind, Read as _, repeat};

    use super::Limit;

    const MIB: u64 = 1 << 20;

    #[test]
    fn stream_is_read_up_to_the_limit_and_never_truncated() {
        let read = |size| Limit::PASSWORD.read_stream(repeat(b'x').take(size));
        assert_eq!(read(MIB).unwrap().len() as u64, MIB);
        let error = read(MIB + 1).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
        assert_eq!(error.to_string(), "input is larger than 1 MiB, the limit for a password");
    }

    #[test]
    fn limit_applies_to_each_line() {
        let full = || repeat(b'x').take(MIB).chain(&b"\n"[..]);
        let mut input = BufReader::new(full().chain(full()).chain(&b"a\r\n\nb"[..]));
        let mut next = || Limit::PASSWORD.read_line(&mut input).unwrap().map(|line| line.len());
        let sizes = [next(), next(), next(), next(), next(), next()];
        assert_eq!(sizes, [Some(1 << 20), Some(1 << 20), Some(1), Some(0), Some(1), None]);
        let endless = Limit::PASSWORD.read_line(BufReader::new(repeat(b'x')));
        assert_eq!(endless.unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
