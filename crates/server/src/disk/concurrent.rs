//! Runs independent syncs at the same time, so that they take as long as the slowest one.
//!
//! Invariant: every sync has returned before [`sync_each`] does, even if another one has failed.

use std::{panic::resume_unwind, thread};

use kvraft_base::DiskError;

/// Calls `sync` for each of a few `targets`, on one thread each. Returns the first error.
pub(super) fn sync_each<T: Sync>(
    targets: &[T],
    sync: impl Fn(&T) -> Result<(), DiskError> + Sync,
) -> Result<(), DiskError> {
    let Some((first, others)) = targets.split_first() else { return Ok(()) };
    let sync = &sync;
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for target in others {
            let builder = thread::Builder::new().name("kvraft-sync".into());
            match builder.spawn_scoped(scope, move || sync(target)) {
                Ok(thread) => threads.push(thread),
                // If no thread can be spawned, the sync runs on this one.
                Err(_) => sync(target)?,
            }
        }
        sync(first)?;
        for thread in threads {
            thread.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use std::{
        io,
        path::Path,
        sync::{Condvar, Mutex},
        time::Duration,
    };

    use super::*;
    use crate::disk::failure;

    #[test]
    fn all_syncs_overlap_and_any_failure_is_returned() {
        let targets = ["a", "b", "c"];
        for failing in targets {
            let started_count = Mutex::new(0);
            let has_started = Condvar::new();
            let result = sync_each(&targets, |target| {
                let mut count = started_count.lock().unwrap();
                *count += 1;
                has_started.notify_all();
                let timeout = Duration::from_secs(300);
                let waited = has_started.wait_timeout_while(count, timeout, |it| *it < 3);
                assert!(!waited.unwrap().1.timed_out(), "the syncs run in series");
                let error = failure("sync", Path::new(target), &io::Error::other("failed"));
                if *target == failing { Err(error) } else { Ok(()) }
            });
            assert_eq!(result.unwrap_err().path, failing);
        }
    }
}
