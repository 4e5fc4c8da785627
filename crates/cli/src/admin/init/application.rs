//! `kvraft init client`: an application's user, role and certificate.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, path::Path};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use kvraft_client::{
    Client, Error, prefix_end,
    proto::authpb::{Permission, permission::Type},
};

use super::{
    authority::Scope,
    cluster::{CLIENTS, Cluster, ClusterArgs},
    server::parse_unreserved_name,
};

/// Create an application's user, role and certificate
///
/// The user and the role get the application's name. The user has no password, and logs in with
/// its certificate. If they exist, they keep their other permissions. The cluster must be running.
#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("keys").required(true).multiple(true))]
#[command(after_help = "Examples:
  kvraft init client prod web --prefix web/
  kvraft init client prod reports --prefix reports/ --read-prefix web/")]
pub(super) struct ApplicationArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The application's name
    #[arg(value_parser = parse_unreserved_name)]
    name: String,
    /// Allow reading and writing the keys with this prefix; '' is all keys. Can be repeated
    #[arg(long, group = "keys")]
    prefix: Vec<OsString>,
    /// Allow reading the keys with this prefix. Can be repeated
    #[arg(long, value_name = "PREFIX", group = "keys")]
    read_prefix: Vec<OsString>,
}

pub(super) async fn run(args: ApplicationArgs) -> Result<()> {
    let cluster = Cluster::open(&args.cluster.folder)?;
    let name = &args.name;
    let folder = Path::new(CLIENTS).join(name);
    let files = cluster.authority(Scope::Clients)?.issue_to_user(&folder, name)?;
    // A later grant replaces an earlier one for the same prefix.
    let reads = args.read_prefix.into_iter().map(|prefix| permission(Type::Read, prefix));
    let writes = args.prefix.into_iter().map(|prefix| permission(Type::Readwrite, prefix));
    let create = async |client: &Client| {
        allow_existing(client.auth().role_add(name).await)?;
        cluster.revoke_permits()?;
        for permission in reads.chain(writes) {
            client.auth().role_grant_permission(name, permission).await?;
        }
        allow_existing(client.auth().user_add_without_password(name).await)?;
        client.auth().user_grant_role(name, name).await?;
        Ok(())
    };
    let created = cluster.connection(args.cluster.command_timeout).ask(create).await;
    created.with_context(|| format!("creating the user and the role {name}"))?;
    cluster.writer.write(&files)?;
    cluster.writer.report_replaced();
    let folder = cluster.folder.join(folder);
    println!("The user {name} is ready. Give the application the files in {}:", folder.display());
    println!("  ca.crt, {name}.crt, {name}.key");
    println!("Its endpoints are:\n  {}", cluster.plan.endpoints().join(","));
    Ok(())
}

fn permission(kind: Type, prefix: OsString) -> Permission {
    let prefix = Bytes::from(prefix.into_vec());
    let (key, range_end) = if prefix.is_empty() {
        (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))
    } else {
        (prefix.clone(), prefix_end(&prefix))
    };
    Permission { perm_type: kind.into(), key, range_end }
}

fn allow_existing<T>(outcome: Result<T, Error>) -> Result<(), Error> {
    match outcome {
        Err(Error::Refused { message, .. }) if message.ends_with("name already exists") => Ok(()),
        outcome => outcome.map(drop),
    }
}
