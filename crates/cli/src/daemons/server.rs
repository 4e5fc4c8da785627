//! `kvraft server`: runs one server in this process until a signal arrives.
//!
//! Invariant: a formatted data directory is authoritative. It supplies the server's identity, and
//! any configured identity must match it.

mod advertise;
mod founding;
mod identity;
mod join;

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_base::{MemberId, id_text};
use kvraft_server::{
    ConfigError, ConfigFile, Founder, LogFormat, MemberEntry, ServerConfig, StartError,
    join_coordinator_over, parse_listen_address, parse_size_or_off, parse_time, stderr,
};
use sd_notify::NotifyState;
use tokio::io::AsyncReadExt as _;

pub(crate) use kvraft_bootstrap::{group_members as named, parse_id, parse_member};

pub(crate) use self::join::is_of_this_machine;
use crate::{
    common::{
        connection::parse_service,
        data_dir::refuse_folder_above,
        panics,
        signals::Stop,
        tls_args::{ClientTls, ServerTls},
        user_args::ClientUser,
    },
    output,
};

/// Run one server
///
/// By flags, or by a file in TOML that holds the same; flags win over the file. Every key of the
/// file is described in docs/reference/configuration.md, and --print-config shows them all.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft server --config server.toml
  kvraft server --data-dir ./data
  kvraft server --member 1 --data-dir ./one --listen-client 10.0.0.1:2379 \\
      --listen-peer 10.0.0.1:2380 \\
      --initial-cluster 1=10.0.0.1:2380,2=10.0.0.2:2380,3=10.0.0.3:2380
  kvraft server --name b --initial-cluster-token prod \\
      --initial-cluster a=10.0.0.1:2380,b=10.0.0.2:2380,c=10.0.0.3:2380
  kvraft server --join 10.0.0.1:2379,10.0.0.2:2379 --name d --data-dir ./d \\
      --listen-client 10.0.0.4:2379 --listen-peer 10.0.0.4:2380
  kvraft server --heartbeat-interval 3s --election-timeout 30s --set limits.retained-entries=100
  kvraft server --data-dir ./data --print-config > server.toml
  kvraft server --config server.toml --check-config")]
