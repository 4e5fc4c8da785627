//! `kvraft server`: runs one server in this process until a signal arrives.

mod local_defaults;
mod systemd;

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Result, ensure};
use kvraft_base::id_text;
use kvraft_bootstrap::{Bootstrap, Flags, Login, Origin, parse_id, parse_member};
use kvraft_client::diagnosis::without_credentials;
use kvraft_migrate::restore_from;
use kvraft_server::{
    ConfigFile, MemberEntry, ServerConfig, Severity, UnixUrl, describe_listen, group_members,
    log_unfiltered, parse_listen_address,
};
use tokio::io::AsyncReadExt as _;

use super::{
    root_password,
    setting_flags::{FlagList, SettingFlags},
    tuning::Tuning,
};
use crate::{
    common::{
        config_file::{ConfigArgs, overlay},
        connection::addresses,
        connection::{parse_client_address, parse_member_address, parse_service},
        panics,
        signals::Stop,
        tls_args::ClientTls,
        user_args::ClientUser,
    },
    output,
};

/// Run one server
///
/// Flags override the TOML file given by --config, and --set changes any of its keys.
/// `man kvraft-server.toml` and docs/reference/configuration.md describe them all.
///
/// A server keeps every old revision, so its data grows until you set --auto-compaction or a client
/// compacts the history.
#[derive(clap::Parser, Debug)]
#[command(after_help = "Examples:
  kvraft server --config server.toml
  kvraft server 1 --config-dir samples
  kvraft server --data-dir ./data --auto-compaction 8h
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
#[command(group = clap::ArgGroup::new("coordinated").args(["config_dir", "coord"]).multiple(true))]
pub(crate) struct ServerArgs {
    /// This server's number in a cluster that a coordinator forms on this machine. It selects the
    /// member id, the ports, and the data directory kvraft-data-NUMBER
    #[arg(
        value_parser = clap::value_parser!(u16).range(1..=i64::from(local_defaults::PAIR_COUNT_MAX)),
        requires = "coordinated",
        conflicts_with_all = ["member", "config", "join"]
    )]
    number: Option<u16>,
    #[command(flatten)]
    config: ConfigArgs,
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
    /// Peer addresses of the cluster, for --join or --auto-rejoin. A sole initial member needs them
    /// to rejoin
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    join_peers: Vec<String>,
    /// Start with only the address of a coordinator, which sends the member list once all servers
    /// have joined. Unless configured otherwise, a new server uses the first free ports and the
    /// data directory kvraft-data-PORT, and finds them again at a restart. With --join, this server
    /// only reports to the coordinator
    #[arg(
        long,
        value_name = "HOST:PORT",
        value_parser = parse_service,
        conflicts_with = "initial_cluster"
    )]
    coord: Option<String>,
    /// With a coordinator: the lowest port of a new server, which takes two [default: 2379]
    #[arg(long, value_name = "PORT", requires = "coordinated", conflicts_with = "config")]
    base_port: Option<u16>,
    /// With --join: remain a learner, which replicates all data but does not vote
    #[arg(long, requires = "join")]
    learner: bool,
    /// After a loss of this server's data, replace its member with a new one. A new cluster then
    /// starts only once all initial members are running
    #[arg(long)]
    auto_rejoin: bool,
    /// Keep the cluster version from rising above this one, so that an upgrade can be rolled back.
    /// Older releases reject the flag, but ignore the variable [default: 0, no hold]
    #[arg(long, env = "KVRAFT_HOLD_CLUSTER_VERSION", value_name = "VERSION")]
    hold_cluster_version: Option<String>,
    /// Where other servers reach this one, when that is not where it listens
    #[arg(long, value_name = "HOST:PORT,…", value_parser = |text: &str| parse_list(text, parse_member_address))]
    advertise_peer: Option<String>,
    /// Where clients reach this one, when that is not where it listens; with https:// or http://, when
    /// they need another than this server speaks
    #[arg(long, value_name = "HOST:PORT,…", value_parser = |text: &str| parse_list(text, parse_client_address))]
    advertise_client: Option<String>,
    #[command(flatten)]
    settings: SettingFlags<Self>,
    #[command(flatten)]
    tuning: Tuning,
    /// Stop cleanly when standard input closes; for use by a parent process
    #[arg(long, hide = true)]
    stop_on_stdin_close: bool,
    /// Print the configuration in the file format, with unset keys as comments, and exit
    #[arg(long)]
    pub(super) print_config: bool,
    /// Check whether the server could start with this configuration and its data directory, and
    /// exit
    #[arg(long, conflicts_with = "print_config")]
    pub(super) check_config: bool,
    #[command(flatten, next_help_heading = "TLS")]
    tls: SettingFlags<Tls>,
    #[command(flatten, next_help_heading = "TLS with --join, if not as for this server's clients")]
    join_tls: ClientTls,
    #[command(flatten, next_help_heading = "Login with --join, where authentication is on")]
    join_user: ClientUser,
}

