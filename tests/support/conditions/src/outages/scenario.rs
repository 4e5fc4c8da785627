//! The outages, and one round of one system. It runs in a network namespace of its own.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use tokio::time::sleep;

use self::Outage::{
    FrozenLeader, FullRestart, KilledLeader, LostQuorum, PartitionedFollower, PartitionedLeader,
    RollingRestart,
};
use super::{
    figures::{Figures, Timeline},
    prober::{Prober, now},
};
use crate::cluster::Cluster;

pub(crate) const OUTAGES: [Outage; 7] = [
    KilledLeader,
    FrozenLeader,
    PartitionedLeader,
    PartitionedFollower,
    LostQuorum,
    FullRestart,
    RollingRestart,
];

/// The time between the first renewal of the held leases and the outage. It is fixed, so that both
/// systems have the same time to save a lease.
const LEAD_TIME: Duration = Duration::from_secs(1);

/// The time after which the new client connects in a short outage. It precedes an election timeout.
const EARLY_CONNECTION: Duration = Duration::from_millis(200);

/// The same for a long outage. The members have noticed by then that they have no leader.
const LATE_CONNECTION: Duration = Duration::from_secs(4);

/// The duration of a partition or a lost quorum. etcd cancels `hasleader` watches within it.
const LONG_OUTAGE_TIME: Duration = Duration::from_secs(7);

const FULL_RESTART_DOWNTIME: Duration = Duration::from_millis(400);

/// The pause after each step of a rolling restart. It exceeds gRPC's first reconnection delay.
const RESTART_PAUSE: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Outage {
    KilledLeader,
    FrozenLeader,
    PartitionedLeader,
    PartitionedFollower,
    /// The leader and one follower are killed.
    LostQuorum,
    FullRestart,
    RollingRestart,
}

/// The members' indexes, by their role before the outage.
#[derive(Clone, Copy)]
struct Roles {
    leader: usize,
    followers: [usize; 2],
}

impl Outage {
    pub(crate) fn label(self) -> &'static str {
        match self {
            KilledLeader => "killed leader",
            FrozenLeader => "frozen leader",
            PartitionedLeader => "partitioned leader",
            PartitionedFollower => "partitioned follower",
            LostQuorum => "lost quorum",
            FullRestart => "full restart",
            RollingRestart => "rolling restart",
        }
    }

    pub(crate) fn name(self) -> String {
        format!("outage-{}", self.label().replace(' ', "-"))
    }

    /// The members that the clients use. The client's load balancer assigns a stream to an
    /// arbitrary one, so the outage must be alike on all, or else chance would decide the result.
    fn endpoints(self, Roles { leader, followers }: Roles) -> Vec<usize> {
        match self {
            KilledLeader | FullRestart | RollingRestart => vec![0, 1, 2],
            FrozenLeader => followers.to_vec(),
            PartitionedLeader => vec![leader],
            PartitionedFollower | LostQuorum => vec![followers[0]],
        }
    }
}

/// Measures one system. An error means that the round is invalid.
pub(crate) async fn trial(
    outage: Outage,
    program: &Path,
    prober: &Path,
    directory: &Path,
) -> Result<Figures> {
    let mut cluster = Cluster::new(program, directory, 3).await?;
    if !matches!(outage, PartitionedLeader | PartitionedFollower) {
        // A proxy accepts connections for a dead member, and so would hide the refusal from peers.
        cluster.members.iter_mut().for_each(|member| member.advertised_peer = None);
    }
    cluster.start_and_wait(&cluster.indexes()).await?.context("the cluster does not form")?;
    let leader = cluster.leader().await.context("there is no leader")?;
    let roles = Roles { leader, followers: [(leader + 1) % 3, (leader + 2) % 3] };
    let mut prober = Prober::start(prober, &cluster, &outage.endpoints(roles)).await?;
    sleep(LEAD_TIME).await;
    let first_term = cluster.term().await;
    ensure!(cluster.leader().await == Some(leader), "the leader changed before the outage");

    let begin = begin(outage, roles, &mut cluster)?;
    let is_long = matches!(outage, PartitionedLeader | PartitionedFollower | LostQuorum);
    sleep(if is_long { LATE_CONNECTION } else { EARLY_CONNECTION }).await;
    let connection = prober.connect_new_client().await?;
    let repair = repair(outage, roles, begin, &mut cluster).await?;
    let timeline = Timeline { begin, connection, repair, end: now() };
    let mut figures = Figures::new(&prober.finish().await?, &timeline)?;

    if matches!(outage, FrozenLeader) {
        // A frozen member would delay the request for the term.
        cluster.kill(leader);
    }
    // A system that has not recovered fails by its faults, whatever its term.
    if !matches!(outage, PartitionedFollower) && figures.faults.is_empty() {
        ensure!(cluster.term().await > first_term, "the outage caused no election");
    }
    cluster.reap();
    figures.faults.append(&mut cluster.exits);
    Ok(figures)
}

/// Imposes the outage, and returns the time from which it is in effect.
fn begin(outage: Outage, roles: Roles, cluster: &mut Cluster) -> Result<Duration> {
    let Roles { leader, followers } = roles;
    let mut victims = Vec::new();
    match outage {
        KilledLeader => victims.push(leader),
        LostQuorum => victims.extend([leader, followers[1]]),
        FullRestart => victims.extend(cluster.indexes()),
        FrozenLeader => cluster.members[leader].process()?.signal("STOP")?,
        PartitionedLeader => cluster.links.isolate_peer(leader as u64 + 1),
        PartitionedFollower => cluster.links.isolate_peer(followers[0] as u64 + 1),
        RollingRestart => {}
    }
    // All victims receive the signal first, because `discard` waits for the exit.
    for index in &victims {
        cluster.members[*index].process()?.signal("KILL")?;
    }
    victims.into_iter().for_each(|index| cluster.discard(index));
    Ok(now())
}

/// Runs the rest of the outage. Returns the time of the repair, if the clients depend on one.
async fn repair(
    outage: Outage,
    roles: Roles,
    begin: Duration,
    cluster: &mut Cluster,
) -> Result<Option<Duration>> {
    let wait_until = async |offset: Duration| {
        sleep((begin + offset).saturating_sub(now())).await;
        now()
    };
    match outage {
        KilledLeader | FrozenLeader => Ok(None),
        PartitionedLeader | PartitionedFollower => {
            let time = wait_until(LONG_OUTAGE_TIME).await;
            cluster.links.repair();
            Ok(Some(time))
        }
        LostQuorum | FullRestart => {
            let is_full = matches!(outage, FullRestart);
            let downtime = if is_full { FULL_RESTART_DOWNTIME } else { LONG_OUTAGE_TIME };
            let time = wait_until(downtime).await;
            cluster.start()?;
            Ok(Some(time))
        }
        RollingRestart => {
            for index in roles.followers.into_iter().chain([roles.leader]) {
                cluster.stop(index).await?;
                cluster.start_and_wait(&[index]).await?.context("a member does not restart")?;
                sleep(RESTART_PAUSE).await;
            }
            Ok(None)
        }
    }
}
