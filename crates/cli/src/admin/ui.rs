//! `kvraft ui`: serves a web page for a running cluster.

use anyhow::Result;
use kvraft_ui::{Options, Ui};

use crate::common::{connection::Connection, signals::Stop, suggestions::explicit_flags};

/// Serve a web page with a cluster's members, load and keys
///
/// The page is served on 127.0.0.1 and has the permissions of --user. Its address contains a
/// secret token. It also works with etcd. For a local `kvraft cluster`, it has buttons to kill,
/// restart and partition servers.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft ui
  kvraft ui --write --endpoints https://10.0.0.1:2379 --cacert ca.pem --user alice")]
pub(crate) struct UiArgs {
    /// Allow creating, editing and deleting keys
    #[arg(long)]
    write: bool,
    /// Port of the page [default: any free port]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(UiArgs { write, port, connection }: UiArgs) -> Result<()> {
    let client = connection.client_builder()?;
    let built = client.clone().build()?;
    let connection_flags = explicit_flags(&built, &connection);
    let endpoints = built.endpoints().map(|(_, name)| name.to_owned()).collect();
    let tls = connection.tls_settings();
    let user = connection.user.login()?.map(|(name, _)| name);
    let options =
        Options { endpoints, client, tls, user, connection_flags, is_writable: write, port };
    let ui = Ui::bind(options).await?;
    let mut stop = Stop::listen();
    println!("open {} (press Ctrl-C to stop)", ui.url());
    tokio::select! {
        result = ui.serve() => result,
        _ = stop.recv() => Ok(()),
    }
}
