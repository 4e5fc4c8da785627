//! Standard output and standard error that never block or fail.
//!
//! Logs may go to a full disk, or to a log collector that has exited or stopped reading. The server
//! must keep serving, so a background thread does the writing.
//!
//! Invariants:
//! - callers neither block nor see errors;
//! - at most [`WAITING_SIZE_BYTES_MAX`] is buffered; lines beyond that are dropped, and a message
//!   in their place reports how many;
//! - a partly written line is completed once writing works again.

use std::{
    fs::File,
    io::{self, ErrorKind, Write},
    os::fd::AsFd,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::{Condvar, Mutex};

/// Size of the buffer: some 10,000 lines.
const WAITING_SIZE_BYTES_MAX: usize = 1 << 20;

/// How long an exiting process waits for its last lines to be written.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(3);

/// Delay after a failed write, for example to a full disk.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Delay when a non-blocking descriptor is not ready.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A buffer and the thread that writes it.
#[derive(Clone, Debug)]
pub struct Output {
    shared: Arc<Shared>,
}

// Unwind safety is part of the public API, but `parking_lot`'s locks prevent the automatic impls.
impl std::panic::UnwindSafe for Output {}
impl std::panic::RefUnwindSafe for Output {}

/// Counts of the output that did not fit into the buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dropped {
    pub(crate) line_count: u64,
    pub(crate) size_bytes: u64,
}

/// Formats the message about dropped lines, including the line break.
pub(crate) type DescribeLoss = fn(Dropped) -> String;

#[derive(Debug)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug)]
struct Queue {
    waiting: Vec<u8>,
    /// Bytes that the thread has taken from `waiting` but not yet written.
    writing_size_bytes: usize,
    dropped: Dropped,
    /// The last attempt to write has failed.
    is_failing: bool,
    describe: DescribeLoss,
}

/// Standard output.
pub fn stdout() -> &'static Output {
    STDOUT.get_or_init(|| Output::start("kvraft-stdout", duplicate(io::stdout())))
}

/// Standard error, which is where logs go.
pub fn stderr() -> &'static Output {
    STDERR.get_or_init(|| Output::start("kvraft-stderr", duplicate(io::stderr())))
}

/// Waits until all lines are written, with a timeout. Call this before the process exits.
pub fn flush_output() {
    [&STDOUT, &STDERR].into_iter().filter_map(OnceLock::get).for_each(Output::flush);
}

static STDOUT: OnceLock<Output> = OnceLock::new();
static STDERR: OnceLock<Output> = OnceLock::new();

/// Duplicates the descriptor. A blocked write through the standard library's handle would hold its
/// lock, and block all other threads that print.
fn duplicate(handle: impl AsFd + Write + Send + 'static) -> Box<dyn Write + Send> {
    match handle.as_fd().try_clone_to_owned() {
        Ok(file) => Box::new(File::from(file)),
        Err(_) => Box::new(handle),
    }
}

impl Output {
    fn start(thread: &str, to: impl Write + Send + 'static) -> Self {
        let queue = Queue {
            waiting: Vec::new(),
            writing_size_bytes: 0,
            dropped: Dropped::default(),
            is_failing: false,
            describe: describe_loss,
        };
        let shared = Arc::new(Shared { queue: Mutex::new(queue), changed: Condvar::new() });
        let writing = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name(thread.to_owned());
        // Ignore an error: without threads, the server fails to start anyway.
        drop(thread.spawn(move || writing.run_writer(to)));
        Self { shared }
    }

    /// Writes `text` and a line break.
    pub fn line(&self, text: &str) {
        self.shared.push(format!("{text}\n").as_bytes());
    }

    /// Waits until all lines are written, with a timeout. Returns at once if writes are failing.
    pub(crate) fn flush(&self) {
        let is_busy = |queue: &mut Queue| !queue.is_failing && queue.has_more();
        self.shared.changed.wait_while_for(&mut self.shared.queue.lock(), is_busy, FLUSH_TIME_MAX);
    }

    /// Sets the format of the message about dropped lines.
    pub(crate) fn describe_losses(&self, describe: DescribeLoss) {
        self.shared.queue.lock().describe = describe;
    }
}

