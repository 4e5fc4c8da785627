//! Connects the prompt's client.

use anyhow::{Context as _, Result};
use kvraft_client::Client;
use kvraft_server::LogFormat;

use super::{ClientArgs, settings::Settings};
use crate::common::connection::{Connection, TRACING_NAME};

/// Builds the client. Waits for the cluster only with a coordinator or `wait-for-all`, since the
/// prompt is useful even without a leader.
pub(super) async fn connect(
    args: &ClientArgs,
    settings: &Settings,
    connection: &Connection,
) -> Result<Client> {
    let mut builder = settings.apply_waiting(connection.long_timeout_builder()?);
    if args.wait_for_all {
        builder = builder.wait_for_all();
    }
    if !args.no_session {
        builder = builder.exactly_once();
        let configured = args.tracing_server.clone().or_else(|| settings.tracing_server.clone());
        if let Some(address) = configured.or_else(|| connection.local_tracing_server()) {
            // Enable logging, so that the user sees warnings about tracing failures.
            kvraft_server::start_logs(LogFormat::Text, "warn")?;
            builder = builder.trace_to(address, tracing_name(args, settings));
        }
    }
    let waits_for_all = args.wait_for_all || settings.wait_for_all;
    if !waits_for_all && !connection.has_coordinator() {
        return Ok(builder.build()?);
    }
    // The timeout of a file is meant for operations, so only the flag limits the wait.
    let is_patient = waits_for_all || settings.wait_for_coord;
    let time_max = if is_patient { args.common.connection.command_timeout() } else { None };
    let Some(time_max) = time_max else {
        return Ok(builder.connect().await?);
    };
    let in_time = tokio::time::timeout(time_max, builder.connect()).await.ok();
    let connected = in_time.with_context(|| {
        format!(
            "not all servers joined within {time_max:?}: start them, or raise --command-timeout"
        )
    })?;
    Ok(connected?)
}

fn tracing_name(args: &ClientArgs, settings: &Settings) -> String {
    let numbered = args.number.map(|number| format!("client{number}"));
    let name = numbered.or_else(|| args.tracing_identity.clone());
    name.or_else(|| settings.tracing_identity.clone()).unwrap_or_else(|| TRACING_NAME.to_owned())
}
