//! Proxies between servers for simulating partitions.

use std::net::SocketAddr;

use kvraft_server::ServerConfig;
use tokio::{
    io::copy,
    net::{TcpListener, TcpStream},
    sync::watch,
};

use super::free_address;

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
            let (mut from_source, mut to_source) = source.split();
            let (mut from_target, mut to_target) = target.split();
            tokio::select! {
                biased;
                // Stop forwarding when the link is cut. Close the connection once it heals, so that
                // the peer reconnects.
                () = until(&mut is_cut, true) => until(&mut is_cut, false).await,
                _ = copy(&mut from_source, &mut to_target) => {}
                _ = copy(&mut from_target, &mut to_source) => {}
            }
        });
    }
}

async fn until(is_cut: &mut watch::Receiver<bool>, wanted: bool) {
    drop(is_cut.wait_for(|cut| *cut == wanted).await);
}
