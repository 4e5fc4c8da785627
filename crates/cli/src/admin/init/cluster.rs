//! The cluster's folder on the administrator's machine.

use std::{
    fs::File,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow};
use serde::{Deserialize, Serialize};

use super::{
    authority::{Authority, Scope},
    files::{self, Files, Writer},
    server::{Port, Server, parse_name},
    settings,
};
use crate::common::{
    connection::Connection, tls_args::ClientTls, units::parse_duration, user_args::ClientUser,
};

pub(super) const PLAN_FILE: &str = "cluster.toml";
pub(super) const ADMIN: &str = "admin";
pub(super) const CLIENTS: &str = "clients";

/// The file in an initial member's folder without which `install --new-cluster` fails.
pub(super) const PERMIT_FILE: &str = "new-cluster";

/// The contents of [`PLAN_FILE`]. All other files derive from it and from the CAs.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct Plan {
    pub(super) name: String,
    /// Random, so that clusters with the same name have different tokens.
    pub(super) nonce: u32,
    /// The number of the CAs that issue certificates.
    pub(super) ca: u32,
    /// The number of the CAs that are being replaced, and are still trusted.
    pub(super) old_ca: Option<u32>,
    pub(super) servers: Vec<Server>,
}

impl Plan {
    pub(super) fn token(&self) -> String {
        format!("{}-{:08x}", self.name, self.nonce)
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.servers.iter().map(|it| format!("https://{}", it.address(Port::Client))).collect()
    }
}

/// The arguments of the commands that may contact the cluster.
#[derive(clap::Args, Debug)]
pub(super) struct ClusterArgs {
    /// The cluster's folder
    pub(super) folder: PathBuf,
    /// Timeout for each request to the cluster, including retries
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_duration)]
    pub(super) command_timeout: Duration,
}

pub(super) struct Cluster {
    pub(super) folder: PathBuf,
    pub(super) plan: Plan,
    pub(super) writer: Writer,
    /// Excludes other commands from the folder.
    _lock: File,
}

impl Cluster {
    /// Locks an existing folder, and reads its plan.
    pub(super) fn open(folder: &Path) -> Result<Self> {
        Self::lock(folder, || {
            let path = folder.join(PLAN_FILE);
            let text = files::read_optional(&path)?.with_context(|| {
                format!("{} is not a cluster's folder: it has no {PLAN_FILE}", folder.display())
            })?;
            let invalid = || format!("{} is invalid", path.display());
            let plan: Plan = toml::from_str(&text).with_context(invalid)?;
            parse_name(&plan.name).map_err(|error| anyhow!(error)).with_context(invalid)?;
            Ok(plan)
        })
    }

    /// Locks the folder, and then obtains its plan.
    pub(super) fn lock(folder: &Path, plan: impl FnOnce() -> Result<Plan>) -> Result<Self> {
        let failed = || format!("cannot open {}", folder.display());
        let lock = File::open(folder).with_context(failed)?;
        lock.lock().with_context(failed)?;
        let writer = Writer::new(folder);
        Ok(Self { folder: folder.to_owned(), plan: plan()?, writer, _lock: lock })
    }

    pub(super) fn save_plan(&self) -> Result<()> {
        let text = toml::to_string(&self.plan)?;
        let text = format!("# kvraft keeps this file up to date. Do not edit it.\n{text}");
        self.writer.write(&[(PLAN_FILE.into(), text)])
    }

    pub(super) fn authority(&self, scope: Scope) -> Result<Authority> {
        Authority::load(&self.folder, &self.plan, scope)
    }

    /// Returns new certificates for a server.
    pub(super) fn issue_to_server(&self, server: &Server) -> Result<Files> {
        let mut files = self.authority(Scope::Clients)?.issue_to_server(server)?;
        files.extend(self.authority(Scope::Peers)?.issue_to_server(server)?);
        Ok(files)
    }

    /// Returns the settings of all machines, and new certificates for the servers and for root.
    pub(super) fn machine_files(&self) -> Result<Files> {
        let mut files = settings::of_all_machines(&self.folder, &self.plan)?;
        for server in &self.plan.servers {
            files.extend(self.issue_to_server(server)?);
        }
        files.extend(self.authority(Scope::Clients)?.issue_to_user(Path::new(ADMIN), "root")?);
        Ok(files)
    }

    /// Returns the settings for connecting to all servers as root.
    pub(super) fn connection(&self, timeout: Duration) -> Connection {
        self.connection_to(self.plan.endpoints(), &Path::new(ADMIN).join("ca.crt"), timeout)
    }

    /// As [`Self::connection`], for `endpoints`, and trusting only the CAs in the file `trusted`.
    pub(super) fn connection_to(
        &self,
        endpoints: Vec<String>,
        trusted: &Path,
        timeout: Duration,
    ) -> Connection {
        let of_admin = |name| Some(self.folder.join(ADMIN).join(name));
        let trusted = Some(self.folder.join(trusted));
        let tls = ClientTls::from_files(trusted, of_admin("root.crt"), of_admin("root.key"));
        let timeouts =
            Connection::new(Vec::new(), None, None, Some(timeout), ClientUser::default());
        Connection::secondary(endpoints, tls, ClientUser::default()).or(timeouts)
    }

    /// Records that the cluster has responded, so that its folders can never found a second one.
    pub(super) fn revoke_permits(&self) -> Result<()> {
        let mut folders = self.plan.servers.iter().map(|server| self.folder.join(&server.name));
        folders.try_for_each(|folder| files::remove(&folder.join(PERMIT_FILE)))
    }
}
