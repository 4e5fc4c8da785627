//! Resolves and checks the settings of a server, and determines the source of its membership.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use kvraft_base::{MemberId, id_text};
use kvraft_server::{
    ConfigError, ConfigFile, PendingJoin, ServerConfig, ServerOptions, StartError, check_layout,
    holds_etcd_data,
};

use crate::{
    Error, Login, advertise,
    data_dir::{refuse_folder_above, refuse_folder_above_flat},
    founding, identity,
    plan::Fact,
};

/// Records which settings came from command-line flags. The member and cluster ids stored in the
/// data directory override default and placeholder ids, but never an id set by a flag.
/// `Flags::default()` treats all settings as coming from a configuration file.
#[derive(Clone, Debug, Default)]
pub struct Flags {
    /// Whether there is no configuration file, so that the flags were applied to the single-server
    /// defaults.
    pub uses_defaults: bool,
    /// The configuration file, for messages.
    pub config_path: Option<PathBuf>,
    /// The member id, if a flag sets it.
    pub member: Option<u64>,
    /// Whether a flag sets the cluster id or token.
    pub has_cluster: bool,
    /// Whether the flags were translated from etcd's, whose token applies only to a new cluster.
    pub is_from_etcd: bool,
    /// Whether a flag sets the member list.
    pub has_members: bool,
    /// Whether a flag sets the coordinator.
    pub has_coord: bool,
    /// Advertised peer addresses, separated by commas. They replace those in the member list.
    pub advertise_peer: Option<String>,
    /// Advertised client addresses, separated by commas. They replace those in the member list.
    pub advertise_client: Option<String>,
    /// Whether the configuration will only be printed, not run. A missing member list is then
    /// allowed.
    pub is_print_only: bool,
}

/// The source of a server's initial membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The existing data directory.
    Data,
    /// The configuration of a new server.
    Settings,
    /// The running cluster that a new server joins.
    Cluster,
    /// A coordinator assigns the new server's membership. Holds the member id to request, if any.
    Coordinator(Option<MemberId>),
}

/// The last step that a [`Bootstrap`] has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Resolved,
    /// The server has restored the backup, or has found its own cluster instead.
    RestoreEnded,
    Joined,
}

/// A server whose settings are resolved, and which has not started yet.
pub struct Bootstrap {
    pub(crate) config: ServerConfig,
    pub(crate) origin: Origin,
    /// The unresolved settings, kept because `config` lacks `join`, `join-peers` and `learner`.
    pub(crate) file: ConfigFile,
    pub(crate) flags: Flags,
    pub(crate) stage: Stage,
    /// The settings as they were given, if `file` has those of an interrupted join instead.
    pub(crate) overridden: Option<ConfigFile>,
    /// The options of the settings, to detect a program that discards them.
    pub(crate) given_options: ServerOptions,
    /// Credentials for joining a cluster.
    pub login: Login,
    /// The further options. Initially they are those of the [`ConfigFile`], so change them in
    /// place. A start fails if one of those is back at its default.
    pub options: ServerOptions,
}

impl Bootstrap {
    /// Completes the settings from the data directory, and validates them.
    ///
    /// # Errors
    /// [`Error::Settings`], or [`Error::DataDir`] if ids are needed from an unreadable directory.
    pub fn new(file: ConfigFile) -> Result<Self, Error> {
        Self::with_flags(file, &Flags::default())
    }

    /// As [`Self::new`], for settings to which command-line flags have been applied.
    pub fn with_flags(mut file: ConfigFile, flags: &Flags) -> Result<Self, Error> {
        let options = std::mem::take(&mut file.options);
        let data_dir = &file.data_dir;
        let is_new = matches!(kvraft_server::read_identity(data_dir), Ok(None))
            && !holds_etcd_data(data_dir);
        // Such a server founds a cluster only if all the listed members are empty.
        let asks_peers = file.auto_rejoin && file.members.len() > 1;
        if is_new && file.join.is_empty() && !asks_peers {
            let mut joining = file.clone();
            let is_pending = PendingJoin::of(data_dir).apply(&mut joining);
            if is_pending.map_err(|error| Error::in_data_dir(error.into(), data_dir))? {
                let resolved = Self::resolve(joining, flags)?;
                return Ok(Self { overridden: Some(file), ..resolved }.with_options(options));
            }
        }
        Ok(Self::resolve(file, flags)?.with_options(options))
    }

