//! Runs the copies of a user's command, and restarts them as a supervisor would.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Result;
use futures::future::{join_all, try_join_all};
use tokio::time::sleep;

use crate::{
    cluster::Cluster,
    command::{Ending, Tail, environment::Environment},
    host::CommandProcess,
    options::Options,
};

const RESTART_DELAY: Duration = Duration::from_millis(500);

/// The number of consecutive failures without any fault after which a copy is not restarted.
const FAILURE_COUNT_MAX: usize = 3;

struct Replica {
    number: usize,
    command: Box<dyn CommandProcess>,
    /// The endings after which the copy was restarted.
    restarts: Vec<Ending>,
}

/// The running copies of a command. Without [`Options::replica_count`], there is one, and it is
/// restarted only after a fault has killed it.
pub(crate) struct Replicas<'a> {
    options: &'a Options,
    cluster: &'a Cluster,
    all: Vec<Replica>,
    output: Tail,
}

impl<'a> Replicas<'a> {
    pub(crate) fn start(options: &'a Options, cluster: &'a Cluster) -> Result<Self> {
        let output = Tail::default();
        let start = |number| {
            let command = launch(options, cluster, number, &output)?;
            Ok(Replica { number, command, restarts: Vec::new() })
        };
        let all = (1..=options.replica_count.unwrap_or(1)).map(start).collect::<Result<_>>()?;
        Ok(Self { options, cluster, all, output })
    }

    /// Waits until all copies have succeeded, or one has failed and is not restarted.
    pub(crate) async fn wait(&mut self) -> Result<Ending> {
        let Self { options, cluster, all, output } = self;
        let supervise =
            async |replica: &mut Replica| match replica.supervise(options, cluster, output).await {
                Ok(Ending::Exited { code: 0 }) => Ok(()),
                other => Err(other),
            };
        let ended = try_join_all(all.iter_mut().map(supervise)).await;
        ended.err().unwrap_or(Ok(Ending::Exited { code: 0 }))
    }

    /// The number of restarts, and a description of each distinct cause.
    pub(crate) fn restarts(&self) -> (usize, BTreeSet<String>) {
        let endings = self.all.iter().flat_map(|replica| &replica.restarts);
        let notes = endings.clone().map(|it| format!("a replica {it}, and was restarted"));
        (endings.count(), notes.collect())
    }

    /// Stops all copies, and returns their captured output.
    pub(crate) async fn stop(mut self) -> String {
        join_all(self.all.iter_mut().map(|replica| replica.command.stop())).await;
        self.output.text()
    }
}

impl Replica {
    async fn supervise(
        &mut self,
        options: &Options,
        cluster: &Cluster,
        output: &Tail,
    ) -> Result<Ending> {
        let mut failure_count = 0;
        loop {
            let started_at = cluster.timeline().now();
            let ending = self.command.wait().await?;
            let has_succeeded = ending == Ending::Exited { code: 0 };
            let is_excused =
                has_succeeded || cluster.timeline().last_fault_at() >= Some(started_at);
            failure_count = if is_excused { 0 } else { failure_count + 1 };
            let is_done = (has_succeeded && !options.is_service()) || ending == Ending::Panicked;
            let is_killed =
                cluster.host().kernel().is_some() && matches!(ending, Ending::Signaled { .. });
            let is_supervised = options.replica_count.is_some() || is_killed;
            if !is_supervised || is_done || failure_count == FAILURE_COUNT_MAX {
                return Ok(ending);
            }
            self.command.stop().await;
            sleep(RESTART_DELAY).await;
            self.command = launch(options, cluster, self.number, output)?;
            self.restarts.push(ending);
        }
    }
}

fn launch(
    options: &Options,
    cluster: &Cluster,
    replica: usize,
    output: &Tail,
) -> Result<Box<dyn CommandProcess>> {
    let endpoints = &cluster.endpoints();
    let directory = cluster.scratch_directory();
    let is_replicated = options.replica_count.is_some();
    let environment = Environment { endpoints, directory, replica, is_replicated };
    cluster.host().start_command(&options.command, environment, options.output, output)
}
