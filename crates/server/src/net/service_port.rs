//! A TCP port of the coordinator or the tracing server, with TLS if a certificate is configured.

use std::{io, net::SocketAddr, sync::Arc};

use kvraft_net::tls::{Acceptor, Stream, TlsSettings};
use tokio::task::JoinSet;

use super::listener::{Listener, Port, RejectionLog, Remote, tcp};

/// A bound port and its connections. Dropping it aborts them.
pub(crate) struct ServicePort {
    /// The bound address.
    pub(crate) address: SocketAddr,
    listener: Listener,
    tls: Option<Arc<Acceptor>>,
    rejections: Arc<RejectionLog>,
    connections: JoinSet<()>,
}

impl ServicePort {
    /// Binds the port. `role` names the kind of program that connects to it, for log messages.
    pub(crate) fn bind(role: &'static str, at: SocketAddr, tls: &TlsSettings) -> io::Result<Self> {
        let tls = (*tls != TlsSettings::default()).then(|| Acceptor::new(tls, &[]));
        let tls = tls.transpose().map_err(io::Error::other)?.map(Arc::new);
        let (listener, address) = tcp::bind(at)?;
        let listener = Listener::new(vec![Port::Tcp(listener)], role);
        let rejections = Arc::new(RejectionLog::new(role));
        Ok(Self { address, listener, tls, rejections, connections: JoinSet::new() })
    }

    /// Accepts connections until cancelled, and runs `handle` for each in its own task. The last
    /// argument of `handle` is the connection's sequence number, starting at 1.
    pub(crate) async fn serve<F: Future<Output = ()> + Send>(
        &mut self,
        connections_max: usize,
        handle: impl FnOnce(Stream, Remote, u64) -> F + Clone + Send + 'static,
    ) {
        for number in 1..=u64::MAX {
            let (socket, from) = self.listener.accept().await;
            // Remove the finished tasks, so that only open connections count.
            while self.connections.try_join_next().is_some() {}
            if self.connections.len() >= connections_max {
                self.rejections.log(from, &"too many connections");
                continue;
            }
            let tls = self.tls.clone();
            let log = self.rejections.clone();
            let handle = handle.clone();
            self.connections.spawn(async move {
                let stream = match tls {
                    Some(tls) => tls.accept(socket).await,
                    None => Ok(Stream::open(socket)),
                };
                match stream {
                    Ok(stream) => handle(stream, from, number).await,
                    Err(error) => log.log_handshake_error(from, &error),
                }
            });
        }
    }

    /// Aborts all connections, and waits until their tasks have ended.
    pub(crate) async fn close(mut self) {
        self.connections.shutdown().await;
    }
}