pub(crate) struct ServerArgs {
    /// Read the configuration from this file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// This server's member id [default: 1, unless --name identifies the server]
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    member: Option<u64>,
    /// This server's member name
    #[arg(long)]
    name: Option<String>,
    /// The cluster's id, the same on all of its servers [default: 1, or derived from the token]
    #[arg(long, value_name = "ID", value_parser = parse_id)]
    cluster_id: Option<u64>,
    /// A token that is unique to this cluster; ids that are not given are derived from it and the
    /// names
    #[arg(long, value_name = "TEXT")]
    initial_cluster_token: Option<String>,
    /// The data directory [default: kvraft-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Address to listen on for clients [default: 127.0.0.1:2379]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    listen_client: Option<SocketAddr>,
    /// Address to listen on for other servers [default: 127.0.0.1:2380]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    listen_peer: Option<SocketAddr>,
    /// All members and their peer addresses: ID=HOST:PORT,… or NAME=HOST:PORT,… [default: this
    /// server alone]
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',', value_parser = parse_member)]
    initial_cluster: Vec<MemberEntry>,
    /// Join the running cluster at these client endpoints: this server is added as a learner, and
    /// is promoted automatically once it has caught up. Ignored if the server already has data
    #[arg(
        long,
        value_name = "ENDPOINTS",
        value_delimiter = ',',
        conflicts_with = "initial_cluster"
    )]
    join: Vec<String>,
    /// With --join: the peer addresses of that cluster, if only those are known, as with etcd's
    /// flags
    #[arg(long, hide = true, value_delimiter = ',', requires = "join")]
    join_peers: Vec<String>,
    /// Start with only the address of a coordinator, which sends the member list once all servers
    /// have joined. Unless configured otherwise, this server uses the first free ports from 2379
    /// up, and the data directory kvraft-data-PORT. With --join, this server only reports to the
    /// coordinator
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_parser = parse_service,
        conflicts_with = "initial_cluster"
    )]
    coord: Option<String>,
    /// With --join: remain a learner, which replicates all data but does not vote
    #[arg(long, requires = "join")]
    learner: bool,
    /// Where other servers reach this one, when that is not where it listens
    #[arg(long, value_name = "HOST:PORT,…", value_parser = advertise::parse_peers)]
    advertise_peer: Option<String>,
    /// Where clients reach this one, when that is not where it listens; with https:// or http://, when
    /// they need another than this server speaks
    #[arg(long, value_name = "HOST:PORT,…", value_parser = advertise::parse_clients)]
    advertise_client: Option<String>,
    /// Interval between the leader's heartbeats: 100ms, 3s, or a number of milliseconds [default:
    /// 100ms]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    heartbeat_interval: Option<Duration>,
    /// How long a follower waits for the leader before starting an election [default: 1s]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    election_timeout: Option<Duration>,
    /// Timeout for a request [default: 5s plus two election timeouts]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    request_timeout: Option<Duration>,
    /// Send this server's traces to this tracing server
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_service)]
    tracing_server: Option<String>,
    /// This server's name in traces: one word [default: server followed by its id]
    #[arg(long, value_name = "NAME")]
    tracing_identity: Option<String>,
    /// Set any other key of the configuration file, such as limits.retained-entries=1000
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Log format: text or json
    #[arg(long, value_enum)]
    log_format: Option<crate::daemons::cluster::LogFormat>,
    /// Log level: error, warn, info, debug, trace, or a filter
    #[arg(long, value_name = "FILTER")]
    log_level: Option<String>,
    /// Record the server's inputs in a ring buffer of this size, for kvraft replay; or off
    /// [default: 64MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size_or_off)]
    flight_recorder: Option<u64>,
    /// DANGER, for tests: data that was not fsynced is lost when this process is killed
    #[arg(long)]
    volatile_disk: bool,
    /// Stop cleanly when standard input closes; for use by a parent process
    #[arg(long, hide = true)]
    stop_on_stdin_close: bool,
    /// Print the configuration in the file format, and exit
    #[arg(long)]
    print_config: bool,
    /// Check whether the server could start with this configuration and its data directory, and
    /// exit
    #[arg(long, conflicts_with = "print_config")]
    check_config: bool,
    #[command(flatten, next_help_heading = "TLS")]
    tls: ServerTls,
    #[command(flatten, next_help_heading = "TLS with --join, if not as for this server's clients")]
    join_tls: ClientTls,
    #[command(flatten, next_help_heading = "Login with --join, where authentication is on")]
    join_user: ClientUser,
}

/// Runs until a signal arrives. Exits with 0 after a clean stop.
pub(crate) async fn run(mut args: ServerArgs) -> Result<ExitCode> {
    let place = settle_down(&mut args)?;
    let stdin_ends = args.stop_on_stdin_close;
    let (print, checks_only) = (args.print_config, args.check_config);
    let is_asked_to_join = !args.join.is_empty();
    let login = join::Login::new(&args);
    let file = overlay(&args)?;
    let founder = Founder::new(&file);
    let (mut config, origin) = resolve_file(file, args)?;
    let founder = founder.filter(|_| matches!(origin, Origin::Settings | Origin::Data));
    let is_new = origin != Origin::Data;
    if print {
        output::print(to_toml(&config, origin)?.as_bytes())?;
        return Ok(ExitCode::SUCCESS);
    }
    kvraft_server::start_logs(config.log_format, &config.log_level)?;
    if is_new {
        refuse_folder_above(&config.data_dir)?;
    }
    if checks_only {
        kvraft_server::check_socket_paths(&config)?;
        let is_told = matches!(origin, Origin::Cluster(_) | Origin::Coordinator { .. });
        output::print(identity::check(&config, is_told)?.as_bytes())?;
        return Ok(ExitCode::SUCCESS);
    }
    identity::refuse_other(&config)?;
    panics::end_process();
    kvraft_server::raise_open_files_limit();
    kvraft_server::use_small_pages();
    let mut stop = Stop::listen();
    match origin {
        Origin::Cluster(cluster) => tokio::select! {
            joined = join::join(&mut config, cluster, login) => joined?,
            _ = stop.asked() => bail!("stopped while joining"),
        },
        Origin::Coordinator { wanted } => tokio::select! {
            joined = be_gathered(&mut config, wanted) => joined?,
            _ = stop.asked() => bail!("stopped while waiting for the other servers"),
        },
        Origin::Data if is_asked_to_join => {
            let (member, cluster) = (id_text(config.member.0), id_text(config.cluster.0));
            let directory = config.data_dir.display();
            stderr().line(&format!(
                "{directory} is of member {member} of cluster {cluster}: --join is ignored"
            ));
        }
        Origin::Data | Origin::Settings => {}
    }
    drop(place);
    founding::serve(config, founder, stop, stdin_ends).await?;
    Ok(ExitCode::SUCCESS)
}

