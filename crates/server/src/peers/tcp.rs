//! Opens a TCP connection to a host whose addresses may be silent, or change meanwhile.
//!
//! Invariant: a silent address delays no other for long, whatever the caller's timeout.

use std::{collections::BTreeSet, io, net::SocketAddr, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{net::TcpStream, time};

/// The interval at which a TCP connection is attempted again while the first attempt is pending.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The head start of each address of a host over the next one (RFC 8305, section 5).
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// The interval at which a host is resolved again while its addresses are silent.
const RESOLVE_INTERVAL: Duration = Duration::from_millis(500);

/// Connects to one of `targets`, or to the addresses that `resolve` returns later. Fails once all
/// current addresses have failed, and has no timeout.
pub(super) async fn connect<F: Future<Output = io::Result<Vec<SocketAddr>>>>(
    mut targets: Vec<SocketAddr>,
    resolve: impl Fn() -> F,
) -> io::Result<TcpStream> {
    loop {
        targets = tokio::select! {
            connected = connect_to_any(&targets) => return connected,
            changed = wait_for_other_addresses(&targets, &resolve) => changed,
        };
    }
}

async fn wait_for_other_addresses<F: Future<Output = io::Result<Vec<SocketAddr>>>>(
    current: &[SocketAddr],
    resolve: &impl Fn() -> F,
) -> Vec<SocketAddr> {
    loop {
        time::sleep(RESOLVE_INTERVAL).await;
        // Name servers rotate the addresses, so the order does not count.
        if let Ok(found) = resolve().await
            && BTreeSet::from_iter(&found) != BTreeSet::from_iter(current)
        {
            return found;
        }
    }
}

/// Tries the addresses in order. An attempt continues while the later ones start.
async fn connect_to_any(targets: &[SocketAddr]) -> io::Result<TcpStream> {
    let mut problem = io::Error::other("the name has no address");
    let mut untried = targets.iter().copied();
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.extend(untried.next().map(connect_with_retries));
        tokio::select! {
            ended = attempts.next() => match ended {
                Some(Ok(stream)) => return stream.set_nodelay(true).map(|()| stream),
                Some(Err(error)) => problem = error,
                None => return Err(problem),
            },
            () = time::sleep(NEXT_ADDRESS_DELAY), if untried.len() > 0 => {}
        }
    }
}

/// Connects to `address`. The kernel repeats a lost SYN only after seconds, so short further
/// attempts detect the end of a partition. The first attempt continues, for a distant peer.
async fn connect_with_retries(address: SocketAddr) -> io::Result<TcpStream> {
    let retries = async {
        time::sleep(RETRY_INTERVAL).await;
        loop {
            let next = time::Instant::now() + RETRY_INTERVAL;
            if let Ok(Ok(stream)) = time::timeout_at(next, TcpStream::connect(address)).await {
                return stream;
            }
            time::sleep_until(next).await;
        }
    };
    tokio::select! {
        biased;
        first = TcpStream::connect(address) => first,
        stream = retries => Ok(stream),
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::future::ready;

    use kvraft_wait::TEST_TIME_MAX;
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// A port that drops each SYN, because its backlog is full.
    struct SilentPort {
        address: SocketAddr,
        _listener: TcpListener,
        _queued: TcpStream,
    }

    impl SilentPort {
        async fn open() -> Self {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            let listener = socket.listen(0).unwrap();
            let address = listener.local_addr().unwrap();
            let queued = TcpStream::connect(address).await.unwrap();
            Self { address, _listener: listener, _queued: queued }
        }
    }

    /// Returns the address that was reached.
    async fn reach(first: Vec<SocketAddr>, later: Vec<SocketAddr>) -> SocketAddr {
        let connecting = connect(first, || ready(Ok(later.clone())));
        let connected = time::timeout(TEST_TIME_MAX, connecting).await.expect("still connecting");
        connected.unwrap().peer_addr().unwrap()
    }

    #[tokio::test]
    async fn pending_attempt_follows_the_name_to_a_new_address() {
        let old = SilentPort::open().await;
        let new = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let new_at = new.local_addr().unwrap();
        assert_eq!(reach(vec![old.address], vec![new_at]).await, new_at);
    }

    #[tokio::test]
    async fn silent_address_does_not_hide_the_next() {
        let old = SilentPort::open().await;
        let new = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let both = vec![old.address, new.local_addr().unwrap()];
        assert_eq!(reach(both.clone(), both.clone()).await, both[1]);
    }
}
