//! Proxies between servers for simulating partitions.

use std::net::SocketAddr;

use kvraft_server::ServerConfig;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
};

use super::free_address;

/// Whether the links are cut.
pub(super) type Cut = watch::Sender<bool>;

/// Routes peer traffic to a member through a proxy that can be cut.
pub(super) async fn make_cuttable(configs: &mut [ServerConfig], at: usize, cut: &Cut) {
    let front = free_address();
    let listener = TcpListener::bind(front).await.unwrap();
    tokio::spawn(forward(listener, configs[at].listen_peer, cut.clone()));
    for config in configs {
        config.members[at].peer = front.to_string();
    }
}

/// Forwards connections until they are cut. A cut connection stays open, but its in-flight data
/// never arrives.
async fn forward(listener: TcpListener, target: SocketAddr, cut: Cut) {
    loop {
        let (mut source, _) = listener.accept().await.unwrap();
        let mut is_cut = cut.subscribe();
        tokio::spawn(async move {
            let Ok(mut target) = TcpStream::connect(target).await else { return };
            let (mut from_source, mut from_target) = (vec![0; 16 * 1024], vec![0; 16 * 1024]);
            loop {
                let moved = tokio::select! {
                    biased;
                    () = until(&mut is_cut, true) => {
                        // Close the connection once the link heals, so that the peer reconnects.
                        until(&mut is_cut, false).await;
                        return;
                    }
                    count = source.read(&mut from_source) => match count {
                        Ok(count) if 0 < count => target.write_all(&from_source[..count]).await,
                        _ => return,
                    },
                    count = target.read(&mut from_target) => match count {
                        Ok(count) if 0 < count => source.write_all(&from_target[..count]).await,
                        _ => return,
                    },
                };
                if moved.is_err() {
                    return;
                }
            }
        });
    }
}

async fn until(is_cut: &mut watch::Receiver<bool>, wanted: bool) {
    drop(is_cut.wait_for(|cut| *cut == wanted).await);
}
