//! Commands that back up, restore, migrate and inspect stored data.

pub(crate) mod backup;
pub(crate) mod compare;
pub(crate) mod export;
pub(crate) mod follow;
pub(crate) mod log;
pub(crate) mod recover;
pub(crate) mod rehearse;
pub(crate) mod restore;
pub(crate) mod revert;
pub(crate) mod usage;

use kvraft_migrate::{Progress, Reporter};
use tokio_util::sync::CancellationToken;

use crate::{common::progress, output::print};

/// Prints the messages and progress of `kvraft-migrate`.
#[derive(Default)]
struct Terminal {
    /// Cancels the current step.
    abort: CancellationToken,
    /// Cancelled when a graceful shutdown begins. A closed output is then ignored, because Ctrl-C
    /// also ends the process that reads the pipe.
    shutdown: CancellationToken,
}

impl Reporter for Terminal {
    fn info(&self, message: &str) -> anyhow::Result<()> {
        // Do not use `println!`, which exits on a closed pipe. `kvraft follow` would then skip its
        // cleanup, and could leave etcd rejecting puts.
        let printed = print(format!("{message}\n").as_bytes());
        if self.shutdown.is_cancelled() { Ok(()) } else { printed }
    }

    fn warn(&self, message: &str) {
        eprintln!("{message}");
    }

    fn step(&self, name: &'static str, size_bytes: u64) -> Progress {
        let template = "{msg} {bar:30} {bytes} of {total_bytes}, {bytes_per_sec}";
        let bar = progress::bar(size_bytes, template).with_message(name);
        let abort = self.abort.clone();
        Box::new(move |bytes| {
            bar.inc(bytes);
            !abort.is_cancelled()
        })
    }
}
