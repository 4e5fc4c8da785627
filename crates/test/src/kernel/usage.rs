//! The time that counts against the watchdog's limits. Time spent starved or stopped never counts.
//!
//! Nothing here allocates, because an allocation at a real time could shift the run's addresses.

use std::{ffi::CStr, mem::MaybeUninit, os::fd::OwnedFd, time::Duration};

use rustix::{
    fs::{Mode, OFlags, RawDir, open, openat},
    io::{Result, read},
    path::DecInt,
    thread::gettid,
};

/// The CPU time after which a burst counts as endless. No number of yields proves that, because
/// the loop may be polling for a timer.
const BURST_CPU_TIME_MAX: Duration = Duration::from_secs(40);

/// The number of yields from which a burst is charged.
const CHARGED_YIELD_COUNT_MIN: u64 = 20;

/// The number of yields from which an unfinished burst is reported. They take 2.5 virtual seconds.
const LONG_YIELD_COUNT_MIN: u64 = 500_000;

const READ_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::CLOEXEC);

/// The yields of one thread since it last waited.
#[derive(Default)]
pub(super) struct Burst {
    yield_count: u64,
    cpu_time: Duration,
}

impl Burst {
    pub(super) fn add_yield(&mut self) {
        self.yield_count += 1;
    }

    pub(super) fn end(&mut self) {
        *self = Self::default();
    }

    pub(super) fn charge(&mut self, cpu_time: Duration) {
        if self.yield_count >= CHARGED_YIELD_COUNT_MIN {
            self.cpu_time += cpu_time;
        }
    }

    pub(super) fn is_long(&self) -> bool {
        self.yield_count >= LONG_YIELD_COUNT_MIN
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.cpu_time >= BURST_CPU_TIME_MAX
    }
}

/// Whether all threads in a `task` directory of `/proc`, except the caller, are blocked.
pub(super) fn is_blocked(task_directory: &str) -> Result<bool> {
    let directory = open(task_directory, READ_FLAGS, Mode::empty())?;
    let caller = DecInt::new(gettid().as_raw_nonzero().get());
    let mut buffer = [MaybeUninit::uninit(); 1024];
    let mut entries = RawDir::new(&directory, &mut buffer);
    while let Some(entry) = entries.next() {
        let entry = entry?;
        let name = entry.file_name();
        if [c".", c"..", caller.as_c_str()].contains(&name) {
            continue;
        }
        // These states are runnable, stopped by a signal, and stopped by a debugger.
        if matches!(read_state(&directory, name), Ok(Some(b'R' | b'T' | b't'))) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Reads the state from a line of the form `id (name) state ...`.
fn read_state(directory: &OwnedFd, thread: &CStr) -> Result<Option<u8>> {
    let thread = openat(directory, thread, READ_FLAGS, Mode::empty())?;
    let file = openat(thread, c"stat", READ_FLAGS, Mode::empty())?;
    let mut line = [0_u8; 64];
    read(file, &mut line)?;
    let name_end = line.iter().rposition(|byte| *byte == b')');
    Ok(name_end.and_then(|index| line.get(index + 2)).copied())
}
