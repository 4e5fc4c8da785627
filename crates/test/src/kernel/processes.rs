//! The simulated processes, their output, and the trace of the run.
//!
//! The trace has a line for each start and end of a process, each line of output, and each read
//! from a socket. Two runs count as equal if their traces are.

use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    io::{self, BufWriter, Write as _},
    os::fd::RawFd,
    time::Duration,
};

use kvraft_base::{Prng, checksum};

/// The number of bytes at the end of a read that the trace shows. They usually hold the payload.
const PREVIEW_SIZE_BYTES: usize = 48;

/// The id of a simulated process. Ids are never reused.
pub(crate) type Pid = u32;

/// Receives each line of a process's output, with its time. It runs in the kernel, so it must not
/// wait for a simulated thread.
pub(crate) type Output = Box<dyn FnMut(Duration, &str) + Send>;

/// The way in which a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Code(i32),
    Panicked,
    Killed,
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exited with {code}"),
            Self::Panicked => f.write_str("panicked"),
            Self::Killed => f.write_str("was killed"),
        }
    }
}

struct Process {
    name: String,
    random: Prng,
    output: Output,
    unfinished_line: Vec<u8>,
    exit: Option<Exit>,
    ended_at: Duration,
}

pub(super) struct Processes {
    all: Vec<Process>,
    prng: Prng,
    /// The descriptors that may hold a file lock or a Unix socket, and their owners.
    descriptors: BTreeMap<RawFd, Pid>,
    /// The trace, or the first error in writing it.
    trace: io::Result<BufWriter<File>>,
}

impl Processes {
    pub(super) fn new(prng: Prng, trace: File) -> Self {
        let trace = Ok(BufWriter::new(trace));
        Self { all: Vec::new(), prng, descriptors: BTreeMap::new(), trace }
    }

    pub(super) fn add(&mut self, now: Duration, name: &str, output: Output) -> Pid {
        let pid = Pid::try_from(self.all.len()).expect("each process has a real thread");
        let random = self.prng.fork(&pid.to_string());
        self.all.push(Process {
            name: name.to_owned(),
            random,
            output,
            unfinished_line: Vec::new(),
            exit: None,
            ended_at: Duration::ZERO,
        });
        self.record(now, pid, format_args!("started"));
        pid
    }

    /// Ends a process, and returns its descriptors. Returns `None` if it has already ended.
    pub(super) fn end(&mut self, now: Duration, pid: Pid, exit: Exit) -> Option<Vec<RawFd>> {
        let process = &mut self.all[pid as usize];
        if process.exit.is_some() {
            return None;
        }
        process.exit = Some(exit);
        process.ended_at = now;
        if !process.unfinished_line.is_empty() {
            self.print(now, pid, b"\n");
        }
        self.record(now, pid, format_args!("{exit}"));
        Some(
            self.descriptors
                .extract_if(.., |_, owner| *owner == pid)
                .map(|(file, _)| file)
                .collect(),
        )
    }

    pub(super) fn exit_status(&self, pid: Pid) -> Option<Exit> {
        self.all[pid as usize].exit
    }

    pub(super) fn find_failed(&self, prefix: &str) -> Option<(String, Exit)> {
        let selected = self.all.iter().filter(|it| it.name.starts_with(prefix));
        let panicked = selected.clone().find(|it| it.exit == Some(Exit::Panicked));
        let has_error = |it: &&Process| matches!(it.exit, Some(Exit::Code(code)) if code != 0);
        let failed =
            panicked.or_else(|| selected.filter(has_error).max_by_key(|it| it.ended_at))?;
        Some((failed.name.clone(), failed.exit?))
    }

    pub(super) fn name(&self, pid: Pid) -> &str {
        &self.all[pid as usize].name
    }

    pub(super) fn running(&self) -> Vec<(Pid, String)> {
        let running = (0..).zip(&self.all).filter(|(_, process)| process.exit.is_none());
        running.map(|(pid, process)| (pid, process.name.clone())).collect()
    }

    pub(super) fn draw_bytes(&mut self, pid: Pid, size: usize) -> Vec<u8> {
        let mut bytes = vec![0; size];
        self.all[pid as usize].random.fill(&mut bytes);
        bytes
    }

    pub(super) fn add_descriptor(&mut self, pid: Pid, file: RawFd) {
        self.descriptors.insert(file, pid);
    }

    pub(super) fn remove_descriptor(&mut self, file: RawFd) {
        self.descriptors.remove(&file);
    }

    /// Handles a write to standard output or standard error.
    pub(super) fn print(&mut self, now: Duration, pid: Pid, bytes: &[u8]) {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            let process = &mut self.all[pid as usize];
            process.unfinished_line.extend(part);
            if part.ends_with(b"\n") {
                let line = std::mem::take(&mut process.unfinished_line);
                let line = String::from_utf8_lossy(&line);
                (process.output)(now, &line);
                self.record(now, pid, format_args!("printed: {}", line.trim_end()));
            }
        }
    }

    pub(super) fn record_read(&mut self, now: Duration, pid: Pid, sender: Pid, bytes: &[u8]) {
        let size = bytes.len();
        let show = |byte: &u8| if byte.is_ascii_graphic() { char::from(*byte) } else { '.' };
        let end: String =
            bytes[size.saturating_sub(PREVIEW_SIZE_BYTES)..].iter().map(show).collect();
        let sender = self.name(sender).to_owned();
        let crc = checksum(bytes);
        self.record(
            now,
            pid,
            format_args!("read {size} bytes from {sender}, CRC {crc:08x}: {end}"),
        );
    }

    pub(super) fn finish_trace(&mut self) -> io::Result<()> {
        std::mem::replace(&mut self.trace, Err(io::ErrorKind::BrokenPipe.into()))?.flush()
    }

    fn record(&mut self, now: Duration, pid: Pid, event: fmt::Arguments<'_>) {
        let Ok(trace) = &mut self.trace else { return };
        let name = &self.all[pid as usize].name;
        let written = writeln!(trace, "{}.{:09} {name} {event}", now.as_secs(), now.subsec_nanos());
        if let Err(error) = written {
            self.trace = Err(error);
        }
    }
}
