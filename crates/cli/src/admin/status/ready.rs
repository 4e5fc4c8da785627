//! `kvraft status --ready`: a readiness probe for containers that have no HTTP client.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use kvraft_client::Client;
use kvraft_ui::health::Scraper;

use crate::{common::connection::Connection, output::print};

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Fails unless `/readyz` succeeds on every endpoint. Unlike a read, that needs no user.
pub(super) async fn check_ready(client: &Client, connection: &Connection) -> Result<()> {
    let tls = connection.tls_settings();
    let timeout = connection.command_timeout().unwrap_or(TIMEOUT_DEFAULT);
    let check = async |endpoint: &str| {
        let checked = Scraper::new(endpoint, tls.as_ref())?.check_ready(timeout).await;
        checked.with_context(|| format!("{endpoint} is not ready"))?;
        anyhow::Ok(format!("{endpoint} is ready\n"))
    };
    let lines = try_join_all(client.endpoints().map(|(_, endpoint)| check(endpoint))).await?;
    print(lines.concat().as_bytes())
}
