//! One round of one system. It runs in user, network and mount namespaces of its own.

use std::{ops::Range, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use kvraft_launcher::{Guard, Log};
use tokio::time::sleep;

use super::{
    figures::{Figures, Timeline},
    prober::{Prober, now},
    scenario::{
        Fault::{FullDisk, HangingDisk, Kill, Partition},
        Outage::{
            self, BadMember, FrozenLeader, FullRestart, HangingEndpoint, LostQuorum,
            PartitionedEndpoint, RollingRestart, VanishedLeader,
        },
        Role::Leader,
        Roles,
    },
};
use crate::{
    cluster::{Cluster, POLL_INTERVAL},
    effects::hang_syncs,
    network::Network,
    space,
    table::{Filler, Scope},
};

/// The time between the first renewal of the held leases and the outage. It is fixed, so that both
/// systems have the same time to save a lease.
const LEAD_TIME: Duration = Duration::from_secs(1);

/// The time after which the new client connects in a short outage. It precedes an election timeout.
const EARLY_CONNECTION: Duration = Duration::from_millis(200);

/// The same for a long outage. The members have noticed the outage by then.
const LATE_CONNECTION: Duration = Duration::from_secs(4);

/// The time until an outage is repaired, or for which it is observed at least. etcd cancels
/// `hasleader` watches within it.
const OUTAGE_TIME: Duration = Duration::from_secs(7);

const FULL_RESTART_DOWNTIME: Duration = Duration::from_millis(400);

/// The pause after each step of a rolling restart. It exceeds gRPC's first reconnection delay.
const RESTART_PAUSE: Duration = Duration::from_secs(2);

/// The log messages by which kvraft reports that it is a bad member.
const FAULT_REPORTS: [&str; 3] =
    ["server is stalled", "no leader is reachable", "free disk space is below"];

/// The longest wait for such a message. It leaves time to check the criteria.
const REPORT_TIME_MAX: Duration = Duration::from_secs(5);

struct Round {
    /// Keeps a disk hanging until it is dropped.
    tracer: Option<Guard>,
    cluster: Cluster,
    network: Network,
    outage: Outage,
    roles: Roles,
}

/// Measures one system. An error means that the round is invalid.
pub(crate) async fn trial(
    outage: Outage,
    program: &Path,
    prober: &Path,
    directory: &Path,
) -> Result<Figures> {
    let mut round = Round::start(outage, program, directory).await?;
    let roles = round.roles;
    let mut prober = Prober::start(prober, &round.cluster, outage, roles).await?;
    sleep(LEAD_TIME).await;
    let first_term = round.cluster.term().await;
    let leader = round.cluster.leader().await;
    ensure!(leader == Some(roles.leader), "the leader changed before the outage");

    let timeline = round.run(&mut prober).await?;
    let mut figures = Figures::new(&prober.finish().await?, &timeline)?;

    let cluster = &mut round.cluster;
    if matches!(outage, FrozenLeader) {
        // A frozen member would delay the request for the term.
        cluster.kill(roles.leader);
    }
    // A system that has not recovered fails by its faults, whatever its term.
    if timeline.downtime.is_empty() && figures.faults.is_empty() {
        ensure!(cluster.term().await > first_term, "the outage caused no election");
    }
    cluster.reap();
    figures.faults.append(&mut cluster.exits);
    Ok(figures)
}

impl Round {
    async fn start(outage: Outage, program: &Path, directory: &Path) -> Result<Self> {
        let mut cluster = Cluster::new(program, directory, 3).await?;
        let network = Network::new(&mut cluster)?;
        if matches!(outage, BadMember(FullDisk, _)) {
            space::limit(Filler::OtherFiles(Scope::All), &mut cluster)?;
        }
        cluster.start_and_wait(&cluster.indexes()).await?.context("the cluster does not form")?;
        let leader = cluster.leader().await.context("there is no leader")?;
        let roles = Roles { leader, followers: [(leader + 1) % 3, (leader + 2) % 3] };
        Ok(Self { tracer: None, cluster, network, outage, roles })
    }

    async fn run(&mut self, prober: &mut Prober) -> Result<Timeline> {
        let outage = self.outage;
        let target = &self.cluster.servers[outage.target(self.roles)];
        let endpoint = target.client.clone();
        // This copy reads only the lines from now on.
        let mut log = Log::new(&target.log.path);
        log.open()?;
        self.impose().await?;
        let begin = now();
        let report = async {
            match outage {
                BadMember(Kill, _) => Some(begin),
                BadMember(..) => Some(await_report(&log, begin).await),
                _ => None,
            }
        };
        let actions = async {
            let is_short =
                matches!(outage, BadMember(Kill, _) | FrozenLeader | FullRestart | RollingRestart);
            sleep(if is_short { EARLY_CONNECTION } else { LATE_CONNECTION }).await;
            let connection = prober.connect_new_client().await?;
            let repair = self.conclude(begin).await?;
            anyhow::Ok((connection, repair, now()))
        };
        let (report, times) = tokio::join!(report, actions);
        let (connection, repair, end) = times?;
        Ok(Timeline {
            begin,
            report,
            connection,
            repair,
            end,
            target: endpoint,
            downtime: downtime(outage, begin),
            has_stale_renewals: matches!(
                outage,
                PartitionedEndpoint(_) | BadMember(Partition, Leader)
            ),
        })
    }

    async fn impose(&mut self) -> Result<()> {
        let Roles { leader, followers } = self.roles;
        let target = self.outage.target(self.roles);
        match self.outage {
            BadMember(Kill, _) => self.kill(&[target]),
            BadMember(Partition, _) | PartitionedEndpoint(_) => self.network.cut_from_peers(target),
            BadMember(FullDisk, _) => space::exhaust(&self.cluster.servers[target]),
            BadMember(HangingDisk, _) | HangingEndpoint(_) => {
                self.tracer = Some(hang_syncs(&self.cluster.servers[target]).await?);
                Ok(())
            }
            FrozenLeader => self.cluster.servers[leader].process()?.signal("STOP"),
            VanishedLeader => {
                self.network.cut_from_peers(leader)?;
                self.network.cut_from_clients(leader)
            }
            LostQuorum => self.kill(&[leader, followers[1]]),
            FullRestart => self.kill(&self.cluster.indexes()),
            RollingRestart => Ok(()),
        }
    }

    fn kill(&mut self, indexes: &[usize]) -> Result<()> {
        // All members receive the signal first, because `discard` waits for the exit.
        for index in indexes {
            self.cluster.servers[*index].process()?.signal("KILL")?;
        }
        indexes.iter().for_each(|index| self.cluster.discard(*index));
        Ok(())
    }

    /// Runs the rest of the outage. Returns the time of the repair, if the clients depend on one.
    async fn conclude(&mut self, begin: Duration) -> Result<Option<Duration>> {
        let duration = match self.outage {
            RollingRestart => Duration::ZERO,
            FullRestart => FULL_RESTART_DOWNTIME,
            _ => OUTAGE_TIME,
        };
        sleep((begin + duration).saturating_sub(now())).await;
        let time = now();
        match self.outage {
            BadMember(..) | FrozenLeader => return Ok(None),
            VanishedLeader => return self.network.repair().map(|()| None),
            RollingRestart => return self.restart_in_turn().await.map(|()| None),
            PartitionedEndpoint(_) => self.network.repair()?,
            HangingEndpoint(_) => self.tracer = None,
            LostQuorum | FullRestart => self.cluster.start()?,
        }
        Ok(Some(time))
    }

    async fn restart_in_turn(&mut self) -> Result<()> {
        for index in self.roles.followers.into_iter().chain([self.roles.leader]) {
            self.cluster.stop(index).await?;
            self.cluster.start_and_wait(&[index]).await?.context("a member does not restart")?;
            sleep(RESTART_PAUSE).await;
        }
        Ok(())
    }
}

/// The period in which the target cannot accept a put, if the outage has taken effect.
fn downtime(outage: Outage, begin: Duration) -> Range<Duration> {
    match outage {
        FrozenLeader | RollingRestart => begin..begin,
        FullRestart => begin..begin + FULL_RESTART_DOWNTIME,
        // A member notices a bad disk only when it next writes or measures.
        BadMember(FullDisk | HangingDisk, _) | HangingEndpoint(_) => {
            begin + LATE_CONNECTION..begin + OUTAGE_TIME
        }
        _ => begin..begin + OUTAGE_TIME,
    }
}

/// Returns the time at which a member reports its fault, or `begin` if it reports none in time.
async fn await_report(log: &Log, begin: Duration) -> Duration {
    while now() < begin + REPORT_TIME_MAX {
        let text = log.read();
        if FAULT_REPORTS.iter().any(|report| text.contains(report)) {
            return now();
        }
        sleep(POLL_INTERVAL).await;
    }
    begin
}
