//! Connection flags and address parsers shared by client commands.

use std::{
    convert::Infallible,
    future::pending,
    io::IsTerminal as _,
    panic::resume_unwind,
    sync::{Once, OnceLock},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use kvraft_base::{Address, without_scheme};
use kvraft_client::{Builder, Client, LeaderWatch, TlsSettings, diagnosis::without_credentials};
use kvraft_net::control::ClusterStatus;
use tokio::{runtime, time::timeout};

use crate::{
    common::{
        diagnosis::{Probe, STATUS_TIME_MAX, explain, probe_endpoints},
        local_cluster,
        tls_args::ClientTls,
        units::parse_duration,
        user_args::ClientUser,
        waiting,
    },
    output::Output,
};

/// The default endpoint.
const LOCAL: &str = "127.0.0.1:2379";

/// The default client name in traces. External programs that read traces expect this name.
pub(crate) const TRACING_NAME: &str = "client1";

/// Delay before a command warns that no server responds.
const WARNING_DELAY: Duration = Duration::from_secs(1);

/// Flags of every command that prints a server response.
#[derive(clap::Args, Debug)]
pub(crate) struct Common {
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Endpoints, timeouts and credentials.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Connection {
    /// Servers to try in order, as host:port or https://host:port [default: 127.0.0.1:2379]
    #[arg(
        long,
        env = "KVRAFT_ENDPOINTS",
        hide_env_values = true,
        value_name = "ADDRESSES",
        value_delimiter = ',',
        help_heading = "Connection"
    )]
    endpoints: Vec<String>,
    /// Discover the leader and the other servers through this coordinator instead of --endpoints
    #[arg(
        long,
        env = "KVRAFT_COORD",
        hide_env_values = true,
        value_name = "HOST:PORT",
        value_parser = parse_service,
        help_heading = "Connection"
    )]
    coord: Option<String>,
    /// Use the servers of the `kvraft cluster` that runs on this machine, instead of --endpoints
    #[arg(
        long,
        value_name = "BASE_PORT",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "2379",
        help_heading = "Connection"
    )]
    local: Option<u16>,
    /// The state of that cluster, once it has been found.
    #[arg(skip)]
    local_status: OnceLock<ClusterStatus>,
    /// Timeout for establishing a connection [default: 1s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, help_heading = "Connection")]
    dial_timeout: Option<Duration>,
    /// Timeout for a command, including retries [default: 5s; at the prompt 1m]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, help_heading = "Connection")]
    command_timeout: Option<Duration>,
    #[command(flatten, next_help_heading = "Connection")]
    tls: ClientTls,
    #[command(flatten, next_help_heading = "Connection")]
    pub(crate) user: ClientUser,
}

impl Connection {
    pub(crate) fn new(
        endpoints: Vec<String>,
        coord: Option<String>,
        dial_timeout: Option<Duration>,
        command_timeout: Option<Duration>,
        user: ClientUser,
    ) -> Self {
        let tls = ClientTls::default();
        let local_status = OnceLock::new();
        Self {
            endpoints,
            coord,
            local: None,
            local_status,
            dial_timeout,
            command_timeout,
            tls,
            user,
        }
    }

    /// Creates connection settings for a command's second cluster, such as the source of `kvraft
    /// follow`.
    pub(crate) fn secondary(endpoints: Vec<String>, tls: ClientTls, user: ClientUser) -> Self {
        Self { tls, ..Self::new(endpoints, None, None, None, user) }
    }

