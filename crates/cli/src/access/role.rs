//! `kvraft role add|delete|get|list|grant-permission|revoke-permission`, printed as etcdctl prints
//! them.

use anyhow::Result;
use clap::Subcommand;
use kvraft_client::{
    Client,
    proto::authpb::{Permission, permission::Type},
};

use crate::{
    access::auth::answer::{lines, permissions_json, role_text, show, show_done, span_text},
    common::{connection::Common, json::plain},
    keys::kv::Span,
};

/// Add and remove roles, and manage their permissions
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft role add web
  kvraft role grant-permission web readwrite web/ --prefix
  kvraft role get web
  kvraft role revoke-permission web web/ --prefix
  kvraft role delete web")]
pub(crate) struct RoleArgs {
    #[command(subcommand)]
    action: RoleCommand,
}

#[derive(Subcommand, Debug)]
enum RoleCommand {
    /// Add a role with no permissions
    #[command(after_help = "Example:
  kvraft role add web")]
    Add(NameArgs),
    /// Delete a role, and revoke it from all users
    #[command(after_help = "Example:
  kvraft role delete web")]
    Delete(NameArgs),
    /// Show the permissions of a role
    #[command(after_help = "Example:
  kvraft role get web")]
    Get(NameArgs),
    /// List the roles
    #[command(after_help = "Example:
  kvraft role list")]
    List(Common),
    GrantPermission(GrantArgs),
    RevokePermission(RevokeArgs),
}

// No doc comment: each subcommand that uses these arguments has its own help text.
#[derive(clap::Args, Debug)]
struct NameArgs {
    /// The role
    role: String,
    #[command(flatten)]
    common: Common,
}

/// Grant a role permission to read or write keys
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft role grant-permission web read color
  kvraft role grant-permission web readwrite web/ --prefix")]
struct GrantArgs {
    /// The role
    role: String,
    /// The type of access to grant
    #[arg(value_enum, ignore_case = true, value_name = "PERMISSION")]
    kind: Kind,
    #[command(flatten)]
    span: Span,
    #[command(flatten)]
    common: Common,
}

/// Revoke a permission from a role; specify the keys as they were granted
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft role revoke-permission web color
  kvraft role revoke-permission web web/ --prefix")]
struct RevokeArgs {
    /// The role
    role: String,
    #[command(flatten)]
    span: Span,
    #[command(flatten)]
    common: Common,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum Kind {
    Read,
    Write,
    Readwrite,
}

pub(crate) async fn run(args: RoleArgs) -> Result<()> {
    match args.action {
        RoleCommand::Add(NameArgs { role, common }) => {
            let add = async |client: &Client| Ok(client.auth().role_add(&role).await?);
            let done = common.connection.ask(add).await?;
            show_done(&format!("Role {role} created"), done.header, common.output)
        }
        RoleCommand::Delete(NameArgs { role, common }) => {
            let delete = async |client: &Client| Ok(client.auth().role_delete(&role).await?);
            let done = common.connection.ask(delete).await?;
            show_done(&format!("Role {role} deleted"), done.header, common.output)
        }
        RoleCommand::Get(NameArgs { role, common }) => {
            let get = async |client: &Client| Ok(client.auth().role_get(&role).await?);
            let found = common.connection.ask(get).await?;
            let fields = [("perm", permissions_json(&found.perm))];
            show(&role_text(&role, &found.perm), found.header, fields, common.output)
        }
        RoleCommand::List(Common { output, connection }) => {
            let list = async |client: &Client| Ok(client.auth().role_list().await?);
            let list = connection.ask(list).await?;
            show(&lines(&list.roles), list.header, [("roles", plain(list.roles))], output)
        }
        RoleCommand::GrantPermission(args) => grant(args).await,
        RoleCommand::RevokePermission(args) => revoke(args).await,
    }
}

async fn grant(args: GrantArgs) -> Result<()> {
    let (key, range_end) = args.span.bounds()?;
    let kind = match args.kind {
        Kind::Read => Type::Read,
        Kind::Write => Type::Write,
        Kind::Readwrite => Type::Readwrite,
    };
    let permission = Permission { perm_type: kind.into(), key, range_end };
    let grant = async |client: &Client| {
        Ok(client.auth().role_grant_permission(&args.role, permission).await?)
    };
    let done = args.common.connection.ask(grant).await?;
    show_done(&format!("Role {} updated", args.role), done.header, args.common.output)
}

async fn revoke(args: RevokeArgs) -> Result<()> {
    let typed = args.span.key();
    let (key, range_end) = args.span.bounds()?;
    let what = if range_end.is_empty() { "key" } else { "range" };
    let span = span_text(&typed, &range_end);
    let revoke = async |client: &Client| {
        Ok(client.auth().role_revoke_permission(&args.role, key, range_end).await?)
    };
    let done = args.common.connection.ask(revoke).await?;
    let before = format!("Permission of {what} ");
    let after = format!(" is revoked from role {}\n", args.role);
    let text = [before.as_bytes(), &span, after.as_bytes()].concat();
    show(&text, done.header, [], args.common.output)
}
