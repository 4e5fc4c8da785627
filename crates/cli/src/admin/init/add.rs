//! `kvraft init add`: registers a new server with the cluster, and writes its folder.
//!
//! The server finds its member through the peer port, so its machine needs no user's credentials.
//!
//! Invariants:
//! - all checks precede the removal of a member;
//! - the plan is saved last, so a repeated command still knows the replaced server's address.

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_base::without_scheme;
use kvraft_client::{Client, NewMember, proto::etcdserverpb::Member};

use super::{
    argument,
    cluster::{ADMIN, Cluster, ClusterArgs},
    print_copy_commands,
    server::{Port, Server},
    settings,
};

/// Add a server to the running cluster, and write its folder
///
/// The server joins as a learner, and is promoted once it has caught up. The other servers need no
/// restart and no new settings.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft init add prod d=10.0.0.4
  kvraft init add prod d=10.0.0.4 --replace c")]
pub(super) struct AddArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The new server
    #[arg(value_name = "NAME=HOST[:PORT]")]
    server: Server,
    /// First remove this server from the cluster, permanently
    #[arg(long, value_name = "NAME")]
    replace: Option<String>,
}

pub(super) async fn run(args: AddArgs) -> Result<()> {
    let AddArgs { server, replace, .. } = &args;
    let mut cluster = Cluster::open(&args.cluster.folder)?;
    let is_known = cluster.plan.servers.contains(server);
    let is_replaced = |it: &Server| Some(&it.name) == replace.as_ref() && it != server;
    let replaced = cluster.plan.servers.iter().find(|it| is_replaced(it)).cloned();
    let remaining = cluster.plan.servers.iter().filter(|it| !is_replaced(it) && *it != server);
    for other in remaining {
        let hint = || format!("cannot add {server}, except with --replace {}", other.name);
        server.check_beside(other).with_context(hint)?;
    }
    let certificates = cluster.issue_to_server(server)?;

    // Prefer the other endpoints, because a server exits when its member is removed.
    cluster.plan.servers.sort_by_key(is_replaced);
    let change = async |client: &Client| {
        let members = client.member_list().await.context("listing the members")?.members;
        cluster.revoke_permits()?;
        let change = Change::plan(&members, server, replace.as_deref(), replaced.as_ref())?;
        if let Some(name) = replace {
            let exists = change.removed.is_some() || replaced.is_some();
            ensure!(exists || is_known, "cannot replace {name:?}: no server has that name");
        }
        change.apply(client, server).await
    };
    cluster.connection(args.cluster.command_timeout).ask(change).await?;

    cluster.plan.servers.retain(|it| !is_replaced(it));
    if !is_known {
        cluster.plan.servers.push(server.clone());
    }
    if let Some(replaced) = &replaced {
        cluster.writer.retire(&replaced.name)?;
    }
    cluster.writer.write(&certificates)?;
    cluster.writer.write(&settings::of_all_machines(&cluster.folder, &cluster.plan)?)?;
    cluster.save_plan()?;
    cluster.writer.report_replaced();
    print_next_steps(&cluster, server);
    Ok(())
}

/// The changes of the membership that are still missing.
struct Change<'a> {
    removed: Option<&'a Member>,
    is_added: bool,
}

impl<'a> Change<'a> {
    /// `replaced` is the plan's entry for the name `replace`, if it has one.
    fn plan(
        members: &'a [Member],
        server: &Server,
        replace: Option<&str>,
        replaced: Option<&Server>,
    ) -> Result<Self> {
        let mut change = Self { removed: None, is_added: false };
        for member in members {
            let is_at = |server: &Server| {
                let address = server.address(Port::Peer);
                member.peer_ur_ls.iter().any(|url| without_scheme(url) == address)
            };
            // A member has no name until its server has started.
            let has_started = !member.name.is_empty();
            let is_replaced = if has_started {
                Some(member.name.as_str()) == replace
            } else {
                replaced.is_some_and(is_at)
            };
            if is_at(server) && (member.name == server.name || !has_started && member.is_learner) {
                change.is_added = true;
            } else if is_replaced {
                ensure!(change.removed.is_none(), "several members match --replace");
                change.removed = Some(member);
            } else if is_at(server) || member.name == server.name {
                bail!(
                    "member {:x} already has the name or the address of {server}: choose others, \
                     or remove that member with `kvraft member remove {:#x}`",
                    member.id,
                    member.id
                );
            }
        }
        Ok(change)
    }

    async fn apply(&self, client: &Client, server: &Server) -> Result<()> {
        if let Some(Member { id, .. }) = self.removed {
            let failed = || format!("removing member {id:x}");
            client.member_remove(*id).await.with_context(failed)?;
            println!("Removed member {id:x} from the cluster.");
        }
        if !self.is_added {
            let added =
                client.member_add([server.address(Port::Peer)], NewMember::LearnerToPromote);
            added.await.with_context(|| {
                format!(
                    "adding {server} failed. If a server is down, start it, or remove it with \
                     --replace. Then repeat this command"
                )
            })?;
        }
        println!("The cluster has a member for {server}.");
        Ok(())
    }
}

fn print_next_steps(cluster: &Cluster, server: &Server) {
    println!("\nCopy the server's folder to its machine:");
    print_copy_commands(&cluster.folder, std::slice::from_ref(server));
    println!("On that machine:");
    println!("  sudo kvraft init install {}", server.name);
    println!("  sudo systemctl enable --now kvraft");
    println!("On this machine, update the backup's endpoints:");
    println!("  sudo kvraft init install {}", argument(&cluster.folder.join(ADMIN)));
    println!("  sudo systemctl restart kvraft-backup");
    println!("The applications' endpoints are now:\n  {}", cluster.plan.endpoints().join(","));
}
