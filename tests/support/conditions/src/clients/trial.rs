//! Runs the rows of one cluster through one scenario, in namespaces of its own.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use kvraft_launcher::Guard;
use tokio::time::{Instant, interval, sleep, sleep_until};

use super::{
    admin::{Admin, PASSWORD, enable_passwords},
    cell::{Cell, FAULT, Lease, REPAIR, SHORT_TIMEOUT, WARM_UP},
    program::Program,
    rows::{Access, Endpoints, Row},
    scenario::Scenario,
    service,
};
use crate::{
    cluster::{Cluster, POLL_INTERVAL, WAIT_TIME_MAX},
    effects::hang_syncs,
    network::Network,
};

const LEADER: usize = 0;
const OTHER_FOLLOWER: usize = 1;
const TARGET: usize = 2;

/// The watched prefix of the last write before the fault. A client that resumes at the revision of
/// a progress notification receives that write again.
const BUSY: &str = "busy/";

/// The watched prefix of the last write before the watches. A client that resumes a watch without
/// any event receives that write, or skips the writes in between.
const IDLE: &str = "idle/";

/// The revision after that of the trial's first write.
const FIRST_WATCHED_REVISION: i64 = 3;

/// Divides none of the clients' timeouts, so that no request races with the end of another.
const REQUEST_INTERVAL: Duration = Duration::from_millis(440);

/// The commands that each client repeats, and whether they are patient. The length has no factor in
/// common with a number of endpoints, so a round-robin balancer sends each kind to each member.
const CYCLE: [(&str, bool); 5] =
    [("get", false), ("put", false), ("get", false), ("put", false), ("put", true)];

/// The longest wait for the programs, which all start at once.
const SETUP_TIME_MAX: Duration = Duration::from_secs(180);

/// The time with requests after the recovery.
const TAIL_TIME: Duration = Duration::from_secs(5);

/// The time after the fault without patient writes. Within it, a member's random election timeout
/// decides whether a write is forwarded, and so how it ends.
const DETECTION_TIME: Duration = Duration::from_secs(3);

/// The time before the repair without new requests. It exceeds the servers' request timeout, so the
/// speed of the recovery does not decide how a request ends.
const QUIET_TIME: Duration = Duration::from_secs(8);

/// The time for which patient writes outlast the outage.
const SPARE_TIME: Duration = Duration::from_secs(30);

/// The time for which Node's client rejects requests after a failure. Without this wait, the system
/// that recovers sooner would have more failures afterwards.
const CIRCUIT_BREAKER_TIME: Duration = Duration::from_secs(5);

/// The TTL for clients that can renew a lease during the outage, which is longer.
const SHORT_TTL: Duration = Duration::from_secs(20);

/// The longest wait for the watches after the last request.
const CATCH_UP_TIME: Duration = Duration::from_secs(15);

#[derive(clap::Args)]
pub(crate) struct Trial {
    scenario: Scenario,
    access: Access,
    programs: PathBuf,
}

struct Run {
    /// Keeps the target's disk hanging until it is dropped.
    tracer: Option<Guard>,
    programs: Vec<Program>,
    cluster: Cluster,
    network: Network,
    scenario: Scenario,
    access: Access,
    /// The number of requests that each client has been sent.
    request_count: usize,
}

impl Trial {
    /// Returns the cells of the rows with this access, in their order.
    pub(crate) async fn run(&self, server: &Path, directory: &Path) -> Result<Vec<Cell>> {
        let mut run = Run::form_cluster(self, server, directory).await?;
        let service = service::serve(run.addresses());
        let work = async {
            run.start_programs(&self.programs).await?;
            run.go_through_outage().await?;
            run.collect_cells().await
        };
        let cells = tokio::select! {
            Err(error) = service => Err(error.context("the Service failed")),
            cells = work => cells,
        };
        run.programs.iter().try_for_each(|program| program.save_transcript(directory))?;
        cells
    }
}