/// The bytes of one `write` call are either all buffered or all dropped.
impl Write for &Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.shared.push(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Shared {
    fn push(&self, lines: &[u8]) {
        let mut queue = self.queue.lock();
        let size = queue.waiting.len() + queue.writing_size_bytes + lines.len();
        // After a drop, keep dropping until the loss is reported, so that the log has a single gap.
        let is_dropping = queue.dropped != Dropped::default();
        if size > WAITING_SIZE_BYTES_MAX || is_dropping {
            queue.dropped.line_count += 1;
            queue.dropped.size_bytes += lines.len() as u64;
        } else {
            queue.waiting.extend_from_slice(lines);
        }
        drop(queue);
        self.changed.notify_all();
    }

    /// The thread's loop; it never ends.
    fn run_writer(&self, mut to: impl Write) {
        loop {
            let lines = self.take();
            let mut written = 0;
            while written < lines.len() {
                let attempt = to.write(&lines[written..]).and_then(|size| match size {
                    0 => Err(ErrorKind::WriteZero.into()),
                    size => Ok(size),
                });
                written += attempt.as_ref().map_or(0, |size| *size);
                let wait = match attempt.map_err(|error| error.kind()) {
                    Ok(_) | Err(ErrorKind::Interrupted) => None,
                    Err(ErrorKind::WouldBlock) => Some(POLL_INTERVAL),
                    Err(_) => Some(RETRY_INTERVAL),
                };
                let is_failing = wait == Some(RETRY_INTERVAL);
                self.record_progress(lines.len() - written, is_failing);
                if let Some(wait) = wait {
                    std::thread::sleep(wait);
                }
            }
        }
    }

    /// Waits for something to write.
    fn take(&self) -> Vec<u8> {
        let mut queue = self.queue.lock();
        self.changed.wait_while(&mut queue, |queue| !queue.has_more());
        let mut lines = std::mem::take(&mut queue.waiting);
        if lines.is_empty() {
            // All lines before the dropped ones are written, so report the loss now.
            let dropped = std::mem::take(&mut queue.dropped);
            lines = (queue.describe)(dropped).into_bytes();
        }
        queue.writing_size_bytes = lines.len();
        lines
    }

    fn record_progress(&self, writing_size_bytes: usize, is_failing: bool) {
        let mut queue = self.queue.lock();
        queue.writing_size_bytes = writing_size_bytes;
        queue.is_failing = is_failing;
        drop(queue);
        self.changed.notify_all();
    }
}

impl Queue {
    fn has_more(&self) -> bool {
        !self.waiting.is_empty()
            || self.writing_size_bytes != 0
            || self.dropped != Dropped::default()
    }
}

impl Dropped {
    pub(crate) fn describe(self) -> String {
        let Self { line_count, size_bytes } = self;
        format!("dropped {line_count} lines ({size_bytes} bytes): could not write them in time")
    }
}

fn describe_loss(dropped: Dropped) -> String {
    format!("{}\n", dropped.describe())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    /// A mock whose writes each accept a scripted number of bytes, or fail.
    struct Reader {
        allowed: Receiver<io::Result<usize>>,
        taken: Sender<Vec<u8>>,
    }

    impl Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let allowed = self.allowed.recv().unwrap_or(Ok(usize::MAX))?.min(bytes.len());
            drop(self.taken.send(bytes[..allowed].to_vec()));
            Ok(allowed)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn output() -> (Output, Sender<io::Result<usize>>, Receiver<Vec<u8>>) {
        let (allow, allowed) = channel();
        let (taken, read) = channel();
        (Output::start("test", Reader { allowed, taken }), allow, read)
    }

    /// Reads until the text ends with `end`.
    fn read_until(read: &Receiver<Vec<u8>>, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            text.push_str(std::str::from_utf8(&read.recv().unwrap()).unwrap());
        }
        text
    }

    /// Lines that overflow the buffer while the destination is blocked are dropped, and a message
    /// reports their count.
    #[test]
    fn dropped_lines_are_counted() {
        let (output, allow, read) = output();
        let line = "x".repeat(1023);
        for _ in 0..5000 {
            output.line(&line);
        }
        Write::flush(&mut &output).expect("a blocked destination causes no error");
        drop(allow);
        let text = read_until(&read, "in time\n");
        let whole = text.lines().filter(|read| *read == line).count();
        assert!(whole * 1024 <= WAITING_SIZE_BYTES_MAX, "{whole} lines waited");
        let missing = 5000 - whole;
        let expected = format!("dropped {missing} lines ({} bytes)", missing * 1024);
        assert!(text.lines().last().unwrap().starts_with(&expected), "{missing} are missing");
        assert_eq!(text.lines().count(), whole + 1);
        output.line("after");
        assert_eq!(read_until(&read, "after\n"), "after\n");
    }

    /// If the disk fills up in the middle of a line, the rest is written once there is space again.
    #[test]
    fn partly_written_line_is_completed() {
        let (output, allow, read) = output();
        allow.send(Ok(4)).unwrap();
        allow.send(Err(ErrorKind::StorageFull.into())).unwrap();
        allow.send(Err(ErrorKind::BrokenPipe.into())).unwrap();
        output.line("one line");
        assert_eq!(read_until(&read, "one "), "one ");
        drop(allow);
        assert_eq!(read_until(&read, "\n"), "line\n");
        output.line("another");
        assert_eq!(read_until(&read, "\n"), "another\n");
        while output.shared.queue.lock().has_more() {
            output.flush();
        }
    }
}
