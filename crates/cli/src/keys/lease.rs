//! `kvraft lease grant|revoke|timetolive|keep-alive|list`: leases, printed as etcdctl prints them.

mod render;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Subcommand;
use kvraft_client::{Client, Error, proto::etcdserverpb::LeaseGrantRequest};
use tonic::Code;

use self::render::LeaseReply;
use crate::{
    common::{connection::Common, units::parse_ttl},
    keys::kv::parse_lease,
    output::{WriteOut, print},
};

/// Grant, renew and revoke leases; attached keys are deleted when a lease ends
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft lease grant 60                            prints the lease's id
  kvraft put service/a ready --lease 694d82c1a2c0f508
  kvraft lease keep-alive 694d82c1a2c0f508
  kvraft lease timetolive 694d82c1a2c0f508 --keys
  kvraft lease revoke 694d82c1a2c0f508")]
pub(crate) struct LeaseArgs {
    #[command(subcommand)]
    action: LeaseCommand,
}

#[derive(Subcommand, Debug)]
enum LeaseCommand {
    Grant(GrantArgs),
    /// Revoke a lease and delete its keys
    #[command(after_help = "Example:
  kvraft lease revoke 694d82c1a2c0f508")]
    Revoke(TargetArgs),
    Timetolive(TimeToLiveArgs),
    KeepAlive(KeepAliveArgs),
    /// List the ids of all leases
    #[command(after_help = "Example:
  kvraft lease list")]
    List(Common),
}

/// Grant a lease; the servers may choose a longer TTL than requested
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft lease grant 60
  kvraft lease grant 5m")]
struct GrantArgs {
    /// Time to live without renewal: a number of seconds, or a duration with a unit
    #[arg(value_name = "TTL", value_parser = parse_ttl)]
    ttl: i64,
    #[command(flatten)]
    common: Common,
}

// No doc comment: the subcommand that uses these arguments has its own help text.
#[derive(clap::Args, Debug)]
struct TargetArgs {
    /// The lease's id, in hexadecimal
    #[arg(value_name = "ID", value_parser = parse_lease)]
    id: i64,
    #[command(flatten)]
    common: Common,
}

/// Print the remaining TTL of a lease
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:
  kvraft lease timetolive 694d82c1a2c0f508 --keys")]
struct TimeToLiveArgs {
    /// Also print the attached keys
    #[arg(long)]
    keys: bool,
    #[command(flatten)]
    target: TargetArgs,
}

/// Renew a lease at intervals of a third of its TTL, until it ends
///
/// Fails if the lease does not exist, or if it ends after its TTL has passed without a renewal.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft lease keep-alive 694d82c1a2c0f508
  kvraft lease keep-alive 694d82c1a2c0f508 --once")]
struct KeepAliveArgs {
    /// Renew once and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    target: TargetArgs,
}

pub(crate) async fn run(args: LeaseArgs) -> Result<()> {
    let (reply, output) = match args.action {
        LeaseCommand::Grant(GrantArgs { ttl, common }) => {
            let request = LeaseGrantRequest { ttl, id: 0 };
            let grant = async |client: &Client| Ok(client.lease_grant_with(request).await?);
            (LeaseReply::Granted(common.connection.ask(grant).await?), common.output)
        }
        LeaseCommand::Revoke(TargetArgs { id, common }) => {
            let revoke = async |client: &Client| Ok(client.lease_revoke(id).await?);
            (LeaseReply::Revoked(id, common.connection.ask(revoke).await?), common.output)
        }
        LeaseCommand::Timetolive(TimeToLiveArgs { keys, target: TargetArgs { id, common } }) => {
            let ask = async |client: &Client| Ok(client.lease_time_to_live(id, keys).await?);
            (LeaseReply::TimeToLive(common.connection.ask(ask).await?, keys), common.output)
        }
        LeaseCommand::KeepAlive(KeepAliveArgs { once, target: TargetArgs { id, common } }) => {
            let write_out = common.output.write_out;
            let renew = async |client: &Client| keep_alive(client, id, once, write_out).await;
            return common.connection.ask(renew).await;
        }
        LeaseCommand::List(Common { output, connection }) => {
            let list = async |client: &Client| Ok(client.lease_list().await?);
            (LeaseReply::List(connection.ask(list).await?), output)
        }
    };
    print(&reply.render(output.write_out)?)
}

/// Keeps renewing a lease, and prints each response. After the first renewal, keeps retrying during
/// an outage: even after the TTL has passed, a new leader may have extended the lease.
async fn keep_alive(client: &Client, id: i64, once: bool, write_out: WriteOut) -> Result<()> {
    // The time at which the last successful renewal was sent, and its TTL.
    let mut renewed: Option<(Instant, Duration)> = None;
    loop {
        let sent_at = Instant::now();
        let response = match client.lease_keep_alive(id).await {
            Ok(response) => response,
            Err(Error::Refused { code: Code::NotFound, .. }) if !once => {
                if write_out == WriteOut::Simple {
                    print(format!("lease {id:016x} expired or revoked.\n").as_bytes())?;
                }
                // A lease that ends within its TTL was revoked, which is a regular end.
                let is_revoked = renewed.is_some_and(|(at, ttl)| at.elapsed() < ttl);
                ensure!(is_revoked, "lease {id:016x} was not kept alive: it no longer exists");
                return Ok(());
            }
            Err(Error::Unavailable { .. }) if renewed.is_some() => continue,
            Err(error) => return Err(error.into()),
        };
        let ttl = Duration::from_secs(u64::try_from(response.ttl).unwrap_or(0));
        renewed = Some((sent_at, ttl));
        print(&LeaseReply::KeptAlive(response).render(write_out)?)?;
        if once {
            return Ok(());
        }
        tokio::time::sleep(ttl / 3).await;
    }
}
