//! `kvraft cluster --ui`: serves the page of `kvraft ui` for the local cluster.

use anyhow::Result;
use kvraft_client::Client;
use kvraft_ui::{Options, Ui};
use tokio::task::JoinSet;

use super::{Member, screen::Screen};

#[derive(clap::Args, Debug)]
pub(super) struct PageArgs {
    /// Serve the page of `kvraft ui`, with buttons to kill and partition servers
    #[arg(long)]
    pub(super) ui: bool,
    /// Port of that page [default: any free port]
    #[arg(long, value_name = "PORT", requires = "ui")]
    ui_port: Option<u16>,
    /// Allow creating, editing and deleting keys on that page
    #[arg(long, requires = "ui")]
    write: bool,
}

impl PageArgs {
    /// With `--ui`, spawns the web page's server on `tasks`, and returns a message with its URL.
    pub(super) async fn serve(
        &self,
        members: &[Member],
        screen: Screen,
        tasks: &mut JoinSet<()>,
    ) -> Result<Option<String>> {
        if !self.ui {
            return Ok(None);
        }
        let endpoints: Vec<_> = members.iter().map(|member| member.client.to_string()).collect();
        let ui = Ui::bind(Options {
            connection_flags: format!(" --endpoints={}", endpoints.join(",")),
            endpoints,
            client: Client::builder(),
            tls: None,
            user: None,
            is_writable: self.write,
            port: self.ui_port.unwrap_or(0),
        })
        .await?;
        let note = if kvraft_net::control::is_linux() { "" } else { "; partitions need Linux" };
        let message = format!("open {} in a browser{note}", ui.url());
        tasks.spawn(async move {
            if let Err(error) = ui.serve().await {
                screen.print(&format!("{error:#}"));
            }
        });
        Ok(Some(message))
    }
}
