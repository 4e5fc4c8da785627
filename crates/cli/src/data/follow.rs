//! `kvraft follow`: replicates a live etcd to a cluster that was imported from it, and performs the
//! cutover.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail};
use kvraft_client::{Client, ConnectError, Error};
use kvraft_migrate::{
    follow::{self, Cutover, REQUEST_TIMEOUT},
    read_header,
};
use tonic::Code;

use super::Terminal;
use crate::{
    common::{
        cancel::cancel_on, connection::Connection, diagnosis::explain, signals::Stop,
        tls_args::ClientTls, user_args::ClientUser,
    },
    output::{OutputClosed, print},
};

/// Delay before reporting that the new cluster does not respond yet.
const QUIET_TIME: Duration = Duration::from_secs(1);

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
    /// Servers of the etcd to follow, host:port or https://host:port
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', required = true)]
    from: Vec<String>,
    /// Log in to etcd as this user [default: --user]
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    from_user: Option<String>,
    /// Connect to etcd over TLS, and verify its certificate against the CAs in this file
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// Client certificate to present to etcd
    #[arg(long, value_name = "FILE")]
    from_cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE")]
    from_key: Option<PathBuf>,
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

pub(crate) async fn run(args: FollowArgs) -> Result<()> {
    let is_cutover = args.finish;
    match copy_changes(args).await {
        // A script would take exit code 0 for a completed cutover.
        Err(error) if is_cutover && error.is::<OutputClosed>() => {
            bail!("the cutover may be unfinished, because {error:#}; run it without a pipe")
        }
        outcome => outcome,
    }
}

async fn copy_changes(args: FollowArgs) -> Result<()> {
    let mut signals = Stop::listen().and_hangup();
    let stop = cancel_on(async move { signals.recv().await });
    let tls = ClientTls::from_files(args.from_cacert, args.from_cert, args.from_key);
    // Without `--from-user`, log in to etcd as `--user`: the import copied etcd's users, so the
    // same credentials work in both clusters.
    let user = args.from_user.map(|user| ClientUser::from_file(Some(user), None));
    let from =
        Connection::secondary(args.from, tls, user.unwrap_or_else(|| args.connection.user.clone()));
    let connect_both = async {
        // Fail fast if etcd is unreachable.
        let probe = from.ask(async |client| Ok(read_header(client).await?));
        probe.await.context("connecting to etcd (--from)")?;
        connect(&args.connection).await
    };
    let cutover = match (args.finish, args.unguarded) {
        (false, _) => Cutover::Never,
        (true, false) => Cutover::Guarded,
        (true, true) => Cutover::Unguarded,
    };
    let Some(target) = stop.run_until_cancelled(connect_both).await else {
        return cutover.interrupted();
    };
    let source = from.long_timeout_builder()?.request_timeout(REQUEST_TIMEOUT).build()?;
    follow::run(source, &target?, cutover, &Terminal::default(), &stop).await
}

/// Waits for the new cluster, and opens a session.
async fn connect(connection: &Connection) -> Result<Client> {
    let builder =
        connection.long_timeout_builder()?.request_timeout(REQUEST_TIMEOUT).only_session();
    let mut connecting = std::pin::pin!(builder.connect());
    let connected = tokio::select! {
        connected = &mut connecting => connected,
        () = tokio::time::sleep(QUIET_TIME) => {
            print(b"Waiting for the new cluster.\n")?;
            connecting.await
        }
    };
    match connected {
        Ok(client) => Ok(client),
        Err(ConnectError::Client(Error::Refused { code: Code::Unimplemented, .. })) => bail!(
            "{} is not a kvraft server: --endpoints (or KVRAFT_ENDPOINTS, by default \
             127.0.0.1:2379) must name the new kvraft cluster, and --from the etcd that it was \
             imported from",
            connection.endpoints().join(",")
        ),
        Err(ConnectError::Client(error)) => {
            Err(explain(error.into(), &connection.client()?, connection).await)
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use tonic::{
        service::Routes,
        transport::{Server, server::TcpIncoming},
    };

    use super::*;

    /// The test server stands in for etcd: like etcd, it lacks kvraft's session service.
    #[tokio::test]
    async fn etcd_as_the_destination_is_rejected_with_the_flag_to_change() {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = incoming.local_addr().unwrap().to_string();
        tokio::spawn(Server::builder().add_routes(Routes::default()).serve_with_incoming(incoming));
        let connection = Connection::new(vec![address], None, None, None, ClientUser::default());
        let error = connect(&connection).await.unwrap_err().to_string();
        assert!(error.contains("is not a kvraft server: --endpoints"), "{error}");
    }
}
