//! The servers of one scenario, and the measurement of a script that uses them.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Context, Result};
use kvraft_launcher::without_settings;
use kvraft_ports::free_ports;

use super::table::{FUNCTIONS, Kind, Script};
use crate::bench::setup::{Servers, Setup};
use crate::processes::{Guard, cpu_seconds};
use crate::run::output;

#[derive(Clone, Copy, Debug)]
pub(super) enum System {
    Kvraft,
    Etcd,
}

impl System {
    /// The time until a server has written the changes that it has applied in memory.
    fn settling_time(self) -> Duration {
        match self {
            Self::Kvraft => Duration::from_millis(2200),
            Self::Etcd => Duration::from_millis(200),
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Usage {
    client_seconds: f64,
    /// `None` if the scenario has no servers.
    server_seconds: Option<f64>,
    client_peak_kib: f64,
}

impl Usage {
    pub(super) fn format_times(self) -> String {
        let servers = self.server_seconds.map(|seconds| format!(" + {seconds:.2}"));
        format!("{:.2}{}", self.client_seconds, servers.unwrap_or_default())
    }

    pub(super) fn format_peak(self) -> String {
        format!("{:.0}", self.client_peak_kib / 1_024.0)
    }
}

pub(super) struct Deployment {
    system: System,
    /// The working directory of the scripts.
    folder: PathBuf,
    environment: Vec<(&'static str, OsString)>,
    servers: Option<Servers>,
    /// The coordinator and the tracing server, which count as servers.
    services: Vec<Guard>,
    /// The etcd that the servers follow, which does not count.
    source: Option<Servers>,
}

impl Deployment {
    pub(super) fn start(
        setup: &mut Setup,
        kind: Kind,
        system: System,
        folder: &Path,
        programs: &Path,
    ) -> Result<Self> {
        let inherited = env::var_os("PATH").unwrap_or_default();
        let directories = [fs::canonicalize(programs)?].into_iter();
        let path = env::join_paths(directories.chain(env::split_paths(&inherited)))?;
        let mut deployment = Self {
            system,
            folder: folder.to_owned(),
            environment: vec![("PATH", path)],
            servers: None,
            services: Vec::new(),
            source: None,
        };
        if kind != Kind::None {
            setup.has_tls = kind == Kind::Tls;
            setup.is_single = !matches!(kind, Kind::Coordinated | Kind::Traced);
            let mut servers = deployment.start_servers(setup, kind)?;
            if matches!(kind, Kind::Passwords | Kind::Jwt) {
                servers.cluster.enable_auth()?;
            }
            deployment.set("ENDPOINTS", servers.cluster.endpoints());
            deployment.set("DATA", fs::canonicalize(&servers.cluster.servers[0].data)?);
            deployment.servers = Some(servers);
        }
        Ok(deployment)
    }

    fn start_servers(&mut self, setup: &Setup, kind: Kind) -> Result<Servers> {
        let settings = match kind {
            Kind::None | Kind::Plain | Kind::Tls | Kind::Passwords => Vec::new(),
            Kind::Jwt => {
                let key = self.folder.join("jwt.key");
                output(Command::new("openssl").arg("genrsa").arg("-out").arg(&key))?;
                vec![format!("auth-token=jwt,sign-method=RS256,priv-key={}", key.display())]
            }
            Kind::Audited => vec![format!("audit-log={}/audit.log", self.folder.display())],
            Kind::Coordinated | Kind::Traced => self.start_services(setup, kind)?,
            Kind::Imported => return self.start_import(setup),
        };
        let prefix = match self.system {
            System::Kvraft => "--set=",
            System::Etcd => "--",
        };
        let flags: Vec<_> = settings.iter().map(|setting| format!("{prefix}{setting}")).collect();
        let flags: Vec<_> = flags.iter().map(String::as_str).collect();
        match self.system {
            System::Kvraft => setup.start_kvraft_with(&flags),
            System::Etcd => setup.start_etcd_with(&flags),
        }
    }

    /// Starts the coordinator and any tracing server, and returns the servers' settings for them.
    fn start_services(&mut self, setup: &Setup, kind: Kind) -> Result<Vec<String>> {
        let port = free_ports(3)?;
        let [servers, clients, tracing] = [0, 1, 2].map(|at| format!("127.0.0.1:{}", port + at));
        let kvraft = fs::canonicalize(&setup.kvraft)?;
        let mut settings = vec![format!("coord={servers}")];
        let mut coordinator = Command::new(&kvraft);
        coordinator.args(["coord", "--listen-servers", &servers, "--listen-clients", &clients]);
        if kind == Kind::Traced {
            let mut collector = Command::new(&kvraft);
            collector.args(["tracing-server", "--listen", &tracing]).current_dir(&self.folder);
            self.services.push(Guard::quiet(&mut collector)?);
            coordinator.args(["--tracing-server", &tracing]);
            settings.push(format!("tracing-server={tracing}"));
            self.set("TRACING", tracing);
        }
        self.services.push(Guard::quiet(&mut coordinator)?);
        self.set("COORD", clients);
        Ok(settings)
    }

    fn start_import(&mut self, setup: &Setup) -> Result<Servers> {
        let source = setup.start_etcd()?;
        let snapshot = self.folder.join("etcd.db");
        source.cluster.etcdctl(&["snapshot", "save", &snapshot.to_string_lossy()])?;
        self.set("SOURCE", source.cluster.endpoints());
        self.source = Some(source);
        setup.import(&snapshot)
    }

    fn set(&mut self, name: &'static str, value: impl Into<OsString>) {
        self.environment.push((name, value.into()));
    }

    /// Runs a script for `count` items, and discards its output.
    pub(super) fn run(&self, script: Script, count: u32) -> Result<Usage> {
        let mut command = without_settings("time".as_ref());
        command.args(["--format=%U %S %M", "--output=usage", "bash", "-euc"]);
        command.arg(format!("{FUNCTIONS}\n{{ {}; }} >/dev/null", script.text));
        command.current_dir(&self.folder).envs(self.environment.iter().cloned());
        command.env("COUNT", count.to_string());
        if let Some(servers) = &self.servers {
            servers.cluster.add_credentials(&mut command);
        }
        let before = self.server_seconds()?;
        output(&mut command)?;
        if script.needs_settling {
            thread::sleep(self.system.settling_time());
        }
        let server_seconds = self.server_seconds()? - before;
        let report = fs::read_to_string(self.folder.join("usage"))?;
        let figures = report.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        let [user, system, client_peak_kib] = *figures.as_array().context(report)?;
        Ok(Usage {
            client_seconds: user + system,
            server_seconds: self.servers.is_some().then_some(server_seconds),
            client_peak_kib,
        })
    }

    fn server_seconds(&self) -> Result<f64> {
        let servers = self.servers.iter().flat_map(|servers| servers.cluster.pids());
        servers.chain(self.services.iter().map(Guard::pid)).map(cpu_seconds).sum()
    }
}