    /// Fills unset values from `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        let coord = self.coord().map(ToOwned::to_owned);
        let has_servers = !self.endpoints.is_empty() || self.local.is_some();
        let coord = if has_servers { coord } else { coord.or(other.coord) };
        let endpoints = if has_servers { self.endpoints } else { other.endpoints };
        let dial_timeout = self.dial_timeout.or(other.dial_timeout);
        let command_timeout = self.command_timeout.or(other.command_timeout);
        let user = self.user.or(other.user);
        Self { endpoints, coord, dial_timeout, command_timeout, user, ..self }
    }

    /// With `--local`, the state of the local cluster. The first call waits for it to start.
    fn find_local(&self, time_max: Duration) -> Result<Option<&ClusterStatus>> {
        let Some(base_port) = self.local else { return Ok(None) };
        ensure!(
            !self.has_endpoints_flag() && self.coord().is_none(),
            "--local replaces --endpoints and --coord: pass only one of them"
        );
        if let Some(status) = self.local_status.get() {
            return Ok(Some(status));
        }
        let status = block_on(|| local_cluster::find(base_port, time_max))??;
        Ok(Some(self.local_status.get_or_init(|| status)))
    }

    /// The local cluster's tracing server. `None` until a builder has been created.
    pub(crate) fn local_tracing_server(&self) -> Option<String> {
        self.local_status.get()?.tracing_server.clone()
    }

    /// The timeout that a flag or a file sets.
    pub(crate) fn command_timeout(&self) -> Option<Duration> {
        self.command_timeout
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        if let Some(status) = self.local_status.get() {
            return local_cluster::endpoints(status);
        }
        if self.endpoints.is_empty() {
            warn_of_etcdctl_endpoints();
            return vec![LOCAL.to_owned()];
        }
        addresses(&self.endpoints)
    }

    fn builder(&self, command_timeout: Duration) -> Result<Builder> {
        let time_max = self.command_timeout.unwrap_or(command_timeout);
        let builder = self.builder_with_timeouts(time_max)?;
        // This caches the status that `coord` and `endpoints` read.
        self.find_local(time_max)?;
        match self.coord() {
            Some(coord) => discover_endpoints(builder, coord, &self.tls, time_max),
            None => Ok(builder.endpoints(self.endpoints())),
        }
    }

    fn builder_with_timeouts(&self, time_max: Duration) -> Result<Builder> {
        let builder = self.settings()?.request_timeout(time_max);
        Ok(match self.dial_timeout {
            Some(time) => builder.connect_timeout(time),
            None => builder,
        })
    }

    /// Returns a builder with the endpoint-independent settings: TLS and credentials.
    pub(crate) fn settings(&self) -> Result<Builder> {
        self.user.apply(self.tls.apply(Client::builder()))
    }

    pub(crate) fn tls_settings(&self) -> Option<TlsSettings> {
        self.tls.settings()
    }

    /// Returns the builder of [`Self::client`].
    pub(crate) fn client_builder(&self) -> Result<Builder> {
        self.builder(Duration::from_secs(5))
    }

    /// Builds a client for one command, compatible with any etcd server.
    pub(crate) fn client(&self) -> Result<Client> {
        Ok(self.client_builder()?.build()?)
    }

    /// Runs `command` with a new client. Adds a diagnosis to the error if the cluster was
    /// unavailable.
    pub(crate) async fn ask<T>(
        &self,
        command: impl AsyncFnOnce(&Client) -> Result<T>,
    ) -> Result<T> {
        let client = self.client()?;
        let outcome = tokio::select! {
            outcome = command(&client) => outcome,
            never = warn_if_unresponsive(&client) => match never {},
        };
        match outcome {
            Ok(done) => Ok(done),
            Err(error) => Err(explain(error, &client, self).await),
        }
    }

    /// Returns a builder for interactive use, whose timeout outlasts an election. With a
    /// coordinator, the caller must use the builder's `connect`, not `build`.
    pub(crate) fn long_timeout_builder(&self) -> Result<Builder> {
        let time_max = self.command_timeout.unwrap_or(Duration::from_secs(60));
        let builder = self.builder_with_timeouts(time_max)?;
        let local_coord = self.find_local(time_max)?.and_then(|status| status.coordinator);
        let local_coord = local_coord.map(|address| address.to_string());
        Ok(match self.coord().or(local_coord.as_deref()) {
            Some(coord) => builder.coordinator(coord),
            None => builder.endpoints(self.endpoints()),
        })
    }

    pub(crate) fn has_coordinator(&self) -> bool {
        let local = self.local_status.get();
        self.coord().is_some() || local.is_some_and(|status| status.coordinator.is_some())
    }

    /// Whether a flag or a file sets the endpoints, so that another command would not inherit them.
    pub(crate) fn has_explicit_endpoints(&self) -> bool {
        self.local.is_some() || self.has_endpoints_flag()
    }

    fn has_endpoints_flag(&self) -> bool {
        !self.endpoints.is_empty() && !is_from("KVRAFT_ENDPOINTS", &self.endpoints.join(","))
    }

    fn coord(&self) -> Option<&str> {
        let coord = self.coord.as_deref()?;
        // An explicit `--endpoints` flag overrides a coordinator that only `KVRAFT_COORD` sets.
        (!self.has_explicit_endpoints() || !is_from("KVRAFT_COORD", coord)).then_some(coord)
    }
}

