//! Runs an embedded server that takes its first data from the backup in `restore-from`.
//!
//! `cargo run -p kvraft-migrate --example restore_embedded -- SETTINGS.toml`

use std::{env, fs};

use anyhow::{Context as _, Result};
use kvraft_bootstrap::Bootstrap;
use kvraft_server::ConfigFile;

#[tokio::main]
async fn main() -> Result<()> {
    let path = env::args().nth(1).context("pass the path of a configuration file")?;
    let settings = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let mut bootstrap = Bootstrap::new(ConfigFile::parse(&settings)?)?;

    // A server that has data keeps it, so this call is safe at every start.
    bootstrap.restore(kvraft_migrate::restore_from::read_backup).await?;

    let running = bootstrap.start().await?;
    running.run_until(async { drop(tokio::signal::ctrl_c().await) }).await?;
    Ok(())
}
