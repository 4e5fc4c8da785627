//! A peer link that passes a set number of bytes, so that a test can hold a server in mid-transfer.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::watch,
};

use crate::free_address;

/// The bytes that may still pass, in both directions and through all proxies together, and
/// whether the link is throttled.
#[derive(Clone)]
pub(super) struct Link(watch::Sender<usize>, Arc<AtomicBool>);

impl Link {
    pub(super) fn open() -> Self {
        Self(watch::Sender::new(usize::MAX), Arc::default())
    }

    /// Limits each connection to 50 KB/s, so that entries take minutes, but heartbeats pass.
    pub(super) fn throttle(&self) {
        self.1.store(true, Ordering::Relaxed);
    }

    pub(super) fn allow(&self, size_bytes: usize) {
        self.0.send_replace(size_bytes);
    }

    pub(super) async fn exhausted(&self) {
        drop(self.0.subscribe().wait_for(|left| *left == 0).await);
    }

    /// Starts a proxy for `target`, and returns its address.
    pub(super) async fn proxy(&self, target: SocketAddr) -> String {
        let front = free_address();
        let link = self.clone();
        let listener = TcpListener::bind(front).await.unwrap();
        tokio::spawn(async move {
            while let Ok((source, _)) = listener.accept().await {
                tokio::spawn(link.clone().forward(source, target));
            }
        });
        front.to_string()
    }

    async fn forward(self, mut source: TcpStream, target: SocketAddr) -> Option<()> {
        let mut target = TcpStream::connect(target).await.ok()?;
        let (from_source, to_source) = source.split();
        let (from_target, to_target) = target.split();
        tokio::select! {
            end = self.copy(from_source, to_target) => end,
            end = self.copy(from_target, to_source) => end,
        }
    }

    async fn copy(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> Option<()> {
        let mut buffer = vec![0; 16 << 10];
        loop {
            let size = from.read(&mut buffer).await.ok().filter(|size| *size > 0)?;
            drop(self.0.subscribe().wait_for(|left| *left > 0).await);
            self.0.send_modify(|left| *left = left.saturating_sub(size));
            to.write_all(&buffer[..size]).await.ok()?;
            if self.1.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_micros(20) * u32::try_from(size).unwrap()).await;
            }
        }
    }
}
