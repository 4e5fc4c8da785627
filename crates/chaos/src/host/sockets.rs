//! Finds the process at the other end of a loopback connection.
//!
//! All servers dial a peer at the one address in the replicated membership, and from the same host.
//! The socket's owner is therefore the only evidence of the source that needs no protocol parser.

use std::{
    fs,
    io::{self, Read as _},
    net::Ipv4Addr,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpStream;

/// Constants and layouts of Linux's socket diagnostics; see sock_diag(7).
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const IPPROTO_TCP: u8 = 6;
const REQUEST_SIZE_BYTES: u32 = 72;
const RESPONSE_INODE_OFFSET: usize = 84;

/// Whether a socket diagnostics query has ever succeeded. This distinguishes a socket that no
/// longer exists from a kernel without TCP diagnostics, since both give the same error.
static HAS_DIAGNOSTICS: AtomicBool = AtomicBool::new(false);

/// Returns the inode of the socket that is connected to `stream`.
pub(super) async fn remote_inode(stream: &TcpStream) -> io::Result<u32> {
    let local = stream.peer_addr()?.port();
    let remote = stream.local_addr()?.port();
    // Reading all of `/proc/net/tcp` is so slow that handshakes can time out on a busy machine. It
    // is only the fallback for kernels without socket diagnostics.
    let inode = match query_inode(local, remote) {
        Ok(inode) => {
            HAS_DIAGNOSTICS.store(true, Ordering::Relaxed);
            Some(inode)
        }
        Err(_) if HAS_DIAGNOSTICS.load(Ordering::Relaxed) => None,
        Err(_) => find_inode(&tokio::fs::read_to_string("/proc/net/tcp").await?, local, remote),
    };
    // A closed socket has inode 0.
    let inode = inode.filter(|inode| *inode != 0).ok_or(io::ErrorKind::ConnectionAborted)?;
    Ok(inode)
}

/// Queries the kernel for the inode of the loopback socket with these ports.
fn query_inode(local: u16, remote: u16) -> io::Result<u32> {
    let mut address = [0; 16];
    address[..4].copy_from_slice(&Ipv4Addr::LOCALHOST.octets());
    let request: [&[u8]; 12] = [
        &REQUEST_SIZE_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8], // Sequence number and sender.
        &[AF_INET, IPPROTO_TCP, 0, 0],
        &[0xff; 4], // Any state.
        &local.to_be_bytes(),
        &remote.to_be_bytes(),
        &address,
        &address,
        &[0; 4],    // Any interface.
        &[0xff; 8], // No cookie.
    ];
    let protocol = Some(Protocol::from(NETLINK_SOCK_DIAG));
    let mut socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, protocol)?;
    // The kernel queues its response before `send` returns.
    socket.set_nonblocking(true)?;
    socket.send(&request.concat())?;
    let mut response = [0; 512];
    let size = socket.read(&mut response)?;
    let is_found = response[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    let inode = response[..size].get(RESPONSE_INODE_OFFSET..).and_then(<[u8]>::first_chunk);
    match inode {
        Some(inode) if is_found => Ok(u32::from_ne_bytes(*inode)),
        _ => Err(io::ErrorKind::NotFound.into()),
    }
}

/// Finds the inode of the socket with these ports in the text of `/proc/net/tcp`.
fn find_inode(table: &str, local: u16, remote: u16) -> Option<u32> {
    let host = u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets());
    let (_, rest) = table.split_once(&format!("{host:08X}:{local:04X} {host:08X}:{remote:04X}"))?;
    rest.split_ascii_whitespace().nth(6)?.parse().ok()
}

/// Whether the process has this file or socket open.
pub(crate) fn has_open(pid: u32, file: &Path) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).any(|target| target == file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inode_is_found_in_the_table() {
        let table = "  7: 0100007F:1F90 0100007F:D431 01 0:0 00:0 00000000  1000  0 41 1\n\
                       8: 0100007F:D431 0100007F:1F90 01 0:0 00:0 00000000  1000  0 42 1\n";
        assert_eq!(find_inode(table, 0xD431, 0x1F90), Some(42));
        assert_eq!(find_inode(table, 0xD431, 0x1F91), None);
    }
}