    fn with_options(self, options: ServerOptions) -> Self {
        Self { given_options: options.clone(), options, ..self }
    }

    /// As [`Self::with_flags`], for a `file` without options. Disregards an interrupted join.
    pub(crate) fn resolve(file: ConfigFile, flags: &Flags) -> Result<Self, Error> {
        // Treat an unreadable data directory as one with data, not as a new server's. The read
        // error is reported at startup.
        let identity = kvraft_server::read_identity(&file.data_dir);
        let origin = match &identity {
            _ if holds_etcd_data(&file.data_dir) => Origin::Data,
            Ok(None) if !file.join.is_empty() => Origin::Cluster,
            Ok(None) if identity::uses_coordinator(&file, flags) => {
                // Ask the coordinator for a specific member id only if a flag or the configuration
                // file sets one. The default id is not requested.
                let configured = if flags.uses_defaults { None } else { file.member };
                let wanted = flags.member.or(configured);
                Origin::Coordinator(wanted.map(MemberId))
            }
            Ok(None) => Origin::Settings,
            _ => Origin::Data,
        };
        let stored = identity.as_ref().ok().and_then(Option::as_ref);
        let mut completed = file.clone();
        identity::complete(&mut completed, flags, stored);
        founding::salt(&completed, flags, &origin, stored).apply(&mut completed);
        let path = flags.config_path.as_deref();
        let needs_members = origin == Origin::Settings && completed.members.is_empty();
        let missing = needs_members.then(|| missing_members(&completed, path));
        let mut config = match completed.resolve() {
            Ok(config) => config,
            Err(error) => {
                return Err(match missing {
                    Some(missing) if is_identity_unknown(&error) => missing,
                    _ => identity::explain(error, path, &file.data_dir, identity),
                });
            }
        };
        advertise::apply(&mut config, flags.advertise_peer.clone(), flags.advertise_client.clone());
        if let Some(error) = missing
            && config.members.is_empty()
            && !flags.is_print_only
        {
            return Err(error);
        }
        config.validate()?;
        let bootstrap = Self {
            config,
            origin,
            file,
            flags: flags.clone(),
            stage: Stage::Resolved,
            overridden: None,
            given_options: ServerOptions::default(),
            login: Login::default(),
            options: ServerOptions::default(),
        };
        // No option can lift a refusal of `auto-rejoin`, so report it before the options are set.
        let plan = bootstrap.plan();
        if plan.with.contains(&Fact::AutoRejoin) {
            bootstrap.check_refusal(plan)?;
        }
        Ok(bootstrap)
    }

    /// The configuration. Its ids are placeholders until a cluster or coordinator assigns them.
    #[must_use]
    pub fn config(&self) -> &ServerConfig {
        &self.config
    }

    /// The source of the initial membership.
    #[must_use]
    pub fn origin(&self) -> &Origin {
        &self.origin
    }

    /// Formats the configuration as TOML. For a server that will join a cluster, omits the ids that
    /// the cluster assigns. Fails if such a server has no name, since nothing would then identify
    /// it.
    pub fn to_toml(&self) -> Result<String, Error> {
        let options = self.options.clone();
        let mut file = ConfigFile { options, ..ConfigFile::from(&self.config) };
        if self.origin == Origin::Cluster || self.config.auto_rejoin {
            file.join_peers.clone_from(&self.file.join_peers);
        }
        if self.origin == Origin::Cluster {
            file.join.clone_from(&self.file.join);
            file.cluster_token.clone_from(&self.file.cluster_token);
            file.learner = self.file.learner;
            file.cluster = None;
            let placeholder = file.member.take();
            if let Some(own) = file.members.iter_mut().find(|member| member.id == placeholder) {
                if own.name.is_empty() {
                    let error = anyhow!("--print-config needs --name for a server that joins");
                    return Err(Error::Settings(error));
                }
                own.id = None;
                file.name = Some(own.name.clone());
            }
        }
        Ok(file.to_toml())
    }

