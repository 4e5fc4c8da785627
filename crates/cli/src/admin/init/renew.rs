//! `kvraft init renew`: new certificates for all machines, optionally from new CAs.
//!
//! Invariant: the plan names a CA before any certificate of that CA is written.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use kvraft_client::Client;
use kvraft_net::tls::Expiry;
use time::OffsetDateTime;

use super::{
    argument,
    authority::{self, CERTIFICATE_LIFETIME, Scope},
    cluster::{ADMIN, CLIENTS, Cluster, ClusterArgs},
    print_copy_commands,
    server::parse_unreserved_name,
};

/// Issue new certificates for all servers, root and the applications
///
/// They are valid for a year. The old certificates stay valid until they expire, or until their
/// CA is dropped. Only --drop-old-ca needs a running cluster.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft init renew prod
  kvraft init renew prod --new-ca
  kvraft init renew prod --drop-old-ca")]
pub(super) struct RenewArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Begin to replace the CAs: issue the certificates from new ones, and trust both
    #[arg(long, conflicts_with = "drop_old_ca")]
    new_ca: bool,
    /// Finish replacing the CAs: trust only the new ones. All servers must already use them
    #[arg(long)]
    drop_old_ca: bool,
}

pub(super) async fn run(args: RenewArgs) -> Result<()> {
    let mut cluster = Cluster::open(&args.cluster.folder)?;
    let is_replacing = cluster.plan.old_ca.is_some();
    if args.new_ca && !is_replacing {
        cluster.plan.old_ca = Some(cluster.plan.ca);
        cluster.plan.ca = cluster.plan.ca.checked_add(1).context("the CA's number is too high")?;
        cluster.writer.write(&authority::generate(&cluster.folder, &cluster.plan)?)?;
    } else if args.drop_old_ca && is_replacing {
        check_servers_use_new_ca(&cluster, args.cluster.command_timeout).await?;
        cluster.plan.old_ca = None;
    } else if !is_replacing {
        check_ca_lifetime(&cluster)?;
    } else if args.new_ca {
        println!(
            "A replacement of the CAs is in progress, so this command creates no further CAs. If \
             the new keys have leaked too, finish this replacement, and begin another."
        );
    }
    let mut files = cluster.machine_files()?;
    let applications = applications(&cluster.folder)?;
    let authority = cluster.authority(Scope::Clients)?;
    for name in &applications {
        files.extend(authority.issue_to_user(&Path::new(CLIENTS).join(name), name)?);
    }
    cluster.save_plan()?;
    cluster.writer.write(&files)?;
    println!("Issued certificates that are valid for {} days.", CERTIFICATE_LIFETIME.whole_days());
    cluster.writer.report_replaced();
    print_next_steps(&cluster, &applications);
    if args.drop_old_ca {
        println!("Then restart the servers one at a time, to close the old CA's connections:");
        println!("  sudo systemctl restart kvraft");
    }
    Ok(())
}

/// A certificate stops working when its CA expires.
fn check_ca_lifetime(cluster: &Cluster) -> Result<()> {
    let path = cluster.folder.join(Scope::Clients.path(cluster.plan.ca, "crt"));
    let expiry = Expiry::of_authorities(&path);
    let expiry = expiry.with_context(|| format!("cannot read the CA in {}", path.display()))?;
    ensure!(
        expiry.timestamp > (OffsetDateTime::now_utc() + CERTIFICATE_LIFETIME).unix_timestamp(),
        "the CA expires before new certificates would: add --new-ca"
    );
    Ok(())
}

/// Checks that no server would be cut off by those that trust only the new CAs.
async fn check_servers_use_new_ca(cluster: &Cluster, timeout: Duration) -> Result<()> {
    let list = async |client: &Client| Ok(client.member_list().await?.members);
    let members = cluster.connection(timeout).ask(list).await.context("listing the members")?;
    cluster.revoke_permits()?;
    let new_ca = Scope::Clients.path(cluster.plan.ca, "crt");
    for member in members.into_iter().filter(|member| !member.client_ur_ls.is_empty()) {
        let client = cluster.connection_to(member.client_ur_ls, &new_ca, timeout).client()?;
        client.member_list().await.with_context(|| {
            format!(
                "server {} is down, or does not use the new CA yet. Copy and install its folder, \
                 and repeat this command",
                member.name
            )
        })?;
    }
    Ok(())
}

/// The names of the applications that have a folder.
fn applications(folder: &Path) -> Result<Vec<String>> {
    let folder = folder.join(CLIENTS);
    if !folder.exists() {
        return Ok(Vec::new());
    }
    let mut names = Vec::new();
    for entry in folder.read_dir().with_context(|| format!("cannot read {}", folder.display()))? {
        let entry = entry?;
        if entry.path().is_dir() {
            names.extend(parse_unreserved_name(&entry.file_name().to_string_lossy()));
        }
    }
    names.sort();
    Ok(names)
}

fn print_next_steps(cluster: &Cluster, applications: &[String]) {
    let folder = &cluster.folder;
    println!("\nCopy each server's folder to its machine:");
    print_copy_commands(folder, &cluster.plan.servers);
    println!("On each server's machine, with the server's name:");
    if let Some(server) = cluster.plan.servers.first() {
        println!("  sudo kvraft init install {}", server.name);
    }
    println!("On this machine, for the backup:");
    println!("  sudo kvraft init install {}", argument(&folder.join(ADMIN)));
    for name in applications {
        println!("Give {name} the files in {}.", folder.join(CLIENTS).join(name).display());
    }
    if cluster.plan.old_ca.is_some() {
        println!("The old CAs are still trusted. Once all machines have the new files, run:");
        println!("  kvraft init renew {} --drop-old-ca", argument(folder));
    }
}