fn is_from(variable: &str, value: &str) -> bool {
    std::env::var(variable).is_ok_and(|it| it == value)
}

/// Removes whitespace, credentials and empty entries, such as one after a trailing comma.
pub(crate) fn addresses(written: &[String]) -> Vec<String> {
    let addresses = written.iter().map(|address| address.trim());
    addresses.filter(|address| !address.is_empty()).map(without_credentials).collect()
}

/// Warns an interactive user that `ETCDCTL_ENDPOINTS` is ignored. If kvraft honoured that variable,
/// a script that writes to kvraft today could end up writing to an etcd.
fn warn_of_etcdctl_endpoints() {
    static ONCE: Once = Once::new();
    let others = std::env::var_os("ETCDCTL_ENDPOINTS").filter(|others| others != LOCAL);
    if others.is_some() && std::io::stderr().is_terminal() {
        ONCE.call_once(|| {
            eprintln!(
                "using {LOCAL} because KVRAFT_ENDPOINTS is not set; ETCDCTL_ENDPOINTS is ignored"
            );
        });
    }
}

/// Warns an interactive user once if no server responds. The command keeps retrying.
async fn warn_if_unresponsive(client: &Client) -> Infallible {
    tokio::time::sleep(WARNING_DELAY).await;
    if std::io::stderr().is_terminal()
        && !probe_endpoints(client, STATUS_TIME_MAX).await.iter().any(Probe::is_running)
    {
        eprintln!("no server has responded yet; retrying");
    }
    pending().await
}

/// Sets the endpoints of `builder` from the coordinator, leader first, and the cluster that
/// they must lead to. Waits until there is a leader.
fn discover_endpoints(
    builder: Builder,
    coord: &str,
    tls: &ClientTls,
    time_max: Duration,
) -> Result<Builder> {
    let tls = tls.settings().unwrap_or_default();
    let name = format!("client-{}", std::process::id());
    let ask = async || {
        let mut watch = LeaderWatch::open_over(&tls, coord, &name, None).await?;
        watch.news().await.map(|info| (info.endpoints, watch))
    };
    let awaited = "the coordinator to report a leader";
    let (endpoints, watch) = block_on(|| waiting::during(awaited, timeout(time_max, ask())))?
        .map_err(|_| {
            anyhow::anyhow!("the coordinator {coord} reported no leader within {time_max:?}")
        })?
        .with_context(|| format!("cannot query the coordinator {coord}"))?;
    let builder = builder.endpoints(&endpoints);
    Ok(match watch.identity() {
        Some(identity) => builder.expect_cluster(identity, endpoints),
        None => builder,
    })
}

/// Runs the future that `start` returns. Blocking is fine while a command connects: it has nothing
/// else to do. The future gets its own runtime, because the caller's may have only one thread.
fn block_on<F: Future<Output: Send>>(start: impl FnOnce() -> F + Send) -> Result<F::Output> {
    let run = || {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let output = runtime.block_on(async { start().await });
        // Do not wait for a name lookup that has timed out.
        runtime.shutdown_background();
        Ok(output)
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, run)?;
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Parses `host:port`, and strips the scheme and any credentials. A member's certificates determine
/// whether TLS is used.
pub(crate) fn parse_member_address(text: &str) -> Result<String, String> {
    let text = without_credentials(text);
    let address = without_scheme(&text);
    match Address::new(address).host_and_port() {
        Some((host, port)) if !host.is_empty() && port != 0 => Ok(address.to_owned()),
        _ => Err(format!("{text:?} is not HOST:PORT")),
    }
}

/// Parses the address of a coordinator or tracing server. An `https://` prefix selects TLS.
pub(crate) fn parse_service(text: &str) -> Result<String, String> {
    match Address::new(text).scheme {
        Some("https") => parse_client_address(text),
        _ => parse_member_address(text),
    }
}

/// Parses a member's client address. Keeps the scheme, because it is advertised as given.
pub(crate) fn parse_client_address(text: &str) -> Result<String, String> {
    let address = parse_member_address(text)?;
    Ok(match Address::new(text).scheme {
        Some(scheme) => Address::new(&address).to_url(scheme),
        None => address,
    })
}
