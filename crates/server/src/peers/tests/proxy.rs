//! A TCP proxy that cuts connections at any byte, slows them down, or freezes them.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, tcp},
    task::JoinSet,
};

/// The delay for each 16 KiB that the proxy relays.
type Pause = Arc<Mutex<Duration>>;

pub(super) struct Proxy {
    pub(super) address: SocketAddr,
    connections: Arc<Mutex<JoinSet<()>>>,
    /// The pause that new connections share.
    current_pause: Arc<Mutex<Pause>>,
    _listening: JoinSet<()>,
}

impl Proxy {
    pub(super) async fn start(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connections = Arc::<Mutex<JoinSet<()>>>::default();
        let current_pause = Arc::<Mutex<Pause>>::default();
        let tasks = Arc::clone(&connections);
        let shared_pause = Arc::clone(&current_pause);
        let mut listening = JoinSet::new();
        listening.spawn(async move {
            loop {
                let (source, _) = listener.accept().await.unwrap();
                let pause = Arc::clone(&shared_pause.lock());
                tasks.lock().spawn(relay(source, target, pause));
            }
        });
        Self { address, connections, current_pause, _listening: listening }
    }

    /// Cuts all connections that are up, wherever they are in a frame.
    pub(super) fn cut(&self) {
        *self.connections.lock() = JoinSet::new();
    }

    /// Simulates a slow link from now on.
    pub(super) fn slow_down(&self, pause: Duration) {
        *self.current_pause.lock().lock() = pause;
    }

    /// Freezes the connections that are up, and relays new ones, like a firewall that has failed over.
    pub(super) fn forget_connections(&self) {
        let old = std::mem::take(&mut *self.current_pause.lock());
        *old.lock() = Duration::MAX;
    }

    /// Stops moving bytes, without closing anything.
    pub(super) fn freeze(&self) {
        self.slow_down(Duration::MAX);
    }
}

async fn relay(mut source: TcpStream, target: SocketAddr, pause: Pause) {
    let Ok(mut target) = TcpStream::connect(target).await else { return };
    let (source_in, source_out) = source.split();
    let (target_in, target_out) = target.split();
    // Closing either direction closes both.
    tokio::select! {
        _ = forward(source_in, target_out, &pause) => {}
        _ = forward(target_in, source_out, &pause) => {}
    }
}

async fn forward(
    mut from: tcp::ReadHalf<'_>,
    mut to: tcp::WriteHalf<'_>,
    pause: &Mutex<Duration>,
) -> io::Result<()> {
    let mut bytes = vec![0; 16 * 1024];
    loop {
        let count = from.read(&mut bytes).await?;
        let pause = *pause.lock();
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        if count == 0 {
            return Ok(());
        }
        to.write_all(&bytes[..count]).await?;
    }
}
