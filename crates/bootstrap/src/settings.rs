//! Resolves and checks the settings of a server, and determines the source of its membership.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use kvraft_base::MemberId;
use kvraft_server::{ConfigFile, ServerConfig, Starter, holds_etcd_data};

use crate::{Error, advertise, identity, plan::Fact};

/// Records which settings came from command-line flags. The member and cluster ids stored in the
/// data directory override default and placeholder ids, but never an id set by a flag.
/// `Flags::default()` treats all settings as coming from a configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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

/// A server's settings, completed from its data directory by
/// [`Bootstrap::resolve`](crate::Bootstrap::resolve).
pub struct Resolved {
    /// The configuration. Its ids mean nothing if a cluster or a coordinator assigns them.
    pub config: ServerConfig,
    /// The source of the initial membership.
    pub origin: Origin,
    /// The settings before their completion, which show the ids that the operator has stated.
    pub(crate) file: ConfigFile,
    pub(crate) flags: Flags,
    /// Whether the settings for joining are those of an interrupted join.
    pub(crate) continues_join: bool,
    /// Whether the data directory permits founding a cluster, although the settings may not.
    pub(crate) is_founding: bool,
}

impl Resolved {
    /// Completes and validates the settings. Disregards an interrupted join.
    pub(crate) fn new(file: ConfigFile, flags: &Flags) -> Result<Self, Error> {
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
        identity::salt(&completed, flags, &origin, stored).apply(&mut completed);
        let path = flags.config_path.as_deref();
        let needs_members = origin == Origin::Settings && completed.members.is_empty();
        let missing = needs_members.then(|| missing_members(&completed, path));
        let config = match completed.resolve() {
            Ok(config) => config,
            Err(error) => {
                return Err(match missing {
                    Some(missing) if identity::is_unknown(&error) => missing,
                    _ => identity::explain(error, path, &file.data_dir, identity),
                });
            }
        };
        let config = advertise::apply(config, flags);
        if let Some(error) = missing
            && config.members.is_empty()
            && !flags.is_print_only
        {
            return Err(error);
        }
        config.validate()?;
        let flags = flags.clone();
        let resolved =
            Self { config, origin, file, flags, continues_join: false, is_founding: false };
        // Report a refusal of `auto-rejoin` now: no option that a program sets later can lift it.
        let plan = resolved.plan();
        if plan.with.contains(&Fact::AutoRejoin) {
            resolved.check_refusal(plan)?;
        }
        Ok(resolved)
    }

    pub(crate) fn starter(&self) -> Starter {
        let mut starter = Starter::new(&self.file, self.config.clone());
        if identity::checks_cluster_at_restart(&self.file, &self.flags) {
            starter.require_configured_cluster(&self.file);
        }
        starter
    }

    /// Formats the configuration as TOML. For a server that will join a cluster, omits the ids that
    /// the cluster assigns. Fails if such a server has no name, since nothing would then identify
    /// it.
    pub fn to_toml(&self) -> Result<String, Error> {
        let mut file = ConfigFile::from(&self.config);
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
