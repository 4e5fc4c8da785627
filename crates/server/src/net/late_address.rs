//! Waits for listen addresses to appear. After a power cut, servers often start before their
//! network. One that failed immediately would restart until it hit systemd's start limit.

use std::{
    io::ErrorKind,
    net::{IpAddr, TcpListener},
    time::Duration,
};

use tokio::time::{Instant, sleep};

/// How long to wait for a listen address to appear. A server that fails and restarts at this
/// interval stays below the systemd start limit of `kvraft.service`.
const ADDRESS_WAIT_MAX: Duration = Duration::from_secs(60);

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until this machine has all of these addresses, or until the timeout.
pub(crate) async fn wait_for(addresses: impl IntoIterator<Item = IpAddr>) {
    let end = Instant::now() + ADDRESS_WAIT_MAX;
    // Do not wait for wildcard addresses: they can always be bound, using IPv4 on a host without
    // IPv6.
    for address in addresses.into_iter().filter(|address| !address.is_unspecified()) {
        if is_missing(address) {
            tracing::warn!(%address, "listen address is not assigned to this host; waiting 60 s");
        }
        while is_missing(address) && Instant::now() < end {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

fn is_missing(address: IpAddr) -> bool {
    let tried = TcpListener::bind((address, 0));
    tried.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first address is reserved for documentation (RFC 5737), so no machine has it.
    #[test]
    fn only_unassigned_addresses_are_missing() {
        assert!(is_missing([192, 0, 2, 1].into()));
        assert!(!is_missing([127, 0, 0, 1].into()));
        assert!(!is_missing([0, 0, 0, 0].into()));
    }
}
