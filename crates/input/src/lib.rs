//! Size limits for input that a program reads into memory: files, pipes and standard input.
//!
//! A mistyped path such as `/dev/zero`, or a pipe that never ends, must produce an error instead of
//! exhausting memory. Input is never truncated: it is read whole or rejected.
//!
//! Backups and data directories are read in pieces and need no limit.
//!
//! [`create_private`] creates the output files that hold a copy of such input.

mod private;

use std::{
    fs::File,
    io::{self, BufRead, Cursor, ErrorKind, Read, Take},
    path::Path,
};

pub use self::private::{create_private, write_private};

/// Limit for input of unknown length, which can only be rejected after it has been read.
const STREAM_MIB_MAX: u64 = 256;

/// The largest accepted size of one kind of input.
///
/// Input above the limit fails with [`ErrorKind::FileTooLarge`] and a message that names the limit.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    kind: &'static str,
    mib_max: u64,
    /// The size of the parts that have already been read.
    used_bytes: u64,
}

impl Limit {
    /// A configuration file, in kvraft's format or in etcd's.
    pub const CONFIG: Self = Self::new("a configuration file", 4);
    /// A password, in a file or on standard input.
    pub const PASSWORD: Self = Self::new("a password", 1);
    /// A file of certificates, keys or revocation lists.
    pub const CREDENTIALS: Self = Self::new("a certificate, key or revocation list", 64);
    /// A value, a transaction or a command on standard input.
    pub const REQUEST: Self = Self::new("a request", 128);
    /// A plan for the simulator.
    pub const PLAN: Self = Self::new("a plan", 64);
    /// A history of operations.
    pub const HISTORY: Self = Self::new("a history", 1024);
    /// A trace.
    pub const TRACE: Self = Self::new("a trace", 1024);
    /// One file of a flight recording.
    pub const RECORDING: Self = Self::new("a file of a recording", 4096);

    /// Reads a whole file. A regular file above the limit is rejected without being read.
    ///
    /// # Errors
    /// The file cannot be read, or exceeds the limit.
    pub fn read_file(self, path: &Path) -> io::Result<Vec<u8>> {
        match self.open(path)? {
            (file, Some(size_bytes)) => self.read_to_end(file, size_bytes),
            (file, None) => self.read_stream(file),
        }
    }

    /// Opens a file for reading in pieces. [`Take::limit`] is its size at this time.
    ///
    /// A pipe or device is read at once, so that nothing is built from input that never ends.
    ///
    /// # Errors
    /// The file cannot be read, or exceeds the limit.
    pub fn open_file(self, path: &Path) -> io::Result<Take<Box<dyn Read>>> {
        let (input, size_bytes): (Box<dyn Read>, _) = match self.open(path)? {
            (file, Some(size_bytes)) => (Box::new(file), size_bytes),
            (file, None) => {
                let bytes = self.read_stream(file)?;
                let size_bytes = bytes.len() as u64;
                (Box::new(Cursor::new(bytes)), size_bytes)
            }
        };
        Ok(input.take(size_bytes))
    }

    /// Reads a whole file as text, without the byte-order mark that some editors write.
    ///
    /// # Errors
    /// The file cannot be read, exceeds the limit, or is not UTF-8.
    pub fn read_text(self, path: &Path) -> io::Result<String> {
        decode(self.read_file(path)?)
    }

    /// Reads a pipe or a device to its end.
    ///
    /// # Errors
    /// The input cannot be read, or exceeds the limit.
    pub fn read_stream(self, input: impl Read) -> io::Result<Vec<u8>> {
        let limit = match self.mib_max > STREAM_MIB_MAX {
            true => Self::new("a pipe or device; use a regular file", STREAM_MIB_MAX),
            false => self,
        };
        limit.read_to_end(input, 0)
    }

