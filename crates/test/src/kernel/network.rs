//! TCP on the IPv4 loopback address, emulated with Unix sockets.
//!
//! Linux delivers data on a Unix socket before the write returns, and uses no timers for it. Reads,
//! writes and epoll are therefore deterministic as they are, and only addresses need translation.
//! Faults are left to the proxies of `kvraft_chaos`.
//!
//! Invariant: a connection reaches only a listener of the same run.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::{Ipv4Addr, SocketAddrV4},
    os::fd::{AsRawFd as _, BorrowedFd, RawFd},
};

use rustix::io::Errno;
use socket2::{SockAddr, SockRef};

use super::Pid;

const EPHEMERAL_PORT_MIN: u16 = 32_768;

/// The ports of a socket, which are 0 until they are assigned.
#[derive(Clone, Copy, Debug)]
pub(super) struct Socket {
    owner: Pid,
    pub(super) local: u16,
    pub(super) remote: u16,
}

pub(super) struct Network {
    run_name: String,
    sockets: BTreeMap<RawFd, Socket>,
    /// For each listening port, the remote ports of the connections that are not yet accepted.
    backlogs: BTreeMap<u16, VecDeque<u16>>,
    owners: BTreeMap<u16, Pid>,
    last_port: u16,
}

impl Network {
    pub(super) fn new(run_name: &str) -> Self {
        Self {
            run_name: run_name.to_owned(),
            sockets: BTreeMap::new(),
            backlogs: BTreeMap::new(),
            owners: BTreeMap::new(),
            last_port: u16::MAX,
        }
    }

    pub(super) fn socket(&self, descriptor: RawFd) -> Option<Socket> {
        self.sockets.get(&descriptor).copied()
    }

    pub(super) fn owner(&self, port: u16) -> Option<Pid> {
        self.owners.get(&port).copied()
    }

    pub(super) fn add(&mut self, descriptor: RawFd, owner: Pid) {
        self.sockets.insert(descriptor, Socket { owner, local: 0, remote: 0 });
    }

    /// Records a second descriptor of a socket.
    pub(super) fn add_duplicate(&mut self, descriptor: RawFd, socket: Socket) {
        self.sockets.insert(descriptor, socket);
    }

    pub(super) fn remove(&mut self, descriptor: RawFd) {
        self.sockets.remove(&descriptor);
    }

    /// Forgets the sockets of a process, and returns them in the order of their ports.
    pub(super) fn remove_process(&mut self, pid: Pid) -> Vec<RawFd> {
        let mut removed: Vec<_> = self.sockets.extract_if(.., |_, it| it.owner == pid).collect();
        removed.sort_by_key(|(_, socket)| (socket.local, socket.remote));
        removed.into_iter().map(|(descriptor, _)| descriptor).collect()
    }

    /// Assigns a port. As with `SO_REUSEADDR`, only [`Self::listen`] detects a conflict.
    pub(super) fn bind(&mut self, descriptor: BorrowedFd<'_>, to: SocketAddrV4) -> io::Result<u16> {
        if !is_local(to) {
            return Err(Errno::ADDRNOTAVAIL.into());
        }
        let port = if to.port() == 0 { self.find_free_port()? } else { to.port() };
        let socket = self.sockets.get_mut(&descriptor.as_raw_fd()).ok_or(Errno::BADF)?;
        socket.local = port;
        self.owners.insert(port, socket.owner);
        Ok(port)
    }

    pub(super) fn listen(&mut self, descriptor: BorrowedFd<'_>, backlog: i32) -> io::Result<()> {
        let port = self.ensure_bound(descriptor)?;
        let socket = SockRef::from(&descriptor);
        socket.bind(&self.unix_address(port)?)?;
        self.backlogs.insert(port, VecDeque::new());
        socket.listen(backlog)
    }

    pub(super) fn connect(
        &mut self,
        descriptor: BorrowedFd<'_>,
        to: SocketAddrV4,
    ) -> io::Result<()> {
        if !is_local(to) {
            return Err(Errno::NETUNREACH.into());
        }
        let local = self.ensure_bound(descriptor)?;
        SockRef::from(&descriptor).connect(&self.unix_address(to.port())?)?;
        self.backlogs.entry(to.port()).or_default().push_back(local);
        self.sockets.entry(descriptor.as_raw_fd()).and_modify(|socket| socket.remote = to.port());
        Ok(())
    }

    /// Records an accepted connection, and returns its remote port.
    pub(super) fn add_accepted(&mut self, listener: Socket, descriptor: RawFd) -> u16 {
        let remote = self.backlogs.entry(listener.local).or_default().pop_front().unwrap_or(0);
        self.sockets.insert(descriptor, Socket { remote, ..listener });
        remote
    }

    fn ensure_bound(&mut self, descriptor: BorrowedFd<'_>) -> io::Result<u16> {
        match self.socket(descriptor.as_raw_fd()).ok_or(Errno::BADF)?.local {
            0 => self.bind(descriptor, SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0)),
            port => Ok(port),
        }
    }

    fn find_free_port(&mut self) -> io::Result<u16> {
        for _ in EPHEMERAL_PORT_MIN..=u16::MAX {
            self.last_port = self.last_port.checked_add(1).unwrap_or(EPHEMERAL_PORT_MIN);
            if self.sockets.values().all(|socket| socket.local != self.last_port) {
                return Ok(self.last_port);
            }
        }
        Err(Errno::ADDRINUSE.into())
    }

    /// An abstract address, which disappears with its socket.
    fn unix_address(&self, port: u16) -> io::Result<SockAddr> {
        SockAddr::unix(format!("\0kvraft-test/{}/{port}", self.run_name))
    }
}

fn is_local(address: SocketAddrV4) -> bool {
    address.ip().is_loopback() || address.ip().is_unspecified()
}
