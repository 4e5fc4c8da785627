//! The peer port of a server that waits to adopt etcd's data, to restore a backup or to rejoin.
//!
//! A waiting server reports its state in place of a member list, and sends its files to a voter
//! that asks for them. It refuses every other greeting.

use std::{collections::BTreeSet, sync::Arc};

use kvraft_base::{Disk as _, MemberId, Members};
use kvraft_replica::startup::{EtcdData, InboundPeers, RestoreReport};
use tokio::{sync::watch, task::JoinSet};

use super::{
    PeerTls,
    accept::{AcceptError, read_hello, send_response},
    dial::Socket,
    frame::{FEATURE_FETCH, FEATURE_PROCESS, Hello, HelloResponse},
    process::ProcessInfo,
    transfer::Transfer,
};
use crate::{
    disk::{RealDisk, etcd::EtcdDirectory},
    net::listener::{self, Listener, Port, RejectionLog, Remote},
    observe::logs::hex,
    os::wall_ms,
};

const CONNECTION_COUNT_MAX: usize = 64;

/// The maximum number of callers' addresses that a rejoining server records.
const CALLER_COUNT_MAX: usize = 64;

/// The state that a waiting server offers to its peers.
#[derive(Clone)]
pub(crate) enum Standby {
    Adopting(Arc<EtcdDirectory>, watch::Receiver<EtcdData>),
    Restoring(watch::Sender<RestoreState>),
    /// Reports only its incarnation, and records the addresses of the servers that greet it.
    Rejoining {
        incarnation: u64,
        member_addresses: Vec<String>,
        callers: watch::Sender<BTreeSet<String>>,
    },
}

/// The state that a restoring server shares with its peer port.
#[derive(Clone)]
pub(crate) struct RestoreState {
    pub(crate) report: RestoreReport,
    /// The members that may fetch the copy.
    pub(crate) members: Members,
    /// The folder of the reported copy. A handle never leads to the files of a later copy.
    pub(crate) files: Option<RealDisk>,
    pub(crate) inbound: InboundPeers,
}

impl RestoreState {
    /// The report, with the current time.
    pub(crate) fn current_report(&self) -> RestoreReport {
        RestoreReport { wall_ms: wall_ms(), ..self.report }
    }
}

impl Standby {
    /// Serves until the future is dropped.
    pub(crate) async fn serve(self, ports: Vec<Port>, tls: Option<Arc<PeerTls>>) {
        let mut listener = Listener::new(ports, "peers");
        let rejections = Arc::new(RejectionLog::new("peer"));
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(ended) = connections.join_next() => if let Ok(Err(error)) = ended {
                    tracing::debug!("peer connection failed: {error:#}");
                },
                (stream, from) = listener.accept(), if connections.len() < CONNECTION_COUNT_MAX => {
                    let log = Arc::clone(&rejections);
                    connections.spawn(self.clone().respond(stream, from, tls.clone(), log));
                }
            }
        }
    }

    /// The peer addresses of the members that this server knows so far.
    fn member_addresses(&self) -> Vec<String> {
        let of = |members: &Members| {
            let infos = members.ids().into_iter().filter_map(|id| members.info(id));
            infos.flat_map(|info| info.peer_addresses.clone()).collect()
        };
        match self {
            Self::Adopting(_, data) => data.borrow().members.as_ref().map(of).unwrap_or_default(),
            Self::Restoring(state) => of(&state.borrow().members),
            Self::Rejoining { member_addresses, .. } => member_addresses.clone(),
        }
    }

    async fn respond(
        self,
        stream: listener::Socket,
        source: Remote,
        tls: Option<Arc<PeerTls>>,
        rejections: Arc<RejectionLog>,
    ) -> anyhow::Result<()> {
        let members = self.member_addresses();
        let greeted = read_hello(tls.as_deref(), stream, source, &members, None).await;
        if let Err(error @ AcceptError::Refused(_)) = &greeted {
            rejections.log(source, error);
        }
        let (socket, hello) = greeted?;
        match self {
            Self::Adopting(directory, data) => {
                let data = data.borrow().clone();
                respond_adopting(socket, &hello, &directory, data).await
            }
            Self::Rejoining { incarnation, callers, .. } => {
                callers.send_modify(|callers| {
                    let room = CALLER_COUNT_MAX.saturating_sub(callers.len());
                    callers.extend(hello.addresses.iter().take(room).cloned());
                });
                respond_rejoining(socket, &hello, incarnation).await
            }
            Self::Restoring(state) => {
                // Only a running server greets a specific member, so a cluster may already exist.
                if hello.to != MemberId::ZERO {
                    state.send_modify(|state| {
                        state.inbound.record(&state.members, &hello.addresses);
                    });
                }
                let state = state.borrow().clone();
                respond_restoring(socket, &hello, state).await
            }
        }
    }
}