    /// Reads the next line, without its line ending and any byte-order mark. The last line needs no
    /// line ending. Returns `None` at the end of the input.
    ///
    /// # Errors
    /// The input cannot be read, or the line exceeds the limit or is not UTF-8.
    pub fn read_line(self, input: impl BufRead) -> io::Result<Option<String>> {
        self.read_raw_line(input)?.map(decode_line).transpose()
    }

    /// Like [`Self::read_line`], for commands. A truncated command is often valid and has another
    /// effect, and only its missing line ending shows that its writer has failed.
    ///
    /// # Errors
    /// As [`Self::read_line`], and [`ErrorKind::UnexpectedEof`] if the input ends within a line.
    pub fn read_complete_line(self, input: impl BufRead) -> io::Result<Option<String>> {
        let Some(line) = self.read_raw_line(input)? else { return Ok(None) };
        if !line.ends_with(b"\n") {
            let message = "the last line may be truncated, because it has no newline; if it is \
                           complete, end it with a newline";
            return Err(io::Error::new(ErrorKind::UnexpectedEof, message));
        }
        decode_line(line).map(Some)
    }

    /// The limit for the rest of an input, after a part of `size_bytes`.
    #[must_use]
    pub fn after(self, size_bytes: u64) -> Self {
        Self { used_bytes: self.used_bytes.saturating_add(size_bytes), ..self }
    }

    const fn new(kind: &'static str, mib_max: u64) -> Self {
        Self { kind, mib_max, used_bytes: 0 }
    }

    /// Opens a file. Also returns its size if that is known, after checking it.
    fn open(self, path: &Path) -> io::Result<(File, Option<u64>)> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        self.check(metadata.len())?;
        // Files in /proc and /sys report a length of 0.
        let has_size = metadata.is_file() && metadata.len() > 0;
        Ok((file, has_size.then_some(metadata.len())))
    }

    /// Reads the next line with its newline, which does not count against the limit.
    fn read_raw_line(self, input: impl BufRead) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        input.take(self.size_bytes_max() + 1).read_until(b'\n', &mut line)?;
        self.check(line.strip_suffix(b"\n").unwrap_or(&line).len() as u64)?;
        Ok((!line.is_empty()).then_some(line))
    }

    fn check(self, size_bytes: u64) -> io::Result<()> {
        if size_bytes <= self.size_bytes_max() {
            return Ok(());
        }
        let Self { kind, mib_max, .. } = self;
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
        (self.mib_max << 20).saturating_sub(self.used_bytes)
    }
}

fn decode_line(mut line: Vec<u8>) -> io::Result<String> {
    if line.pop_if(|byte| *byte == b'\n').is_some() {
        line.pop_if(|byte| *byte == b'\r');
    }
    decode(line)
}

/// Decodes UTF-8, without the byte-order mark that some editors write.
fn decode(bytes: Vec<u8>) -> io::Result<String> {
    let mut text = String::from_utf8(bytes).map_err(not_utf_8)?;
    if text.starts_with('\u{feff}') {
        text.remove(0);
    }
    Ok(text)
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

    #[test]
    fn complete_line_needs_a_newline() {
        let mut input = "\u{feff}a\r\nb\r".as_bytes();
        assert_eq!(Limit::REQUEST.read_complete_line(&mut input).unwrap().unwrap(), "a");
        let truncated = Limit::REQUEST.read_complete_line(&mut input);
        assert_eq!(truncated.unwrap_err().kind(), ErrorKind::UnexpectedEof);
        assert_eq!(Limit::REQUEST.read_complete_line(&mut input).unwrap(), None);
    }

    #[test]
    fn reading_ends_at_the_first_byte_beyond_the_limit() {
        let rest = Limit::PASSWORD.after(MIB - 3);
        let mut input = &b"abcdefghij\n"[..];
        assert_eq!(rest.read_line(&mut input).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(input, b"efghij\n");
        assert_eq!(rest.read_stream(&mut input).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(input, b"ij\n");
    }
}
