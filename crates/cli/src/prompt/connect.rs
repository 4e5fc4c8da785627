//! Connects the prompt's client.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kvraft_client::{Builder, Client};

use super::ClientArgs;
use crate::common::{
    client_settings::Settings,
    connection::{Connection, TRACING_NAME},
};

/// Builds the client. Waits for the cluster only with a coordinator or `wait-for-all`, since the
/// prompt is useful even without a leader.
pub(super) async fn connect(
    args: &ClientArgs,
    settings: &Settings,
    connection: &Connection,
) -> Result<Client> {
    let mut plain = settings.apply_waiting(connection.long_timeout_builder()?);
    if args.wait_for_all {
        plain = plain.wait_for_all();
    }
    let mut builder = plain.clone();
    if !args.no_session {
        let address = args.tracing_server.clone();
        let name = tracing_name(args, settings);
        builder = settings.apply_tracing(builder.exactly_once(), connection, address, name)?;
    }
    let waits_for_all = args.wait_for_all || settings.wait_for_all;
    // The timeout of a file is meant for operations, so only the flag limits the wait.
    let is_unlimited = waits_for_all || settings.wait_for_coord;
    let time_max = if is_unlimited { args.common.connection.command_timeout() } else { None };
    if connection.has_coordinator() {
        return connect_within(builder, time_max).await;
    }
    if waits_for_all {
        // This opens no session, which etcd lacks and reads do not need.
        connect_within(plain, time_max).await?;
    }
    Ok(builder.build()?)
}

async fn connect_within(builder: Builder, time_max: Option<Duration>) -> Result<Client> {
    let Some(time_max) = time_max else {
        return Ok(builder.connect().await?);
    };
    let in_time = tokio::time::timeout(time_max, builder.connect()).await.ok();
    let connected = in_time.with_context(|| {
        format!(
            "the cluster was not ready within {time_max:?}: start all its processes, or raise \
             --command-timeout"
        )
    })?;
    Ok(connected?)
}

fn tracing_name(args: &ClientArgs, settings: &Settings) -> String {
    let numbered = args.number.map(|number| format!("client{number}"));
    let name = numbered.or_else(|| args.tracing_identity.clone());
    name.or_else(|| settings.tracing_identity.clone()).unwrap_or_else(|| TRACING_NAME.to_owned())
}
