//! Output formats, and handling of a closed standard output, as with `| head`.
//!
//! After the pipe closes, a command discards its output and finishes, so its exit code and effects
//! do not depend on the reader. Only a stream, such as a watch, ends there, successfully:
//! [`print()`] returns an error so that the caller can clean up, while the macros exit the process.
//! The macros here shadow those of the standard library, which panic on a closed pipe.

use std::{
    fmt::{self, Arguments, Formatter},
    io::{self, BufWriter, ErrorKind, StdoutLock, Write},
    process,
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::{Context as _, Result};
use base64::{display::Base64Display, engine::general_purpose::STANDARD};
use serde::Serialize;

macro_rules! print {
    ($($text:tt)*) => {
        $crate::output::to_stdout(format_args!($($text)*))
    };
}

macro_rules! println {
    ($($text:tt)*) => {
        $crate::output::to_stdout(format_args!("{}\n", format_args!($($text)*)))
    };
}

macro_rules! eprintln {
    ($($text:tt)*) => {
        $crate::output::to_stderr(format_args!("{}\n", format_args!($($text)*)))
    };
}

/// The output format.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteOut {
    /// Plain lines, as etcdctl prints them.
    Simple,
    /// One line of JSON, keys and values in base64, as etcdctl prints it.
    Json,
}

/// The output format flag.
#[derive(clap::Args, Clone, Copy, Debug)]
pub(crate) struct Output {
    /// Output format
    #[arg(short = 'w', long, value_enum, value_name = "FORMAT", default_value_t = WriteOut::Simple)]
    pub(crate) write_out: WriteOut,
}

const BUFFER_SIZE_BYTES: usize = 64 << 10;

static IS_STREAM: AtomicBool = AtomicBool::new(false);
static IS_CLOSED: AtomicBool = AtomicBool::new(false);

/// Marks this process's output as a stream.
pub(crate) fn mark_as_stream() {
    IS_STREAM.store(true, Ordering::Relaxed);
}

/// Whether a write has found standard output closed.
pub(crate) fn is_closed() -> bool {
    IS_CLOSED.load(Ordering::Relaxed)
}

/// Standard output was closed. This ends a stream, but is not a failure.
#[derive(Debug)]
pub(crate) struct OutputClosed;

impl fmt::Display for OutputClosed {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("standard output was closed")
    }
}

impl std::error::Error for OutputClosed {}

/// Writes and flushes `bytes`. A stream fails with [`OutputClosed`] on a broken pipe.
pub(crate) fn print(bytes: &[u8]) -> Result<()> {
    let mut stdout = io::stdout().lock();
    check_written(stdout.write_all(bytes).and_then(|()| stdout.flush()))
}

/// Like [`print()`], for output that is too large to build in memory first.
pub(crate) fn print_with(
    write: impl FnOnce(&mut BufWriter<StdoutLock<'_>>) -> io::Result<()>,
) -> Result<()> {
    let mut stdout = BufWriter::with_capacity(BUFFER_SIZE_BYTES, io::stdout().lock());
    check_written(write(&mut stdout).and_then(|()| stdout.flush()))
}

/// Converts the result of a write to standard output. A broken pipe fails only a stream.
pub(crate) fn check_written(outcome: io::Result<()>) -> Result<()> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {
            IS_CLOSED.store(true, Ordering::Relaxed);
            if IS_STREAM.load(Ordering::Relaxed) { Err(OutputClosed.into()) } else { Ok(()) }
        }
        outcome => outcome.context("writing to standard output"),
    }
}

/// Serializes `value` as one line of JSON.
pub(crate) fn json_line(value: &impl Serialize) -> Result<Vec<u8>> {
    let mut line = Vec::new();
    write_json_line(&mut line, value).context("writing JSON")?;
    Ok(line)
}

/// Writes `value` as one line of JSON, with byte strings in base64.
pub(crate) fn write_json_line(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    value.serialize(&mut serde_json::Serializer::with_formatter(&mut *out, Base64Bytes))?;
    out.write_all(b"\n")
}

/// Compact JSON. Base64 needs no escapes, so it goes directly to the output.
struct Base64Bytes;

impl serde_json::ser::Formatter for Base64Bytes {
    fn write_byte_array<W: Write + ?Sized>(&mut self, out: &mut W, bytes: &[u8]) -> io::Result<()> {
        write!(out, "\"{}\"", Base64Display::new(bytes, &STANDARD))
    }
}

/// Implements `print!` and `println!`. Exits with 0 on [`OutputClosed`], and with 1 on other errors.
pub(crate) fn to_stdout(text: Arguments<'_>) {
    let written = io::stdout().lock().write_fmt(text);
    if let Err(error) = check_written(written) {
        if error.is::<OutputClosed>() {
            process::exit(0);
        }
        to_stderr(format_args!("error: {error:#}\n"));
        process::exit(1);
    }
}

/// Implements `eprintln!`. Ignores write errors.
pub(crate) fn to_stderr(text: Arguments<'_>) {
    let _unread = io::stderr().lock().write_fmt(text);
}
