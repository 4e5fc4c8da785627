//! Allocates free ports for test servers. A port stays reserved for its process, even while its
//! server is down.
//!
//! An OS-assigned port would not be safe: before the server listens, and whenever it is down,
//! another server or an outgoing connection could take it.
//!
//! Invariants:
//! - all ports are below 32,768, where Linux's ephemeral port range starts;
//! - a block of ports belongs to the process that listens on its first port, until that process
//!   exits, and each port is allocated once.

#![warn(missing_docs)]

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    ops::Range,
};

use parking_lot::Mutex;

const FIRST: u16 = 10_000;

/// The number of ports in a block. The process listens on the first port to reserve the block, so
/// that port is never allocated.
const BLOCK_SIZE: u16 = 50;

/// The number of blocks that fit below port 32,000.
const BLOCK_COUNT: u16 = 440;

/// The ports that the data directories in `testdata/released` store. Their servers cannot move to
/// other ports, so these are never allocated.
pub const STORED_PORTS: Range<u16> = 26_100..26_350;

/// A range of ports that is reserved for this process.
struct Block {
    /// The listener on the block's first port. It never accepts a connection.
    _claim: TcpListener,
    next: u16,
    end: u16,
}

/// The blocks that this process has claimed. Only the last one has ports left.
static CLAIMED: Mutex<Vec<Block>> = Mutex::new(Vec::new());

/// Reserves `count` consecutive unused ports, and returns the first.
///
/// # Errors
/// If all blocks are claimed or in use by other processes.
///
/// # Panics
/// If `count` exceeds the usable ports of a block.
pub fn free_ports(count: u16) -> io::Result<u16> {
    assert!(count < BLOCK_SIZE, "a block has {BLOCK_SIZE} ports, and the first is reserved");
    let mut claimed = CLAIMED.lock();
    loop {
        if let Some(first) = claimed.last_mut().and_then(|block| block.take(count)) {
            return Ok(first);
        }
        claimed.push(Block::claim()?);
    }
}

/// Returns a loopback address with a port from [`free_ports`].
///
/// # Panics
/// If no port is free.
#[must_use]
pub fn free_address() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, free_ports(1).expect("there is a free port")))
}

impl Block {
    /// Claims a free block. Processes start at different blocks, which keeps the search short.
    fn claim() -> io::Result<Self> {
        let offset = u16::try_from(std::process::id() % u32::from(BLOCK_COUNT));
        let offset = offset.expect("the remainder is below `BLOCK_COUNT`, so it fits in a u16");
        let claim = |first: u16| {
            let claim = listen(first).ok()?;
            Some(Self { _claim: claim, next: first + 1, end: first + BLOCK_SIZE })
        };
        blocks_from(offset).find_map(claim).ok_or_else(|| {
            let end = FIRST + BLOCK_COUNT * BLOCK_SIZE;
            let text = format!("no block of ports between {FIRST} and {end} is free");
            io::Error::new(io::ErrorKind::AddrInUse, text)
        })
    }

    /// Takes the next `count` consecutive unused ports, and returns the first. Skips ports that are
    /// in use, for example by a server that an earlier test leaked.
    fn take(&mut self, count: u16) -> Option<u16> {
        while self.next + count <= self.end {
            let first = self.next;
            match (first..first + count).rev().find(|port| listen(*port).is_err()) {
                Some(taken) => self.next = taken + 1,
                None => {
                    self.next += count;
                    return Some(first);
                }
            }
        }
        None
    }
}

/// The first port of each block, starting with the block at `offset`.
fn blocks_from(offset: u16) -> impl Iterator<Item = u16> {
    let blocks = (0..BLOCK_COUNT).map(move |n| FIRST + (offset + n) % BLOCK_COUNT * BLOCK_SIZE);
    blocks.filter(|first| !STORED_PORTS.contains(first))
}

fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, net::TcpListener};

    use super::{BLOCK_SIZE, FIRST, STORED_PORTS, blocks_from, free_ports};

    /// Ports are unique across concurrent callers, even before any server listens, and when a
    /// request exceeds the remainder of a block.
    #[test]
    fn no_port_is_allocated_twice() {
        let ask = || (0..20).map(|_| free_ports(7).unwrap()).collect::<Vec<_>>();
        let asking = [(); 4].map(|()| std::thread::spawn(ask));
        let given = asking.into_iter().flat_map(|thread| thread.join().unwrap());
        let given: Vec<u16> = given.flat_map(|first| first..first + 7).collect();
        assert!(given.iter().all(|port| (FIRST..32_000).contains(port)), "{given:?}");
        let different: BTreeSet<u16> = given.iter().copied().collect();
        assert_eq!(different.len(), given.len());
    }

    #[test]
    fn no_block_has_a_stored_port() {
        let mut ports = blocks_from(7).flat_map(|first| first..first + BLOCK_SIZE);
        assert_eq!(ports.find(|port| STORED_PORTS.contains(port)), None);
    }

    #[test]
    fn claimed_and_occupied_ports_are_skipped() {
        let first = free_ports(1).unwrap();
        let block = first - (first - FIRST) % BLOCK_SIZE;
        assert!(TcpListener::bind(("127.0.0.1", block)).is_err(), "the block is claimed");
        let _server = TcpListener::bind(("127.0.0.1", first + 1));
        let next = free_ports(2).unwrap();
        assert!(!(next..next + 2).contains(&(first + 1)), "{next} after {first}");
    }
}
