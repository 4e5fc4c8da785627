//! The peer port of a server that waits to adopt etcd's data.
//!
//! A waiting server reports its [`EtcdData`] in place of a member list, and sends its database to a
//! voter that asks for it. It refuses every other greeting.

use std::{sync::Arc, time::Duration};

use futures::{SinkExt as _, StreamExt as _};
use kvraft_base::{ClusterId, DiskError, DiskFile, MemberId};
use kvraft_replica::startup::EtcdData;
use tokio::{sync::watch, task::JoinSet};
use tokio_tungstenite::tungstenite::Message;

use super::{
    PeerTls,
    accept::{read_hello, send_answer},
    connect::{STEP_TIMEOUT_MIN, Timeouts, exchange_hello},
    frame::{FEATURE_FETCH, Hello, HelloResponse, seal, unseal},
    timeout_without_progress,
};
use crate::{
    disk::etcd::EtcdDirectory,
    net::listener::{Listener, Port, Socket},
    os::blocking::run_blocking,
};

const CONNECTION_COUNT_MAX: usize = 64;
const CHUNK_SIZE_BYTES: u64 = 256 << 10;
/// A transfer fails if no byte moves for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The state that a waiting server offers to its peers.
#[derive(Clone)]
pub(crate) struct Standby {
    pub(crate) directory: Arc<EtcdDirectory>,
    pub(crate) data: watch::Receiver<EtcdData>,
    pub(crate) tls: Option<Arc<PeerTls>>,
}

impl Standby {
    /// Serves until the future is dropped.
    pub(crate) async fn serve(self, ports: Vec<Port>) {
        let (mut listener, mut connections) = (Listener::new(ports, "peers"), JoinSet::new());
        loop {
            tokio::select! {
                Some(ended) = connections.join_next() => if let Ok(Err(error)) = ended {
                    tracing::debug!("peer connection failed: {error:#}");
                },
                (stream, _) = listener.accept(), if connections.len() < CONNECTION_COUNT_MAX => {
                    connections.spawn(self.clone().respond(stream));
                }
            }
        }
    }

    async fn respond(self, stream: Socket) -> anyhow::Result<()> {
        let (mut socket, hello) = read_hello(self.tls.as_deref(), stream).await?;
        let data = self.data.borrow().clone();
        let is_voter = data.ids.is_some_and(|(cluster, _)| cluster == hello.cluster)
            && data.members.as_ref().is_some_and(|members| members.is_voter(hello.from));
        let database = self.directory.database();
        let response = match (hello.to, hello.features) {
            (MemberId::ZERO, 0) => HelloResponse::Adopting(Box::new(data)),
            (MemberId::ZERO, FEATURE_FETCH) if is_voter => {
                HelloResponse::Database(database.size()?)
            }
            _ => HelloResponse::Refused { reason: "it has not adopted etcd's data yet".to_owned() },
        };
        send_answer(&mut socket, &response).await?;
        if let HelloResponse::Database(size) = response {
            let moved = socket.get_ref().moved();
            for number in 0..size.div_ceil(CHUNK_SIZE_BYTES) {
                let offset = number * CHUNK_SIZE_BYTES;
                let length = usize::try_from(CHUNK_SIZE_BYTES.min(size - offset))?;
                let frame = seal(number + 1, &database.read_vec(offset, length)?);
                let send = socket.send(Message::Binary(frame));
                timeout_without_progress(&moved, STALL_TIMEOUT, send).await??;
            }
        }
        Ok(tokio::time::timeout(STALL_TIMEOUT, socket.close(None)).await??)
    }
}

/// The reason why a database was not fetched.
pub(crate) enum FetchError {
    /// A retry may succeed.
    Peer(String),
    Disk(DiskError),
}

/// Copies the etcd database of the server at `address` into `file`. `progress` receives the size of
/// each chunk.
pub(crate) async fn fetch_database(
    address: &str,
    tls: Option<&PeerTls>,
    (cluster, member): (ClusterId, MemberId),
    file: &dyn DiskFile,
    mut progress: impl FnMut(u64),
) -> Result<(), FetchError> {
    let failed = |error: &dyn ToString| FetchError::Peer(error.to_string());
    let hello = Hello { features: FEATURE_FETCH, ..Hello::new(cluster, member, MemberId::ZERO) };
    let exchange = exchange_hello(address, tls, &hello, Timeouts::each(STEP_TIMEOUT_MIN)).await;
    let (mut socket, HelloResponse::Database(size)) = exchange.map_err(|it| failed(&it))? else {
        return Err(failed(&"it no longer offers etcd's database"));
    };
    let (moved, mut offset, mut number) = (socket.get_ref().moved(), 0, 0);
    while offset < size {
        let message = timeout_without_progress(&moved, STALL_TIMEOUT, socket.next()).await;
        let Ok(Some(Ok(Message::Binary(frame)))) = message else {
            return Err(failed(&"the transfer was interrupted"));
        };
        number += 1;
        let chunk = unseal(number, frame).map_err(|error| failed(&error))?;
        run_blocking(|| file.write_at(offset, &chunk)).map_err(FetchError::Disk)?;
        offset += chunk.len() as u64;
        progress(chunk.len() as u64);
    }
    Ok(())
}
