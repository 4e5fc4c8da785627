//! `kvraft follow`: replicates a live etcd to a cluster that was imported from it, and performs the
//! cutover.
//!
//! Invariants:
//! - the new cluster gets the same changes at the same revisions, or the command fails;
//! - if the command ends before the cutover, etcd accepts puts as before.
//!
//! Users and roles are not replicated, because they have no revisions.

mod applier;
mod changes;
mod copy;
mod etcd;
mod follower;
mod leases;
mod lock;
mod mirror;
mod ranges;
mod source;

use std::time::Duration;

use anyhow::{Result, bail};
use kvraft_client::{Client, ConnectError, Error};
use tokio::time::{sleep, timeout};
use tonic::Code;

use self::{etcd::Etcd, follower::Follower, lock::Lock, source::Source};
use crate::{
    common::{connection::Connection, diagnosis::explain, signals::Stop},
    output::print,
};

/// Request timeout, long enough to outlast server outages.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Delay before reporting that the new cluster does not respond yet.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// Timeout for cleanup on exit.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(3);
const NAME_NEW_CLUSTER: &str = "--endpoints (or KVRAFT_ENDPOINTS, by default 127.0.0.1:2379) must \
    name the new kvraft cluster, and --from the etcd that it was imported from";

/// Copy the changes of a running etcd to a cluster that was imported from it
///
/// Start it before the servers of the new cluster: it waits for them and keeps their leases alive,
/// since clients only renew leases in etcd. It can be stopped, and resumes where it left off. Users
/// and roles are not copied.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft follow --from 10.0.0.1:2379 --endpoints 10.0.0.4:2379
  kvraft follow --from 10.0.0.1:2379 --endpoints 10.0.0.4:2379 --finish")]
pub(crate) struct FollowArgs {
    #[command(flatten)]
    source: Source,
    /// Make etcd reject puts once the copy has almost caught up, and report when etcd can be
    /// stopped
    #[arg(long)]
    finish: bool,
    /// Finish even though etcd 3.4 and 3.5 skip permission checks while rejecting puts
    #[arg(long, requires = "finish")]
    unguarded: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Runs the command.
pub(crate) async fn run(args: FollowArgs) -> Result<()> {
    let mut stop = Stop::listen().and_hangup();
    let (etcd, new, lock) = tokio::select! {
        ready = prepare(&args) => ready?,
        _ = stop.asked() => return Ok(()),
    };
    let outcome = tokio::select! {
        outcome = follow(&etcd, &new, &args) => outcome,
        error = leases::keep_all(&new) => Err(error),
        error = lock.hold() => Err(error),
        _ = stop.asked() => Ok(()),
    };
    if lock.is_lost().await {
        // The new lock holder may have completed the cutover, so etcd must keep rejecting puts.
        etcd.leave();
        return outcome;
    }
    let goes_on = etcd.take_puts().await;
    // The servers may have been stopped by now.
    let ttl = timeout(LEAVE_TIME_MAX, leave(&new, lock)).await.unwrap_or_default();
    let advice = match ttl {
        Some(ttl) if !goes_on => format!(
            "Let clients use the new cluster within {ttl:.0?}: then its first lease ends, with its keys."
        ),
        Some(ttl) if outcome.is_ok() => format!(
            "Go on within {ttl:.0?}: then the first lease of the new cluster ends, and you need a new \
             snapshot."
        ),
        _ => return outcome,
    };
    // A print error must not replace the outcome.
    drop(say(&advice));
    outcome
}

/// Prints a line. `println!` would exit on a closed pipe, and leave etcd rejecting puts.
fn say(line: &str) -> Result<()> {
    print(format!("{line}\n").as_bytes())
}

/// Connects to both clusters and acquires the follow lock.
async fn prepare(args: &FollowArgs) -> Result<(Etcd, Client, Lock)> {
    let etcd = Etcd::connect(&args.source.connection(&args.connection.user)).await?;
    let new = connect(&args.connection).await?;
    let lock = tokio::select! {
        lock = Lock::get(&new) => lock?,
        error = leases::keep_all(&new) => return Err(error),
    };
    Ok((etcd, new, lock))
}

async fn connect(connection: &Connection) -> Result<Client> {
    let builder = connection.patient()?.request_timeout(REQUEST_TIME_MAX).only_session();
    let mut connecting = std::pin::pin!(builder.connect());
    let connected = tokio::select! {
        connected = &mut connecting => connected,
        () = sleep(QUIET_TIME) => {
            say("Waiting for the new cluster.")?;
            connecting.await
        }
    };
    match connected {
        Ok(client) => Ok(client),
        Err(ConnectError::Client(Error::Refused { code: Code::Unimplemented, .. })) => {
            bail!("{} is not a kvraft server: {NAME_NEW_CLUSTER}", connection.endpoints().join(","))
        }
        Err(ConnectError::Client(error)) => {
            Err(explain(error.into(), &connection.client()?, connection).await)
        }
        Err(error) => Err(error.into()),
    }
}

async fn follow(etcd: &Etcd, new: &Client, args: &FollowArgs) -> Result<()> {
    match args.finish {
        true if !args.unguarded => etcd.check_guard().await?,
        true => {}
        false => etcd.tell_of_alarm().await?,
    }
    let applied = copy::check(etcd, new).await?;
    Follower::begin(etcd, new, applied, args.finish).await?.run().await
}

/// Renews all leases and releases the lock. Returns the shortest lease TTL.
async fn leave(new: &Client, lock: Lock) -> Option<Duration> {
    // Closing the session makes the servers reject any changes still in flight.
    let is_closed = new.close().await.is_ok();
    let ttl = leases::keep_once(new).await.ok().flatten();
    if is_closed {
        lock.release().await;
    }
    ttl
}

#[cfg(test)]
mod tests {
    use tonic::{
        service::Routes,
        transport::{Server, server::TcpIncoming},
    };

    use super::*;
    use crate::common::user_args::ClientUser;

    /// Like etcd, the server here has no session service.
    #[tokio::test]
    async fn etcd_as_the_destination_is_refused_with_the_flag_to_change() {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = incoming.local_addr().unwrap().to_string();
        tokio::spawn(Server::builder().add_routes(Routes::default()).serve_with_incoming(incoming));
        let connection = Connection::new(vec![address], None, None, None, ClientUser::default());
        let error = connect(&connection).await.unwrap_err().to_string();
        assert!(error.contains("is not a kvraft server: --endpoints"), "{error}");
    }
}
