//! `kvraft replication-test`: runs the log replication test of KVRaft (Go) against a live cluster:
//! ten puts, ten gets, and a missing key.
//!
//! Invariant: "Passed" is printed only after a check, and the first failed check ends the command
//! with an error.

use std::num::NonZeroUsize;

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_client::{Client, OpId, Outcome, Pipeline, Results};

use crate::{
    common::{
        client_settings::Settings,
        colours,
        config_file::ConfigArgs,
        connection::{Connection, parse_service},
        suggestions::same_shell_flags,
    },
    output::print,
};

/// Check that a running cluster stores keys and returns them
///
/// Writes the keys 1 to 10 and 1000, and leaves them in place. If one of them already has a
/// different value than the test would write, nothing is changed.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft replication-test --config-dir samples
  kvraft replication-test --endpoints 127.0.0.1:2379,127.0.0.1:2381,127.0.0.1:2383")]
pub(crate) struct ReplicationTestArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Send this client's traces to this tracing server
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_service)]
    tracing_server: Option<String>,
    /// This client's name in traces: one word, unique per client
    #[arg(long, value_name = "NAME", default_value = "replication-test")]
    tracing_identity: String,
    #[command(flatten)]
    connection: Connection,
}

/// The key that the test deletes at the start, to check reading a missing key.
const MISSING: u32 = 1000;

fn value_of(key: u32) -> String {
    (key * 10).to_string()
}

/// Runs the test's operations sequentially.
struct Test {
    pipeline: Pipeline,
    results: Results,
}

/// Runs the test until it ends or a check fails.
pub(crate) async fn run(args: ReplicationTestArgs) -> Result<()> {
    let settings = Settings::read(&args.config)?;
    let connection = args.connection.or(settings.connection());
    let builder = settings.apply_waiting(connection.long_timeout_builder()?).exactly_once();
    let builder =
        settings.apply_tracing(builder, &connection, args.tracing_server, args.tracing_identity)?;
    let client = builder.connect().await?;
    reject_foreign_data(&client, &same_shell_flags(&client, &connection)).await?;
    client.delete(MISSING.to_string()).await?;
    let (pipeline, results) = client.pipeline(NonZeroUsize::MIN).await?;
    let mut test = Test { pipeline, results };
    let outcome = test.run().await;
    test.pipeline.stop().await;
    // Ignore errors: a session that cannot be closed expires eventually.
    drop(client.close().await);
    outcome
}

/// Fails if one of the test's keys already has a value other than the one that this test writes.
async fn reject_foreign_data(client: &Client, flags: &str) -> Result<()> {
    for key in (1..=10).chain([MISSING]) {
        let found = client.get(key.to_string()).await?;
        ensure!(
            found.is_none_or(|record| record.value == value_of(key)),
            "key {key} has a value that this test would overwrite: if it is not needed, run \
             `kvraft del {key}{flags}` first"
        );
    }
    Ok(())
}

impl Test {
    async fn run(&mut self) -> Result<()> {
        for key in 1..=10 {
            self.put(key).await?;
        }
        for key in 1..=10 {
            self.get(key, &value_of(key)).await?;
        }
        self.get(MISSING, "").await?;
        self.put(MISSING).await?;
        self.get(MISSING, &value_of(MISSING)).await
    }

    async fn put(&mut self, key: u32) -> Result<()> {
        let value = value_of(key);
        let op = self.pipeline.put(key.to_string(), value.clone()).await?;
        match self.outcome(op).await? {
            Outcome::Put(_) => {
                print_passed(&format!("Test 1 Put Passed with key={key}, val={value} "))
            }
            _ => bail!("a put returned the result of another kind of request"),
        }
    }

    /// Checks that `key` has the value `expected`. A missing key counts as an empty string.
    async fn get(&mut self, key: u32, expected: &str) -> Result<()> {
        let op = self.pipeline.get(key.to_string()).await?;
        let Outcome::Get(found) = self.outcome(op).await? else {
            bail!("unexpected result of a get")
        };
        let got = found.map(|record| record.value).unwrap_or_default();
        let got = String::from_utf8_lossy(&got);
        ensure!(got == expected, "Test 1 Get Failed: expected value: {expected}, got {got}");
        print_passed(&format!("Test 1 Get Passed: expected value: {expected}, got {got} "))
    }

    async fn outcome(&mut self, op: OpId) -> Result<Outcome> {
        let completed = self.results.recv().await.context("the result stream has ended")?;
        ensure!(
            completed.op == op,
            "expected the result of operation {}, but got that of {}",
            op.0,
            completed.op.0
        );
        Ok(completed.result?)
    }
}

/// Prints a line, in green at a terminal, like KVRaft (Go).
fn print_passed(line: &str) -> Result<()> {
    let line = match colours::is_enabled() {
        true => format!("\x1b[32m{line}\x1b[0m\n"),
        false => format!("{line}\n"),
    };
    print(line.as_bytes())
}
