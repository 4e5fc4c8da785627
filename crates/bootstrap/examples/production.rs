//! Runs a server with the process-wide settings that the embedding guide recommends, until SIGTERM.
//!
//! `cargo run -p kvraft-bootstrap --example production -- SETTINGS.toml`

use std::{env, fs, panic, process};

use anyhow::{Context as _, Result};
use kvraft_bootstrap::{Bootstrap, Login};
use kvraft_server::{ConfigFile, LogFormat, ServerOptions};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<()> {
    configure_process()?;
    let path = env::args().nth(1).context("pass the path of a configuration file")?;
    let settings = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let mut bootstrap = Bootstrap::new(ConfigFile::parse(&settings)?)?;

    // Assigning new options would discard those of the file, such as `audit-log`.
    let options: &mut ServerOptions = &mut bootstrap.options;
    // The server shares the memory limit with the rest of the program.
    options.set("memory-limit", "1GiB")?;

    // Only a server that joins a cluster with authentication needs a login.
    if let Ok(password) = env::var("ROOT_PASSWORD") {
        bootstrap.login = Login { user: Some(("root".to_owned(), password)), tls: None };
    }

    let running = bootstrap.start().await?;
    let mut terminate = signal(SignalKind::terminate())?;
    running.run_until(async { _ = terminate.recv().await }).await?;
    Ok(())
}

fn configure_process() -> Result<()> {
    kvraft_server::start_logs(LogFormat::Text, "info")?;
    kvraft_server::raise_open_files_limit();
    kvraft_server::use_small_pages();
    // With mimalloc as the global allocator, this function would call `mi_collect`.
    kvraft_server::set_memory_release_hook(|is_urgent| {
        tracing::debug!(is_urgent, "the server requested the release of free memory");
    });

    // The server's state cannot be trusted after a panic.
    let print_panic = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        print_panic(info);
        process::abort();
    }));
    Ok(())
}
