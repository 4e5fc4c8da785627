//! Finds the process at the other end of a loopback connection, through `/proc`.
//!
//! All servers dial a peer at the one address in the replicated membership, and from the same host.
//! The socket's owner is therefore the only evidence of the source that needs no protocol parser.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::Instant,
};

use tokio::{net::TcpStream, sync::Mutex};

/// Socket inodes by local and remote port.
type Inodes = BTreeMap<(u16, u16), u64>;

/// The kernel's table of TCP sockets, and the time at which it was read. Reading takes
/// milliseconds, so connections that arrive together share one copy.
#[derive(Debug, Default)]
pub(super) struct SocketTable(Mutex<Option<(Instant, Inodes)>>);

impl SocketTable {
    /// Returns the name of the socket that is connected to `stream`, for [`has_open`].
    pub(super) async fn remote_end(&self, stream: &TcpStream) -> io::Result<PathBuf> {
        let ports = (stream.peer_addr()?.port(), stream.local_addr()?.port());
        let accepted = Instant::now();
        let mut table = self.0.lock().await;
        if table.as_ref().is_none_or(|(read, _)| *read < accepted) {
            let read = Instant::now();
            *table = Some((read, parse(&tokio::fs::read_to_string("/proc/net/tcp").await?)));
        }
        let inode = table.as_ref().and_then(|(_, inodes)| inodes.get(&ports));
        Ok(format!("socket:[{}]", inode.ok_or(io::ErrorKind::ConnectionAborted)?).into())
    }
}

fn parse(table: &str) -> Inodes {
    let port = |address: &str| u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok();
    let socket = |line: &str| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let ports = (port(fields.next()?)?, port(fields.next()?)?);
        // A closed socket has inode 0.
        Some((ports, fields.nth(6)?.parse().ok().filter(|inode| *inode != 0)?))
    };
    table.lines().filter_map(socket).collect()
}

/// Whether the process has this file or socket open.
pub(crate) fn has_open(pid: u32, file: &Path) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).any(|target| target == file)
}