impl FlagList for ServerArgs {
    const FLAGS: &[(&str, &str)] =
        &[("leader-priority", "0-255"), ("request-timeout", "TIME"), ("tracing-identity", "NAME")];
}

/// A server's TLS flags, as in etcd.
#[derive(Debug)]
struct Tls;

impl FlagList for Tls {
    const FLAGS: &[(&str, &str)] = &[
        ("cert-file", "FILE"),
        ("key-file", "FILE"),
        ("trusted-ca-file", "FILE"),
        ("client-cert-auth", "BOOL"),
        ("client-crl-file", "FILE"),
        ("auto-tls", "BOOL"),
        ("peer-cert-file", "FILE"),
        ("peer-key-file", "FILE"),
        ("peer-trusted-ca-file", "FILE"),
        ("peer-client-cert-auth", "BOOL"),
        ("peer-crl-file", "FILE"),
        ("peer-cert-allowed-cn", "NAMES"),
        ("peer-skip-client-san-verification", "BOOL"),
        ("peer-auto-tls", "BOOL"),
        ("cipher-suites", "NAMES"),
        ("tls-min-version", "VERSION"),
        ("tls-max-version", "VERSION"),
    ];
}

pub(super) const HOLD_KEY: &str = "hold-cluster-version";

impl ServerArgs {
    /// Applies `--hold-cluster-version` or its variable.
    pub(super) fn apply_hold(&self, file: &mut ConfigFile) -> Result<()> {
        match self.hold_cluster_version.as_deref() {
            None | Some("") => Ok(()),
            Some(version) => Ok(file.options.set(HOLD_KEY, version)?),
        }
    }
}

/// Runs until a signal arrives. Exits with 0 after a clean stop.
pub(crate) async fn run(mut args: ServerArgs) -> Result<ExitCode> {
    let reserved_ports = local_defaults::apply(&mut args, Path::new(""))?;
    run_on(resolve(&args)?, &args, reserved_ports).await
}

/// As [`run`], with settings that are already applied to `bootstrap`.
pub(super) async fn run_on(
    mut bootstrap: Bootstrap,
    args: &ServerArgs,
    reserved_ports: Vec<TcpListener>,
) -> Result<ExitCode> {
    let resolved = bootstrap.resolve()?;
    if args.print_config {
        output::print(resolved.to_toml()?.as_bytes())?;
        return Ok(ExitCode::SUCCESS);
    }
    let config = &resolved.config;
    kvraft_server::start_logs(config.log_format, &config.log_level)?;
    root_password::warn_of_unused(&bootstrap.options);
    if args.check_config {
        bootstrap.login.tls = args.join_tls.settings();
        output::print(check(&bootstrap)?.as_bytes())?;
        return Ok(ExitCode::SUCCESS);
    }
    if resolved.check_data_dir()? && !args.join.is_empty() {
        let directory = config.data_dir.display();
        let member = describe_member(config);
        let warning = format!("--join is ignored: {directory} already belongs to {member}");
        log_unfiltered(Severity::Warning, &warning);
    }
    if resolved.origin == Origin::Cluster {
        let user = args.join_user.login()?.map(|(name, password)| (name, password.0));
        bootstrap.login = Login { tls: args.join_tls.settings(), user };
    }
    panics::end_process();
    crate::common::signals::ignore_file_size_signal();
    kvraft_server::raise_open_files_limit();
    kvraft_server::use_small_pages();
    let mut stop = Stop::listen();
    let is_adopting = kvraft_server::holds_etcd_data(&config.data_dir);
    let may_restore = resolved.origin != Origin::Data && config.options.restore_from.is_set();
    let start = async {
        bootstrap.restore(restore_from::read_backup).await?;
        bootstrap.start_on(reserved_ports).await
    };
    let running = tokio::select! {
        running = start => running?,
        never = systemd::extend_start_timeout() => match never {},
        _ = stop.recv() => {
            ensure!(is_adopting || may_restore, "stopped while starting");
            return Ok(ExitCode::SUCCESS);
        }
    };
    let readiness = systemd::notify_when_ready(running.server());
    let shutdown = async {
        tokio::select! {
            never = readiness => match never {},
            _ = stop.recv() => {}
            () = stdin_closed(), if args.stop_on_stdin_close => {}
        }
        systemd::notify_stopping();
    };
    running.run_until(shutdown).await?;
    Ok(ExitCode::SUCCESS)
}

