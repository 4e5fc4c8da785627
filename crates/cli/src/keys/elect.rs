//! `kvraft elect`: campaigns in an election, or observes its leader.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, pin::pin};

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use kvraft_client::{
    Client, Lease,
    proto::etcdserverpb::{RangeResponse, ResponseHeader},
};

use crate::{
    common::{
        connection::Common,
        signals::{Stop, interrupted},
        units::parse_ttl,
    },
    keys::{
        claims::{acquire, hold_until_signal, with_lease},
        kv::{Reply, Show},
    },
    output::Output,
};

/// Campaign in an election, or observe its leaders
///
/// A candidate waits until it is elected, prints its key and value, and leads until Ctrl-C. With
/// --listen, the key and value of each leader are printed. Every key with the prefix NAME/ is a
/// candidate; the oldest is the leader. A leader that loses its lease or its key exits with 1.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft elect scheduler 10.0.0.7:80
  kvraft elect scheduler --listen")]
pub(crate) struct ElectArgs {
    /// The election's name
    name: OsString,
    /// The value that this candidate publishes
    #[arg(required_unless_present = "listen", conflicts_with = "listen")]
    proposal: Option<OsString>,
    /// Observe without campaigning
    #[arg(short, long)]
    listen: bool,
    /// Time until another candidate is elected if this command is killed: a number of seconds, or a
    /// duration with a unit
    #[arg(long, value_name = "TTL", value_parser = parse_ttl, default_value = "60")]
    ttl: i64,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(args: ElectArgs) -> Result<()> {
    let Common { output, connection } = args.common;
    let name = args.name.clone().into_vec();
    let Some(proposal) = args.proposal.clone() else {
        return connection.ask(async |client| listen(client, name, output).await).await;
    };
    let lead = async |client: &Client| {
        let election = client.election(name.clone());
        let work = async |lease: &Lease, stop: &mut Stop| {
            let campaign = election.campaign(lease, proposal.into_vec());
            let leadership = acquire(client, lease, &name, campaign, stop).await?;
            hold_until_signal(client, leadership.key(), leadership.lost(), output, stop).await
        };
        let ((), closed) = with_lease(client, args.ttl, work).await?;
        closed.context("cannot resign; another candidate will be elected when the lease expires")
    };
    connection.ask(lead).await
}

/// Prints each leader until a signal arrives.
async fn listen(client: &Client, name: Vec<u8>, output: Output) -> Result<()> {
    let election = client.election(name);
    // Check connectivity first, because `observe` does not fail if no server responds.
    election.leader().await?;
    let print_all = async {
        let mut leaders = pin!(election.observe());
        while let Some(leader) = leaders.try_next().await? {
            let header = ResponseHeader { revision: leader.mod_revision, ..Default::default() };
            let header = Some(header);
            let kvs = vec![leader];
            let found = RangeResponse { header, kvs, count: 1, ..Default::default() };
            Reply::Range(found, Show::Pairs).print(output.write_out)?;
        }
        Ok(())
    };
    tokio::select! {
        ended = print_all => ended,
        () = interrupted() => Ok(()),
    }
}
