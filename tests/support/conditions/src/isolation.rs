//! Runs trials as child processes, each in namespaces of its own.

use std::{ffi::OsString, fs, path::Path, process::Stdio};

use anyhow::{Context as _, Result, anyhow};
use futures::{StreamExt as _, stream};
use kvraft_harness::isolated;
use kvraft_launcher::Janitor;
use serde::de::DeserializeOwned;
use tokio::process::Command;

use crate::{Options, Servers};

/// The trials of one row.
pub(crate) struct Trials {
    /// The row's name, which is also that of its directory.
    pub(crate) name: String,
    /// The command line of a [`crate::TrialKind`].
    pub(crate) arguments: Vec<OsString>,
}

impl Trials {
    pub(crate) fn new(kind: &str, name: String) -> Self {
        Self { arguments: vec![kind.into(), name.as_str().into()], name }
    }

    pub(crate) fn remove_logs(&self, options: &Options) -> Result<()> {
        let root = options.out.join(&self.name);
        if root.exists() {
            fs::remove_dir_all(&root)?;
        }
        Ok(())
    }

    /// Runs kvraft and etcd side by side, so that they see the same noise, and returns their
    /// figures in that order.
    pub(crate) async fn run_pair<T: DeserializeOwned>(
        &self,
        servers: &Servers,
        directory: &Path,
    ) -> Result<(T, T)> {
        let (kvraft, etcd) = tokio::join!(
            self.spawn("kvraft", &servers.kvraft, directory),
            self.spawn("etcd", &servers.etcd, directory)
        );
        Ok((kvraft.context("kvraft")?, etcd.context("etcd")?))
    }

    async fn spawn<T: DeserializeOwned>(
        &self,
        system: &str,
        program: &Path,
        parent: &Path,
    ) -> Result<T> {
        let directory = std::path::absolute(parent.join(system))?;
        let data = directory.join("data");
        fs::create_dir_all(&data).with_context(|| format!("cannot create {}", data.display()))?;
        let janitor = Janitor::start(Some(&data))?;
        // Linux can divide the CPU between sessions, so that a busy trial does not starve another.
        // The session is also the process group that the janitor kills.
        let trial = isolated(&std::env::current_exe()?);
        let mut command = Command::new("setsid");
        command.arg(trial.get_program()).args(trial.get_args());
        command.args(["trial", system]);
        command.arg(fs::canonicalize(program)?).arg(&directory).args(&self.arguments);
        // Variables such as `HTTP_PROXY` and `RES_OPTIONS` would change how members connect.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn()?;
        let group = child.id().context("the trial has no process id")?;
        janitor.adopt(group);
        let output = child.wait_with_output().await?;
        janitor.kill(group);
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            return Err(anyhow!("{}", error.split_whitespace().collect::<Vec<_>>().join(" ")));
        }
        fs::write(directory.join("figures.json"), &output.stdout)?;
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

/// Runs each row `round_count` times, and returns its pairs of figures, or the error of an invalid
/// round. The rows take turns, so that a busy period of the machine affects few rounds of each.
pub(crate) async fn run_rounds<T: DeserializeOwned>(
    rows: &[Trials],
    round_count: usize,
    options: &Options,
) -> Result<Vec<Result<Vec<(T, T)>>>> {
    rows.iter().try_for_each(|row| row.remove_logs(options))?;
    let rounds = (1..=round_count).flat_map(|round| (0..rows.len()).map(move |row| (row, round)));
    let results = stream::iter(rounds).map(async |(index, round)| {
        let row = &rows[index];
        let directory = options.out.join(&row.name).join(format!("round-{round}"));
        let pair = row.run_pair(&options.servers, &directory).await;
        eprintln!("{}: round {round} of {round_count}", row.name);
        (index, pair.with_context(|| format!("round {round}")))
    });
    let mut results = results.buffer_unordered(options.jobs.get());
    let mut pairs: Vec<Vec<_>> = rows.iter().map(|_| Vec::new()).collect();
    while let Some((index, pair)) = results.next().await {
        pairs[index].push(pair);
    }
    Ok(pairs.into_iter().map(|row| row.into_iter().collect()).collect())
}