/// Checks the settings and the files that they name, but not the data directory.
pub(crate) fn check(args: ServerArgs) -> Result<()> {
    let (config, _) = resolve(args)?;
    kvraft_server::check_socket_paths(&config)?;
    kvraft_server::check_tls(&config)?;
    Ok(kvraft_server::check_tokens(&config)?)
}

/// Notifies systemd, if it started this process. A server is ready once it serves, even without a
/// quorum. Otherwise systemd would stop the first server while it waits for the others.
fn tell_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        stderr().line(&format!("cannot tell systemd how this server is doing: {error}"));
    }
}

/// Adds the data directory to errors that only name a file in it.
fn in_data_dir(error: StartError, path: &Path) -> anyhow::Error {
    match error {
        StartError::Disk(_) | StartError::Format(_) | StartError::Replica(_) => {
            anyhow::Error::new(error).context(format!("data directory {}", path.display()))
        }
        other => other.into(),
    }
}

/// The source of a server's initial membership.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Origin {
    /// The existing data directory.
    Data,
    /// The configuration of a new server.
    Settings,
    /// The running cluster that a new server joins.
    Cluster(RunningCluster),
    /// The coordinator of a new server.
    Coordinator {
        /// The requested member id.
        wanted: Option<MemberId>,
    },
}

/// The cluster to join, from the settings `join`, `join-peers` and `learner`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RunningCluster {
    endpoints: Vec<String>,
    peers: Vec<String>,
    as_learner: bool,
}

/// Formats the configuration as TOML. Omits ids that the joined cluster will assign.
fn to_toml(config: &ServerConfig, origin: Origin) -> Result<String> {
    let mut file = ConfigFile::from(config);
    if let Origin::Cluster(cluster) = origin {
        (file.join, file.join_peers) = (cluster.endpoints, cluster.peers);
        (file.learner, file.cluster) = (cluster.as_learner, None);
        let guess = file.member.take();
        if let Some(own) = file.members.iter_mut().find(|member| member.id == guess) {
            ensure!(!own.name.is_empty(), "--print-config needs --name for a server that joins");
            (own.id, file.name) = (None, Some(own.name.clone()));
        }
    }
    Ok(file.to_toml())
}

fn resolve(args: ServerArgs) -> Result<(ServerConfig, Origin)> {
    resolve_file(overlay(&args)?, args)
}

/// Completes the settings from the data directory, and validates them.
fn resolve_file(mut file: ConfigFile, args: ServerArgs) -> Result<(ServerConfig, Origin)> {
    let data_dir = file.data_dir.clone();
    // An unreadable directory does not count as new. Startup reports the error.
    let identity = kvraft_server::read_identity(&data_dir);
    let origin = match &identity {
        Ok(None) if !file.join.is_empty() => Origin::Cluster(RunningCluster {
            endpoints: file.join.clone(),
            peers: file.join_peers.clone(),
            as_learner: file.learner,
        }),
        Ok(None) if identity::is_gathered(&file, &args) => {
            // Without a file, an id that no flag has set is only a default.
            let wanted = args.member.or_else(|| file.member.filter(|_| args.config.is_some()));
            Origin::Coordinator { wanted: wanted.map(MemberId) }
        }
        Ok(None) => Origin::Settings,
        _ => Origin::Data,
    };
    let stored = identity.as_ref().ok().and_then(Option::as_ref);
    identity::complete(&mut file, &args, stored);
    founding::salt(&file, &args, &origin, stored).apply(&mut file);
    let path = args.config.as_deref();
    let needs_members = origin == Origin::Settings && file.members.is_empty();
    let missing = needs_members.then(|| missing_members(&file, path));
    let mut config = match (file.resolve(), &missing) {
        (Err(ConfigError::WhoAmI | ConfigError::NoSuchName { .. }), Some(missing)) => {
            bail!("{missing}")
        }
        (config, _) => config.map_err(|it| identity::explain(it, path, &data_dir, identity))?,
    };
    advertise::apply(&mut config, args.advertise_peer, args.advertise_client);
    if let Some(missing) = missing.filter(|_| config.members.is_empty() && !args.print_config) {
        bail!("{missing}");
    }
    config.validate()?;
    Ok((config, origin))
}

