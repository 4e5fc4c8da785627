//! `kvraft init`: writes the certificates and settings of a cluster, and keeps them up to date.
//!
//! The administrator keeps the cluster's folder, and copies one subfolder to each machine:
//!
//! ```text
//! cluster.toml    the servers, and the number of the current CAs
//! ca/1/           the CAs' certificates and keys
//! NAME/           a server's settings and certificates
//! admin/          root's certificate, and the backup's unit
//! clients/NAME/   an application's certificate
//! previous/1/     the files that one command has replaced
//! ```
//!
//! Invariants:
//! - a server's folder has no key of a CA, and no certificate that the client port accepts;
//! - the settings never found a cluster. Only `install --new-cluster` permits that, once;
//! - a command that was interrupted completes when it is repeated.

mod add;
mod application;
mod authority;
mod cluster;
mod create;
mod files;
mod install;
mod renew;
mod server;
mod settings;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kvraft_base::shell::quote;

use self::{cluster::Cluster, server::Server};

/// Write the certificates and settings of a secure cluster
///
/// FOLDER gets one subfolder for each server, and `admin` for the administrator. Its name becomes
/// the cluster's name. Keep it private: it holds the keys of the certificate authorities (CAs).
/// Each command can be repeated, keeps the files that it replaces, and prints the next steps.
#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "Examples:
  kvraft init prod a=10.0.0.1 b=10.0.0.2 c=10.0.0.3
  kvraft init prod a=a.example.org b=b.example.org c=c.example.org:4379

docs/guides/production.md has all steps.")]
pub(crate) struct InitArgs {
    /// The cluster's folder, which is created
    #[arg(required = true)]
    folder: Option<PathBuf>,
    /// The servers. Clients use PORT, by default 2379. Peers and metrics use the next two ports
    #[arg(required = true, value_name = "NAME=HOST[:PORT]")]
    servers: Vec<Server>,
    #[command(subcommand)]
    action: Option<InitCommand>,
}

#[derive(clap::Subcommand, Debug)]
enum InitCommand {
    Install(install::InstallArgs),
    Env(EnvArgs),
    Client(application::ApplicationArgs),
    Add(add::AddArgs),
    Renew(renew::RenewArgs),
}

/// Print the variables that connect other commands to the cluster as root
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:
  eval \"$(kvraft init env prod)\"")]
struct EnvArgs {
    /// The cluster's folder
    folder: PathBuf,
}

pub(crate) async fn run(args: InitArgs) -> Result<()> {
    match args.action {
        None => create::run(&args.folder.context("the folder is missing")?, args.servers),
        Some(InitCommand::Install(args)) => install::run(&args),
        Some(InitCommand::Env(args)) => print_variables(&args.folder),
        Some(InitCommand::Client(args)) => application::run(args).await,
        Some(InitCommand::Add(args)) => add::run(args).await,
        Some(InitCommand::Renew(args)) => renew::run(args).await,
    }
}

fn print_variables(folder: &Path) -> Result<()> {
    let cluster = Cluster::open(folder)?;
    let admin = std::path::absolute(folder)?.join(cluster::ADMIN);
    let admin = admin.to_str().context("the folder's path is not UTF-8")?;
    println!("export KVRAFT_ENDPOINTS={}", quote(&cluster.plan.endpoints().join(",")));
    println!("export KVRAFT_CACERT={}", quote(&format!("{admin}/ca.crt")));
    println!("export KVRAFT_CERT={}", quote(&format!("{admin}/root.crt")));
    println!("export KVRAFT_KEY={}", quote(&format!("{admin}/root.key")));
    Ok(())
}

/// Formats a relative or absolute path as one argument of a printed command.
fn argument(path: &Path) -> String {
    let text = path.to_string_lossy();
    // `scp` would take the text before a colon for a host, and any program a dash for a flag.
    let is_ambiguous = path.is_relative() && (text.starts_with('-') || text.contains(':'));
    if is_ambiguous { quote(&format!("./{text}")) } else { quote(&text) }
}

fn print_copy_commands(folder: &Path, servers: &[Server]) {
    for server in servers {
        let target = quote(&format!("{}:", server.host_in_url()));
        println!("  scp -r {} {target}", argument(&folder.join(&server.name)));
    }
}