async fn respond_rejoining(
    mut socket: Socket,
    hello: &Hello,
    incarnation: u64,
) -> anyhow::Result<()> {
    // A dialer greets a member only after it has received some response to its query.
    if hello.to != MemberId::ZERO || !matches!(hello.features, 0 | FEATURE_PROCESS) {
        return Ok(());
    }
    let process = ProcessInfo { incarnation, ..ProcessInfo::default() };
    send_response(&mut socket, &HelloResponse::Process(process)).await?;
    Transfer::new(socket).close().await
}

/// Sends the summary of etcd's data to any caller, or the database to a voter of etcd's cluster.
async fn respond_adopting(
    mut socket: Socket,
    hello: &Hello,
    directory: &EtcdDirectory,
    data: EtcdData,
) -> anyhow::Result<()> {
    let is_voter = data.ids.is_some_and(|(cluster, _)| cluster == hello.cluster)
        && data.members.as_ref().is_some_and(|members| members.is_voter(hello.from));
    let database = directory.database();
    let response = match (hello.to, hello.features) {
        (MemberId::ZERO, 0) => HelloResponse::Adopting(Box::new(data)),
        (MemberId::ZERO, FEATURE_FETCH) if is_voter => HelloResponse::Database(database.size()?),
        _ => HelloResponse::Refused { reason: "it has not adopted etcd's data yet".to_owned() },
    };
    send_response(&mut socket, &response).await?;
    let mut transfer = Transfer::new(socket);
    if let HelloResponse::Database(size) = response {
        transfer.send(database, size).await?;
    }
    transfer.close().await
}

/// Sends the restore's report to any caller, or the restored files to a voter that names their
/// cluster.
async fn respond_restoring(
    mut socket: Socket,
    hello: &Hello,
    state: RestoreState,
) -> anyhow::Result<()> {
    let is_voter = state.members.is_voter(hello.from);
    let copy = state.report.copy.filter(|copy| is_voter && copy.cluster == hello.cluster);
    let response = match (hello.to, hello.features, copy.zip(state.files.as_ref())) {
        (MemberId::ZERO, 0, _) => HelloResponse::Restoring(state.current_report()),
        (MemberId::ZERO, FEATURE_FETCH, Some((copy, disk))) => {
            tracing::info!(member = %hex(hello.from), "sending the restored data");
            let mut files = Vec::new();
            for path in kvraft_store::state_files(disk)? {
                let size = disk.open(&path)?.size()?;
                files.push((path, size));
            }
            HelloResponse::Restored(copy, files)
        }
        _ => HelloResponse::Refused { reason: "it has no data yet; see its log".to_owned() },
    };
    send_response(&mut socket, &response).await?;
    let mut transfer = Transfer::new(socket);
    if let (HelloResponse::Restored(_, files), Some(disk)) = (response, state.files) {
        for (path, size) in files {
            let file = disk.open(&path)?;
            transfer.send(&*file, size).await?;
        }
    }
    transfer.close().await
}