/// The error for a new server without `members`. It must not default to a cluster of one: the file
/// of a member that has joined looks the same, and its volume may be missing.
fn missing_members(file: &ConfigFile, path: Option<&Path>) -> String {
    let path = path.map(|path| format!("{}: ", path.display())).unwrap_or_default();
    let (id, peer, data_dir) =
        (file.member.unwrap_or(1), file.listen_peer, file.data_dir.display());
    let member = if file.member.is_none() { "    member = 1\n" } else { "" };
    format!(
        "{path}`members` is missing, and a new server needs it. For a cluster of one, add:\n\
         {member}    members = [{{ id = {id}, peer = \"{peer}\" }}]\n\
         To join a running cluster, set `join` instead. If this server has run before, note that \
         data directory {data_dir} is empty: is a volume not mounted?"
    )
}

/// Applies the flags to the configuration file, or else to the defaults.
fn overlay(args: &ServerArgs) -> Result<ConfigFile> {
    let mut file = match &args.config {
        Some(path) => ConfigFile::read(path)?,
        None => alone(args),
    };
    file.member = args.member.or(file.member);
    file.name = args.name.clone().or(file.name);
    file.cluster = args.cluster_id.or(file.cluster);
    file.cluster_token = args.initial_cluster_token.clone().or(file.cluster_token);
    file.data_dir = args.data_dir.clone().unwrap_or(file.data_dir);
    file.listen_client = args.listen_client.unwrap_or(file.listen_client);
    file.listen_peer = args.listen_peer.unwrap_or(file.listen_peer);
    file.heartbeat_interval = args.heartbeat_interval.unwrap_or(file.heartbeat_interval);
    file.election_timeout = args.election_timeout.unwrap_or(file.election_timeout);
    file.request_timeout = args.request_timeout.or(file.request_timeout);
    file.log_format = args.log_format.map_or(file.log_format, Into::into);
    file.log_level = args.log_level.clone().unwrap_or(file.log_level);
    file.coord = args.coord.clone().or(file.coord);
    if !args.join.is_empty() {
        (file.join, file.join_peers) = (args.join.clone(), args.join_peers.clone());
    }
    file.learner |= args.learner;
    file.tracing_server = args.tracing_server.clone().or(file.tracing_server);
    file.tracing_identity = args.tracing_identity.clone().or(file.tracing_identity);
    file.flight_recorder = args.flight_recorder.unwrap_or(file.flight_recorder);
    file.volatile_disk |= args.volatile_disk;
    args.tls.overlay(&mut file);
    if !args.initial_cluster.is_empty() {
        file.join.clear();
        let is_named = args.member.is_none();
        file.members = named(&args.initial_cluster, args.name.as_deref().filter(|_| is_named));
    }
    let errors = args.set.iter().filter_map(|set| file.set(set).err());
    let errors: Vec<_> = errors.map(|error| format!("--set: {error}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(file)
}

/// The defaults: a single server on etcd's ports.
fn alone(args: &ServerArgs) -> ConfigFile {
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let peer = args.listen_peer.unwrap_or_else(|| address(2380));
    let config = ServerConfig::alone("kvraft-data".into(), address(2379), peer);
    let mut file = ConfigFile::from(&config);
    file.cluster = None;
    file.member = args.name.is_none().then_some(1);
    let token_makes_id = args.name.is_some() && args.initial_cluster_token.is_some();
    for member in &mut file.members {
        member.id = (!token_makes_id).then(|| args.member.unwrap_or(1));
        member.name = args.name.clone().unwrap_or_default();
    }
    file
}

/// Picks defaults for a server that only has a coordinator address: the first two free ports from
/// etcd's up, and a data directory named after them, so that a restart finds its data. The returned
/// listeners reserve the ports against other starting servers until this one binds them.
fn settle_down(args: &mut ServerArgs) -> Result<Vec<TcpListener>> {
    let mut place = Vec::new();
    if args.coord.is_none() || args.config.is_some() || !args.join.is_empty() {
        return Ok(place);
    }
    if args.listen_client.is_none() && args.listen_peer.is_none() {
        let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let take = |port| Some(vec![bind(address(port))?, bind(address(port + 1))?]);
        let mut ports = (0..PLACES_MAX).map(|place| 2379 + 2 * place);
        let found = ports.find_map(|port| Some((port, take(port)?)));
        let (port, taken) = found.context("no free ports from 2379 up: give --listen-client")?;
        place = taken;
        (args.listen_client, args.listen_peer) = (Some(address(port)), Some(address(port + 1)));
    }
    if args.data_dir.is_none() {
        let port = args.listen_client.map_or(2379, |address| address.port());
        args.data_dir = Some(format!("kvraft-data-{port}").into());
    }
    Ok(place)
}

fn bind(address: SocketAddr) -> Option<TcpListener> {
    TcpListener::bind(address).ok()
}

/// Maximum number of port pairs to try.
const PLACES_MAX: u16 = 64;

/// Waits until all servers have registered with the coordinator, and adopts the resulting
/// membership.
async fn be_gathered(config: &mut ServerConfig, wanted: Option<MemberId>) -> Result<()> {
    let address = config.coord.clone().context("a server that is gathered has a coordinator")?;
    let own = config.members.iter().find(|member| member.id == config.member);
    let (peer, client) = config.own_addresses();
    let name = own.map_or(&config.name, |own| &own.name);
    let tls = config.outward_tls();
    let joined = join_coordinator_over(&tls, &address, wanted, name, &peer, &client).await?;
    if let Some(wanted) = wanted.filter(|wanted| *wanted != joined.member) {
        let id = joined.member;
        stderr().line(&format!(
            "another server has the id {wanted}, so this one is member {id}: before it starts again, \
             set its member to {id} or leave that out"
        ));
    }
    (config.member, config.cluster) = (joined.member, joined.cluster);
    config.members = joined.members;
    Ok(config.validate()?)
}

impl From<crate::daemons::cluster::LogFormat> for LogFormat {
    fn from(format: crate::daemons::cluster::LogFormat) -> Self {
        match format {
            crate::daemons::cluster::LogFormat::Text => Self::Text,
            crate::daemons::cluster::LogFormat::Json => Self::Json,
        }
    }
}

async fn stdin_closed() {
    let mut stdin = tokio::io::stdin();
    let mut buffer = [0; 64];
    // Discard all input. An error counts as end of file.
    while matches!(stdin.read(&mut buffer).await, Ok(size) if 0 < size) {}
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser, Debug)]
    struct Line {
        #[command(flatten)]
        args: ServerArgs,
    }

    #[test]
    fn file_without_members_is_rejected_with_lines_that_fix_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("server.toml");
        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            resolve(Line::parse_from(["server", "--config", path.to_str().unwrap()]).args)
        };
        let required = "data-dir = 'd'\nlisten-client = '127.0.0.1:1'\nlisten-peer = '127.0.0.1:2'";
        for more in ["", "name = 'a'", "member = 2", "name = 'a'\ncluster-token = 't'"] {
            let error = read(&format!("{required}\n{more}")).unwrap_err().to_string();
            assert!(error.contains("`members` is missing"), "{error}");
            let fix: Vec<_> = error.lines().filter(|line| line.starts_with(' ')).collect();
            let (config, _) = read(&format!("{required}\n{more}\n{}", fix.join("\n"))).unwrap();
            config.first_members().unwrap();
        }
    }

    /// The scheme is kept if it differs from the server's own.
    #[test]
    fn clients_are_told_what_is_advertised() {
        for (given, told) in
            [("a:1", "a:1"), ("http://a:1", "a:1"), ("https://a:1/", "https://a:1")]
        {
            let line = ["server", "--data-dir", "/none/data", "--advertise-client", given];
            let (config, _) = resolve(Line::parse_from(line).args).unwrap();
            assert_eq!(config.members[0].client, told);
            assert_eq!(config.own_addresses().1, "a:1");
        }
    }

    /// Servers that start together pick different ports and directories.
    #[test]
    fn servers_find_places_of_their_own() {
        let line = || Line::parse_from(["server", "--coord", "127.0.0.1:23002"]).args;
        let (mut one, mut other) = (line(), line());
        let place = settle_down(&mut one).unwrap();
        let _other_place = settle_down(&mut other).unwrap();
        assert_eq!(place.len(), 2);
        assert_ne!(one.listen_client, other.listen_client);
        assert_ne!(one.data_dir, other.data_dir);
        let port = one.listen_client.unwrap().port();
        assert_eq!(one.data_dir, Some(format!("kvraft-data-{port}").into()));
    }
}
