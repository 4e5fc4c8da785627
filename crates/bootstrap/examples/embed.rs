//! Runs a server in this process, and counts the program's starts in it.
//!
//! `cargo run -p kvraft-bootstrap --example embed`

use std::time::Duration;

use anyhow::Result;
use kvraft_bootstrap::Bootstrap;
use kvraft_client::Client;
use kvraft_server::ConfigFile;
use tokio::sync::oneshot;

const SETTINGS: &str = r#"
name = "a"
data-dir = "kvraft-data-embedded"
listen-client = "127.0.0.1:4379"
listen-peer = "127.0.0.1:4380"
members = [{ id = 1, name = "a", peer = "127.0.0.1:4380" }]
"#;

#[tokio::main]
async fn main() -> Result<()> {
    println!("start number {}", run(SETTINGS).await?);
    Ok(())
}

async fn run(settings: &str) -> Result<i64> {
    let running = Bootstrap::new(ConfigFile::parse(settings)?)?.start().await?;
    let endpoint = running.server().local_addr().to_string();
    let (stop, stopped) = oneshot::channel::<()>();
    let server = running.run_until(async { _ = stopped.await });
    let application = async {
        let outcome = count_start(endpoint).await;
        drop(stop);
        outcome
    };
    let (served, outcome) = tokio::join!(server, application);
    served?;
    outcome
}

/// Writes a key and returns its version, which is the number of writes so far.
async fn count_start(endpoint: String) -> Result<i64> {
    // The first request waits until the cluster has a leader.
    let timeout = Duration::from_secs(120);
    let client = Client::builder().endpoints([endpoint]).request_timeout(timeout).build()?;
    client.put("starts", "").await?;
    Ok(client.get("starts").await?.map_or(0, |pair| pair.version))
}

#[cfg(test)]
mod tests {
    use kvraft_ports::free_address;

    use super::{SETTINGS, run};

    #[tokio::test(flavor = "multi_thread")]
    async fn count_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let settings = SETTINGS
            .replace("kvraft-data-embedded", directory.path().to_str().unwrap())
            .replace("127.0.0.1:4379", &free_address().to_string())
            .replace("127.0.0.1:4380", &free_address().to_string());
        assert_eq!(run(&settings).await.unwrap(), 1);
        assert_eq!(run(&settings).await.unwrap(), 2);
    }

    #[test]
    fn guide_describes_this_program() {
        let (program, _) = include_str!("embed.rs").split_once("\n#[cfg(").unwrap();
        let guide = include_str!("../../../docs/guides/embedding.md");
        let command = "`cargo run -p kvraft-bootstrap --example embed`";
        for (step, code) in [
            ("`Bootstrap::start`", ".start()"),
            ("`Running::run_until`", ".run_until("),
            (command, command),
        ] {
            assert!(guide.contains(step) && program.contains(code), "{step}");
        }
    }
}
