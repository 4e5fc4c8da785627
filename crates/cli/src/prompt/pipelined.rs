//! Pipelined puts and gets for the prompt.
//!
//! Invariant: all pipelined operations complete before any other command begins.

use std::num::NonZeroUsize;

use anyhow::Result;
use futures::StreamExt as _;
use kvraft_client::{
    Client, Closed, Completed, OpId, Outcome, Pipeline, Results, proto::etcdserverpb::PutRequest,
};
use tokio::{
    sync::watch,
    task::{JoinHandle, spawn_blocking},
};

use crate::output::{to_stderr, to_stdout};

/// The maximum number of results in one write. They do not count towards the pipeline's capacity.
const BATCH_COUNT_MAX: usize = 64;

/// The operations in flight, and the task that prints their results.
pub(super) struct Pipelined {
    pipeline: Pipeline,
    last: OpId,
    /// Number of printed results, and of failures among them.
    printed: watch::Receiver<(u64, u64)>,
    printing: JoinHandle<()>,
}

impl Pipelined {
    /// Starts a pipeline with at most `capacity` operations in flight. Results are coloured at a
    /// terminal.
    pub(super) async fn start(client: &Client, capacity: NonZeroUsize) -> Result<Self> {
        let (pipeline, results) = client.pipeline(capacity).await?;
        let (count, printed) = watch::channel((0, 0));
        let printing =
            tokio::spawn(print_all(results, count, crate::common::colours::is_enabled()));
        Ok(Self { pipeline, last: OpId::ZERO, printed, printing })
    }

    pub(super) async fn put(&mut self, request: PutRequest) -> Result<(), Closed> {
        self.last = self.pipeline.put_with(request).await?;
        Ok(())
    }

    pub(super) async fn get(&mut self, key: bytes::Bytes) -> Result<(), Closed> {
        self.last = self.pipeline.get(key).await?;
        Ok(())
    }

    /// Waits until all results are printed.
    pub(super) async fn drain(&mut self) {
        let last = self.last.0;
        // Waiting cannot fail, because the printing task outlives the pipeline.
        drop(self.printed.wait_for(|(count, _)| last <= *count).await);
    }

    /// Waits for all results, and returns the number of failures.
    pub(super) async fn end(self) -> u64 {
        self.pipeline.stop().await;
        drop(self.printing.await);
        self.printed.borrow().1
    }
}

/// Prints all ready results as one batch. That frees their places in the pipeline at once, so the
/// next requests also reach the server as a batch.
async fn print_all(results: Results, count: watch::Sender<(u64, u64)>, is_coloured: bool) {
    let mut batches = results.ready_chunks(BATCH_COUNT_MAX);
    while let Some(batch) = batches.next().await {
        let batch_count = batch.len() as u64;
        let failed_count = batch.iter().filter(|it| it.result.is_err()).count() as u64;
        // This fails only if the runtime stops, which ends this task too.
        drop(spawn_blocking(move || print_batch(&batch, is_coloured)).await);
        count.send_modify(|(all, failed)| {
            *all += batch_count;
            *failed += failed_count;
        });
    }
}

fn print_batch(batch: &[Completed], is_coloured: bool) {
    for group in batch.chunk_by(|one, next| one.result.is_ok() == next.result.is_ok()) {
        let has_failed = group[0].result.is_err();
        let mut text = String::new();
        for completed in group {
            let line = line(completed);
            text += &match (has_failed, is_coloured) {
                (_, false) => line,
                // Cyan and purple, as in KVRaft (Go).
                (false, true) => format!("\x1b[36m{line}\x1b[0m"),
                (true, true) => format!("\x1b[35m{line}\x1b[0m"),
            };
            text.push('\n');
        }
        let write = if has_failed { to_stderr } else { to_stdout };
        write(format_args!("{text}"));
    }
}

/// Formats the operation's number and result like KVRaft (Go).
fn line(completed: &Completed) -> String {
    let op = completed.op.0;
    match &completed.result {
        Ok(Outcome::Get(Some(record))) => {
            format!("Result: {{{op} {}}}", String::from_utf8_lossy(&record.value))
        }
        // KVRaft (Go) prints a missing key as an empty string.
        Ok(Outcome::Get(None)) => format!("Result: {{{op} }}"),
        Ok(_) => format!("Result: {{{op} OK}}"),
        Err(error) => format!("error: operation {op}: {error}"),
    }
}
