//! `kvraft auth enable|disable|status`: controls client authentication.

pub(crate) mod answer;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use kvraft_client::{Client, Error, proto::etcdserverpb::AuthEnableResponse};

use self::answer::{show, show_done};
use crate::common::{connection::Common, json::plain};

/// The server's error when the user `root` lacks the role `root`.
const ROOT_ROLE_IS_MISSING: &str = "etcdserver: root user does not have root role";

/// Enable or disable authentication, which limits users to the permissions of their roles
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft user add root           prompts for the password
  kvraft auth enable
  kvraft --user root auth disable")]
pub(crate) struct AuthArgs {
    #[command(subcommand)]
    action: AuthCommand,
}

#[derive(Subcommand, Debug)]
enum AuthCommand {
    /// Enable authentication; requires a user root, which is granted the role root if needed
    #[command(after_help = "Example:
  kvraft auth enable")]
    Enable(Common),
    /// Disable authentication, giving every client full access
    #[command(after_help = "Example:
  kvraft --user root auth disable")]
    Disable(Common),
    /// Show whether authentication is enabled, and the revision of users and roles
    #[command(after_help = "Example:
  kvraft auth status")]
    Status(Common),
}

pub(crate) async fn run(args: AuthArgs) -> Result<()> {
    match args.action {
        AuthCommand::Enable(Common { output, connection }) => {
            let done = connection.ask(async |client| enable(client).await).await?;
            show_done("Authentication Enabled", done.header, output)
        }
        AuthCommand::Disable(Common { output, connection }) => {
            let disable = async |client: &Client| Ok(client.auth().disable().await?);
            let done = connection.ask(disable).await?;
            show_done("Authentication Disabled", done.header, output)
        }
        AuthCommand::Status(Common { output, connection }) => {
            let status = async |client: &Client| Ok(client.auth().status().await?);
            let status = connection.ask(status).await?;
            let enabled = status.enabled;
            let revision = status.auth_revision;
            let text = format!("Authentication Status: {enabled}\nAuthRevision: {revision}\n");
            let fields = [("enabled", plain(enabled)), ("authRevision", plain(revision))];
            show(text.as_bytes(), status.header, fields, output)
        }
    }
}

/// Enables authentication, first granting `root` its role if only that is missing.
async fn enable(client: &Client) -> Result<AuthEnableResponse> {
    let auth = client.auth();
    match auth.enable().await {
        Err(Error::Refused { message, .. }) if message == ROOT_ROLE_IS_MISSING => {}
        outcome => return Ok(outcome?),
    }
    match auth.role_add("root").await {
        Err(Error::Refused { message, .. }) if message.ends_with("already exists") => {}
        outcome => drop(outcome.context("adding the role root")?),
    }
    auth.user_grant_role("root", "root")
        .await
        .context("granting the role 'root' to the user 'root'")?;
    Ok(auth.enable().await?)
}