/// Describes the server that would start, or fails if it could not start.
fn check(bootstrap: &Bootstrap) -> Result<String> {
    let plan = bootstrap.check()?;
    if plan.restores() {
        restore_from::check_backup(&bootstrap.options)?;
    }
    let resolved = bootstrap.resolve()?;
    let config = &resolved.config;
    let has_etcd_data = kvraft_server::holds_etcd_data(&config.data_dir);
    let state = match resolved.check_data_dir()? {
        true if has_etcd_data => "has etcd's data",
        true => "has data",
        false => "is new",
    };
    let member = match resolved.origin {
        _ if has_etcd_data => "the member in etcd's data".to_owned(),
        _ if plan.restores() => "a member of the restored cluster".to_owned(),
        Origin::Data | Origin::Settings => describe_member(config),
        _ => "a new member, whose id the cluster will choose".to_owned(),
    };
    Ok(format!(
        "the configuration is valid: {member}, clients at {}, peers at {}; data directory {} {state}\n\
         when started, this server {plan}\n",
        describe_listen(config.listen_client, &config.listen_client_unix),
        describe_listen(config.listen_peer, &config.listen_peer_unix),
        config.data_dir.display()
    ))
}

fn describe_member(config: &ServerConfig) -> String {
    format!("member {} of cluster {}", id_text(config.member.0), id_text(config.cluster.0))
}

/// Builds the startup configuration. Flags override the `--config` file, or the defaults if no file
/// is given.
fn resolve(args: &ServerArgs) -> Result<Bootstrap> {
    let config_path = args.config.path("server.toml");
    let mut file = match &config_path {
        Some(path) if args.config.config_dir.is_some() => ConfigFile::read_shared(path)?,
        Some(path) => ConfigFile::read(path)?,
        None => default_settings(args),
    };
    overlay!(file, args; member, name, data_dir, listen_client, listen_peer, coord);
    args.settings.apply(&mut file)?;
    file.cluster = args.cluster_id.or(file.cluster);
    file.cluster_token = args.initial_cluster_token.clone().or(file.cluster_token);
    if !args.join.is_empty() {
        file.join = args.join.clone();
        file.join_peers = args.join_peers.clone();
    } else if !args.join_peers.is_empty() {
        file.join_peers.clone_from(&args.join_peers);
    }
    file.learner |= args.learner;
    file.auto_rejoin |= args.auto_rejoin;
    args.tls.apply(&mut file)?;
    if !args.initial_cluster.is_empty() {
        file.join.clear();
        let own_name = if args.member.is_some() { None } else { args.name.as_deref() };
        file.members = group_members(&args.initial_cluster, own_name);
    }
    args.apply_hold(&mut file)?;
    args.tuning.apply(&mut file)?;
    let flags = Flags {
        uses_defaults: config_path.is_none(),
        config_path,
        member: args.member,
        has_cluster: args.cluster_id.is_some() || args.initial_cluster_token.is_some(),
        is_from_etcd: false,
        has_members: !args.initial_cluster.is_empty(),
        has_coord: args.coord.is_some(),
        advertise_peer: args.advertise_peer.clone(),
        advertise_client: args.advertise_client.clone(),
        is_print_only: args.print_config,
    };
    bootstrap(file, flags)
}

/// Completes the settings from the environment, and validates them.
pub(super) fn bootstrap(mut file: ConfigFile, flags: Flags) -> Result<Bootstrap> {
    remove_credentials(&mut file);
    root_password::apply_variables(&mut file.options)?;
    restore_from::check_options(&file.options)?;
    Ok(Bootstrap::with_flags(file, flags)?)
}

/// Removes any password from the addresses that the server dials, because it logs them.
fn remove_credentials(file: &mut ConfigFile) {
    file.join = addresses(&file.join);
    file.join_peers = addresses(&file.join_peers);
    file.coord = file.coord.as_deref().map(without_credentials);
    file.tracing_server = file.tracing_server.as_deref().map(without_credentials);
}

/// The defaults: a single server on etcd's ports.
fn default_settings(args: &ServerArgs) -> ConfigFile {
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let peer = args.listen_peer.unwrap_or_else(|| address(2380));
    let mut file = ConfigFile::alone("kvraft-data".into(), address(2379), peer);
    file.member = args.name.is_none().then_some(1);
    let token_makes_id = args.name.is_some() && args.initial_cluster_token.is_some();
    for member in &mut file.members {
        member.id = (!token_makes_id).then(|| args.member.unwrap_or(1));
        member.name = args.name.clone().unwrap_or_default();
    }
    file
}

/// Parses addresses that are separated by commas. `parse` is used for all but Unix sockets.
fn parse_list(text: &str, parse: fn(&str) -> Result<String, String>) -> Result<String, String> {
    let parse = |it: &str| it.parse::<UnixUrl>().map(String::from).or_else(|_| parse(it.trim()));
    Ok(text.split(',').map(parse).collect::<Result<Vec<_>, _>>()?.join(","))
}

async fn stdin_closed() {
    let mut stdin = tokio::io::stdin();
    let mut buffer = [0; 64];
    // Discard all input. An error counts as end of file.
    while matches!(stdin.read(&mut buffer).await, Ok(size) if size > 0) {}
}

#[cfg(test)]
mod tests;