impl Run {
    async fn form_cluster(trial: &Trial, server: &Path, directory: &Path) -> Result<Self> {
        let Trial { scenario, access, .. } = *trial;
        let mut cluster = Cluster::new(server, directory, 3).await?;
        let network = Network::new(&mut cluster)?;
        cluster.add_flag("--bcrypt-cost=4");
        // The Helm chart sets this variable too. etcd ignores it.
        for member in &mut cluster.servers {
            member.environment.push(("ETCD_LOAD_BALANCER".into(), service::ADDRESS.into()));
        }
        cluster.start_and_wait(&cluster.indexes()).await?.context("the cluster does not form")?;
        cluster.make_first_leader().await?;
        if access == Access::Password {
            enable_passwords(&cluster.channels[LEADER]).await?;
        }
        let programs = Vec::new();
        Ok(Self { tracer: None, programs, cluster, network, scenario, access, request_count: 0 })
    }

    /// The members' addresses, beginning with the target's.
    fn addresses(&self) -> Vec<String> {
        let address = |index: usize| self.cluster.servers[index].client.clone();
        [TARGET, OTHER_FOLLOWER, LEADER].map(address).into()
    }

    async fn admin(&self, index: usize) -> Result<Admin> {
        Admin::log_in(&self.cluster.channels[index], self.access).await
    }

