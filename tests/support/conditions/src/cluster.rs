//! A cluster behind link proxies. kvraft runs under the name `etcd`, so both get the same flags.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail};
use futures::future::{join_all, try_join_all};
use kvraft_chaos::Links;
use kvraft_harness::deref_to_field;
use kvraft_launcher::{Member, Program};
use kvraft_proto::etcdserverpb::{
    MoveLeaderRequest, StatusRequest, StatusResponse, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::readiness::await_read;

/// The timeout of a request. It exceeds the servers' own.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest wait for a cluster to form, or for a member to catch up or to resume.
pub(crate) const WAIT_TIME_MAX: Duration = Duration::from_secs(60);

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The process id of each running member, by its number from 1. An id is removed before its process
/// is reaped, so signals that are sent under the lock cannot reach another process.
pub(crate) type Pids = Arc<Mutex<BTreeMap<u64, u32>>>;

/// The processes, to which it dereferences, their proxies and a connection to each.
pub(crate) struct Cluster {
    processes: kvraft_launcher::Cluster,
    /// The directory for logs.
    pub(crate) directory: PathBuf,
    /// A connection to each member. Requests bypass the proxies.
    pub(crate) channels: Vec<Channel>,
    pub(crate) links: Links,
    pub(crate) pids: Pids,
    /// Descriptions of the members that exited on their own.
    pub(crate) exits: Vec<String>,
}

deref_to_field!(Cluster, processes: kvraft_launcher::Cluster);

impl Cluster {
    /// Prepares the members without starting them.
    pub(crate) async fn new(program: &Path, directory: &Path, count: u16) -> Result<Self> {
        let alias = directory.join("data/etcd");
        std::os::unix::fs::symlink(program, &alias)?;
        let names = (1..=count).map(|number| format!("m{number}"));
        let first_port = kvraft_ports::free_ports(2 * count)?;
        let program = Program::Etcd(alias);
        let mut processes =
            kvraft_launcher::Cluster::new(&program, directory, names, first_port, WAIT_TIME_MAX)?;
        let members = &mut processes.servers;
        let peers = members.iter().map(|it| it.peer.parse()).collect::<Result<Vec<_>, _>>()?;
        let pids = Pids::default();
        let shared = Arc::clone(&pids);
        let (links, proxies) = Links::between_peers(&peers, move || shared.lock().clone()).await?;
        let mut channels = Vec::new();
        for (member, proxy) in members.iter_mut().zip(proxies) {
            member.advertised_peer = Some(proxy.to_string());
            member.data = directory.join("data").join(&member.name).join("store");
            fs::create_dir(volume(member))?;
            channels.push(Endpoint::new(format!("http://{}", member.client))?.connect_lazy());
        }
        Ok(Self {
            processes,
            directory: directory.into(),
            channels,
            links,
            pids,
            exits: Vec::new(),
        })
    }

    pub(crate) fn indexes(&self) -> Vec<usize> {
        (0..self.servers.len()).collect()
    }

    /// Starts the members that are not running.
    pub(crate) fn start(&mut self) -> Result<()> {
        self.reap();
        let mut pids = self.pids.lock();
        for index in self.indexes() {
            if self.processes.pid(index).is_err() {
                self.processes.start_founder(index, &[])?;
                pids.insert(index as u64 + 1, self.processes.pid(index)?);
            }
        }
        Ok(())
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.reap();
        self.discard(index);
    }

    /// Kills a member, and does not record it as an exit if it is already dead.
    pub(crate) fn discard(&mut self, index: usize) {
        self.pids.lock().remove(&(index as u64 + 1));
        self.processes.kill(index);
    }

    /// Stops a member with SIGTERM, and waits until it has exited.
    pub(crate) async fn stop(&mut self, index: usize) -> Result<()> {
        let member = &mut self.processes.servers[index];
        let deadline = Instant::now() + WAIT_TIME_MAX;
        member.process()?.signal("TERM")?;
        while Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            let mut pids = self.pids.lock();
            if member.reap().is_some() {
                pids.remove(&(index as u64 + 1));
                return Ok(());
            }
        }
        bail!("{} does not exit after SIGTERM", member.name)
    }

    /// Records the members that have exited.
    pub(crate) fn reap(&mut self) {
        let mut pids = self.pids.lock();
        for (number, member) in (1..).zip(&mut self.processes.servers) {
            if let Some(status) = member.reap() {
                pids.remove(&number);
                self.exits.push(format!("{} exited ({status})", member.name));
            }
        }
    }

    pub(crate) fn running(&mut self) -> Vec<usize> {
        self.reap();
        self.indexes().into_iter().filter(|it| self.servers[*it].process().is_ok()).collect()
    }

    /// Repeats `attempt` until it succeeds, a member is down, or [`WAIT_TIME_MAX`] has passed.
    pub(crate) async fn retry<T>(
        &mut self,
        attempt: impl AsyncFn(&Self) -> Result<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + WAIT_TIME_MAX;
        loop {
            match attempt(self).await {
                Ok(value) => return Ok(value),
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(error) if self.running() != self.indexes() => {
                    return Err(error.context("a member has exited"));
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Starts the members that are not running, and returns the time until each of `indexes` has
    /// served a linearizable read.
    pub(crate) async fn start_and_wait(&mut self, indexes: &[usize]) -> Result<Result<Duration>> {
        let start = Instant::now();
        self.start()?;
        let addresses: Vec<_> = indexes.iter().map(|it| self.servers[*it].client.clone()).collect();
        let reads = try_join_all(addresses.iter().map(|address| await_read(address, start)));
        let exit = async {
            while self.running() == self.indexes() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let channels = tokio::select! {
            channels = reads => channels,
            () = exit => Err(anyhow!("a member has exited")),
        };
        let time = start.elapsed();
        Ok(channels.map(|channels| {
            // The load needs these connections if idle clients later use up a member's open files.
            for (index, channel) in indexes.iter().zip(channels) {
                self.channels[*index] = channel;
            }
            time
        }))
    }

    pub(crate) fn kv(&self, index: usize) -> KvClient<Channel> {
        KvClient::new(self.channels[index].clone())
    }

    pub(crate) fn maintenance(&self, index: usize) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channels[index].clone())
    }

    async fn statuses(&self) -> Vec<Option<StatusResponse>> {
        let status =
            async |index| call(self.maintenance(index).status(StatusRequest {})).await.ok();
        join_all(self.indexes().into_iter().map(status)).await
    }

    /// The highest term that a member reports.
    pub(crate) async fn term(&self) -> Option<u64> {
        self.statuses().await.into_iter().flatten().map(|status| status.raft_term).max()
    }

    pub(crate) async fn leader(&self) -> Option<usize> {
        leader(&self.statuses().await)
    }

    pub(crate) async fn followers(&self) -> Vec<usize> {
        let leader = self.leader().await;
        self.indexes().into_iter().filter(|index| Some(*index) != leader).collect()
    }

    /// Transfers the leadership to the first member.
    pub(crate) async fn make_first_leader(&mut self) -> Result<()> {
        let transfer = async |cluster: &Self| {
            let statuses = cluster.statuses().await;
            let leader = leader(&statuses).context("there is no leader")?;
            if leader == 0 {
                return Ok(());
            }
            let header = statuses[0].as_ref().and_then(|status| status.header.as_ref());
            let target_id = header.context("the member does not respond")?.member_id;
            call(cluster.maintenance(leader).move_leader(MoveLeaderRequest { target_id })).await?;
            bail!("the member does not keep the leadership")
        };
        self.retry(transfer).await.context("cannot make m1 the leader")
    }
}

/// The parent of a member's data directory, on which a small disk may be mounted.
pub(crate) fn volume(member: &Member) -> &Path {
    member.data.parent().expect("`Cluster::new` sets a nested path")
}

fn leader(statuses: &[Option<StatusResponse>]) -> Option<usize> {
    let term = |(index, status): (usize, &Option<StatusResponse>)| {
        let status = status.as_ref()?;
        (status.header.as_ref()?.member_id == status.leader).then_some((status.raft_term, index))
    };
    statuses.iter().enumerate().filter_map(term).max().map(|(_, index)| index)
}

/// Waits for a response, for at most [`REQUEST_TIMEOUT`].
pub(crate) async fn call<T>(
    request: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T> {
    call_within(REQUEST_TIMEOUT, request).await
}

pub(crate) async fn call_within<T>(
    time: Duration,
    request: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T> {
    let response = timeout(time, request).await.map_err(|_| anyhow!("no response in {time:?}"))?;
    Ok(response.map_err(|status| anyhow!("{}", status.message()))?.into_inner())
}
