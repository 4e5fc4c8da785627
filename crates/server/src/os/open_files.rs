//! The limit of open files, and how it is shared.
//!
//! A server that cannot open the next journal file must exit, so some descriptors are reserved for
//! it. Clients get the rest.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit of open files to the hard one. The usual soft limit, 1,024, is only meant
/// for programs that use `select`.
pub fn raise_open_files_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raise = |current| setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    if limit.current == limit.maximum || raise(limit.maximum).is_ok() {
        return;
    }
    // Fall back for macOS, which reports no hard limit but accepts a soft limit of at most 10,240.
    if let Err(error) = raise(Some(10_240)) {
        tracing::warn!(limit = open_files_max(), %error, "cannot raise the open file limit");
    }
}

/// The current soft limit.
pub(crate) fn open_files_max() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Maximum number of client connections that leaves enough descriptors for the server.
pub(crate) fn clients_max(open_files_max: usize) -> usize {
    let reserved = OWN_FILES_MAX + open_files_max / SEGMENT_SHARE_DIVISOR;
    open_files_max - reserved.min(open_files_max / 2)
}

/// Maximum number of incoming peer connections that have not completed their handshake.
pub(crate) fn peer_handshakes_max(open_files_max: usize) -> usize {
    PEER_HANDSHAKES_MAX.min(open_files_max / 8)
}

/// The descriptors reserved for the server: about 30 files, 4 connections for each of 14 other
/// members, [`PEER_HANDSHAKES_MAX`] and [`PROBES_MAX`].
const OWN_FILES_MAX: usize = 166;

/// The limit divided by this number is reserved for record segments, which are all kept open.
const SEGMENT_SHARE_DIVISOR: usize = 16;

/// Maximum number of connections to the metrics addresses.
pub(crate) const PROBES_MAX: usize = 16;

/// Keeps unidentified peer connections from exhausting memory. Each member opens two connections.
const PEER_HANDSHAKES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_reserved_for_the_server() {
        for (limit, clients, handshakes) in
            [(100, 50, 12), (1024, 794, 64), (65_536, 61_274, 64), (0, 0, 0)]
        {
            assert_eq!(
                (clients_max(limit), peer_handshakes_max(limit)),
                (clients, handshakes),
                "{limit}"
            );
        }
    }
}