    /// Checks the sockets, certificates, keys and password that the settings name.
    pub fn check_files(&self) -> Result<(), Error> {
        kvraft_server::check_socket_paths(&self.config)?;
        kvraft_server::check_tls(&self.config)?;
        kvraft_server::check_root_password(&self.config, &self.options)?;
        Ok(kvraft_server::check_tokens(&self.config)?)
    }

    /// Checks that the data directory has the configured ids, or that it can be initialized.
    /// Returns whether it has data. With `auto-rejoin`, damaged data is not an error.
    pub fn check_data_dir(&self) -> Result<bool, Error> {
        let ServerConfig { member, cluster, data_dir, .. } = &self.config;
        let layout = check_layout(data_dir, &self.options);
        layout.map_err(|error| Error::in_data_dir(error, data_dir))?;
        if holds_etcd_data(data_dir) {
            return Ok(true);
        }
        let stored = kvraft_server::read_identity(data_dir);
        if self.config.auto_rejoin && stored.as_ref().is_err_and(StartError::is_data_unusable) {
            return Ok(true);
        }
        let Some(stored) = stored.map_err(|error| Error::in_data_dir(error, data_dir))? else {
            let checked = if self.options.member_directory {
                refuse_folder_above_flat(data_dir)
            } else {
                refuse_folder_above(data_dir)
            };
            checked.map_err(Error::Settings)?;
            if self.origin == Origin::Settings {
                self.config.first_members()?;
            }
            return Ok(false);
        };
        if (stored.member, stored.cluster) == (*member, *cluster) {
            return Ok(true);
        }
        let cause = if stored.cluster == *cluster {
            "name or member"
        } else if self.file.cluster.is_some() {
            "cluster"
        } else {
            "cluster-token"
        };
        Err(Error::IdentityMismatch(format!(
            "data directory {} belongs to member {} of cluster {}, but the settings specify member \
             {} of cluster {}. Check data-dir and {cause}. If the directory is correct, you can \
             also use its stored ids and members: leave out member, cluster, cluster-token and \
             members, or the flags --member, --cluster-id, --initial-cluster-token and \
             --initial-cluster",
            data_dir.display(),
            id_text(stored.member.0),
            id_text(stored.cluster.0),
            id_text(member.0),
            id_text(cluster.0)
        )))
    }
}

/// Whether the settings fail to identify this server.
pub(crate) fn is_identity_unknown(error: &ConfigError) -> bool {
    matches!(error, ConfigError::WhoAmI | ConfigError::NoSuchName { .. })
}

/// The error for a new server without `members`. Such a server must not default to a cluster of
/// one: it could be a member that joined earlier, and whose data volume is not mounted.
fn missing_members(file: &ConfigFile, path: Option<&Path>) -> Error {
    let path = path.map(|path| format!("{}: ", path.display())).unwrap_or_default();
    let id = file.member.unwrap_or(1);
    let peer = file.listen_peer;
    let data_dir = file.data_dir.display();
    let member = if file.member.is_none() { "    member = 1\n" } else { "" };
    Error::Settings(anyhow!(
        "{path}`members` is missing, and a new server needs it. For a cluster of one, add:\n\
         {member}    members = [{{ id = {id}, peer = \"{peer}\" }}]\n\
         To join a running cluster, set `join` instead. If this server has run before, note that \
         data directory {data_dir} is empty: is a volume not mounted?"
    ))
}