    async fn await_readiness(&self) -> Result<()> {
        let mut addresses = self.addresses();
        addresses.push(service::ADDRESS.to_owned());
        let deadline = Instant::now() + WAIT_TIME_MAX;
        while join_all(addresses.iter().map(|it| service::is_ready(it))).await.contains(&false) {
            ensure!(Instant::now() < deadline, "a member or the Service is not ready");
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Starts each row's program, with its watches and its lease on the target.
    async fn start_programs(&mut self, file: &Path) -> Result<()> {
        let command_lines: BTreeMap<String, Vec<String>> =
            serde_json::from_slice(&fs::read(file)?)?;
        let target = self.admin(TARGET).await?;
        target.write_below(&[IDLE], "before").await?;
        let member = target.member_id().await?;
        self.await_readiness().await?;
        let addresses = self.addresses();
        for row in self.access.rows() {
            let mut line = command_lines.get(row.client).context(row.client)?.clone();
            line.push(match row.endpoints {
                Endpoints::One => addresses[..1].join(","),
                Endpoints::Two => addresses[..2].join(","),
                Endpoints::Three => addresses.join(","),
                Endpoints::Service => service::ADDRESS.to_owned(),
            });
            line.extend((self.access == Access::Password).then(|| PASSWORD.to_owned()));
            self.programs.push(Program::start(row, &line, &self.cluster.directory)?);
        }
        for prefix in [BUSY, IDLE] {
            self.set_up(|_| format!("watch {prefix} {member}"), &format!("watching {prefix}"))
                .await?;
        }
        let scenario = self.scenario;
        self.set_up(|row| format!("lease {} {member}", ttl(scenario, row).as_secs()), "renewed")
            .await
    }

    /// Sends a command to each program, and waits for its confirmation.
    async fn set_up(&mut self, command: impl Fn(Row) -> String, confirmation: &str) -> Result<()> {
        for program in &mut self.programs {
            program.send(command(program.row)).await?;
        }
        let deadline = Instant::now() + SETUP_TIME_MAX;
        for program in &mut self.programs {
            while !program.has_printed(confirmation) {
                program.check_running()?;
                ensure!(Instant::now() < deadline, "{} does not print {confirmation}", program.row);
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn go_through_outage(&mut self) -> Result<()> {
        let target = self.admin(TARGET).await?;
        let leader = self.admin(LEADER).await?;
        for program in &mut self.programs {
            for command in ["get", "put"] {
                let key = format!("{WARM_UP}{}/{command}", program.row);
                program.send(format!("{command} {key} {}", SHORT_TIMEOUT.as_secs())).await?;
            }
        }
        sleep(SHORT_TIMEOUT).await;
        target.write_below(&[BUSY], "before").await?;
        let term = leader.leading_term().await?;

        self.impose().await?;
        self.programs.iter().for_each(|program| program.note(FAULT.to_owned()));
        if self.scenario.has_quorum() {
            leader.write_below(&[BUSY, IDLE], "during").await?;
        }
        let duration = self.scenario.duration();
        self.send_requests(DETECTION_TIME, SHORT_TIMEOUT).await?;
        self.send_requests(duration - DETECTION_TIME - QUIET_TIME, duration + SPARE_TIME).await?;
        let (probe, ()) =
            tokio::join!(target.put("probe".into(), SHORT_TIMEOUT), sleep(QUIET_TIME));
        ensure!(probe.is_err(), "the fault has no effect");
        if self.scenario.has_quorum() {
            ensure!(leader.leading_term().await? == term, "the healthy members held an election");
        }

        self.programs.iter().for_each(|program| program.note(REPAIR.to_owned()));
        let repaired_at = Instant::now();
        self.tracer = None;
        self.network.repair()?;
        self.cluster.start()?;
        self.await_readiness().await.context("the cluster does not recover")?;
        self.admin(TARGET).await?.write_below(&[BUSY, IDLE], "after").await?;
        sleep_until(repaired_at + CIRCUIT_BREAKER_TIME).await;
        self.send_requests(TAIL_TIME, SHORT_TIMEOUT).await
    }

    async fn impose(&mut self) -> Result<()> {
        match self.scenario {
            Scenario::CutOff => self.network.cut_from_peers(TARGET),
            Scenario::Stalled => {
                self.tracer = Some(hang_syncs(&self.cluster.servers[TARGET]).await?);
                Ok(())
            }
            Scenario::LostQuorum => {
                self.cluster.kill(OTHER_FOLLOWER);
                self.cluster.kill(LEADER);
                Ok(())
            }
            Scenario::Split => {
                self.network.cut_from_peers(TARGET)?;
                self.network.cut_between(LEADER, OTHER_FOLLOWER)
            }
        }
    }

    /// Has each client continue the [`CYCLE`], whether or not earlier requests have ended.
    async fn send_requests(&mut self, duration: Duration, patience: Duration) -> Result<()> {
        let mut ticks = interval(REQUEST_INTERVAL);
        for _ in 0..duration.as_millis() / REQUEST_INTERVAL.as_millis() {
            ticks.tick().await;
            let number = self.request_count;
            self.request_count += 1;
            let (command, is_patient) = CYCLE[number % CYCLE.len()];
            let seconds = if is_patient { patience } else { SHORT_TIMEOUT }.as_secs();
            for program in &mut self.programs {
                program.send(format!("{command} {}/{number} {seconds}", program.row)).await?;
            }
        }
        Ok(())
    }

    /// Waits until all requests have ended, and gives the watches and leases time to catch up.
    async fn collect_cells(&mut self) -> Result<Vec<Cell>> {
        let start = Instant::now();
        // By then, all short requests have ended, and a late write has been applied.
        sleep(SHORT_TIMEOUT).await;
        loop {
            sleep(REQUEST_INTERVAL).await;
            self.programs.iter_mut().try_for_each(Program::check_running)?;
            self.cluster.reap();
            ensure!(self.cluster.exits.is_empty(), "{}", self.cluster.exits.join(", "));
            let time = start.elapsed();
            // A renewal is due within the duration of the outage, as `ttl` explains.
            let is_final = |cell: &Cell| {
                (cell.missed_events == 0 || time > CATCH_UP_TIME)
                    && (cell.lease != Lease::Silent || time > self.scenario.duration())
            };
            match self.read_cells().await {
                Ok(cells) if cells.iter().all(is_final) => {
                    return Ok(cells);
                }
                Err(error) if time > self.scenario.duration() + SPARE_TIME => {
                    return Err(error);
                }
                _ => {}
            }
        }
    }

    async fn read_cells(&self) -> Result<Vec<Cell>> {
        // The store is read last, so that it has every write that a transcript acknowledges.
        let transcripts: Vec<_> =
            self.programs.iter().map(|it| (it.row, it.transcript())).collect();
        let store = self.admin(TARGET).await?.read_all().await?;
        let cells = transcripts.iter().map(|(row, transcript)| {
            Cell::new(transcript, &store, FIRST_WATCHED_REVISION).context(*row)
        });
        cells.collect()
    }
}

/// Returns a TTL that outlasts the outage, unless the client is sure to try a healthy member. The
/// libraries renew after a third of the TTL, so one renewal is still due within the outage.
fn ttl(scenario: Scenario, row: Row) -> Duration {
    let can_renew =
        scenario.has_quorum() && matches!(row.endpoints, Endpoints::Two | Endpoints::Three);
    if can_renew && !row.is_random() { SHORT_TTL } else { scenario.duration() * 5 / 2 }
}
