//! The effects of faults on networks, disks and clocks, which the cluster simulation shares with
//! `stage`.

use kvraft_base::{Instant, MemberId};
use kvraft_simdisk::SimDisk;

use super::Fault;
use crate::{
    clock::Clock,
    network::{Endpoint, Network, Partition},
};

impl Fault {
    /// Applies this fault or repair to a disk. Returns false if it is of another kind.
    pub(crate) fn apply_to_disk(&self, disk: &SimDisk) -> bool {
        match self {
            Self::Slow { factor, .. } => disk.set_slowness(*factor),
            Self::Stall { lasts, .. } => disk.stall(*lasts),
            Self::SyncError { sync_count, .. } => disk.arm_sync_failure(*sync_count, false),
            Self::FalseClean { sync_count, .. } => disk.arm_sync_failure(*sync_count, true),
            Self::Fuse { change_count, .. } => disk.set_crash_point((*change_count).max(1)),
            Self::Ambush { point, change_count, .. } => {
                disk.set_crash_point_at(*point, (*change_count).max(1));
            }
            Self::WriteError { write_count, .. } => disk.arm_write_failure(*write_count),
            Self::ReadError { read_count, .. } => disk.arm_read_failure(*read_count),
            Self::GoodSectors(_) => disk.mend_sectors(),
            Self::Full { left_bytes, .. } => {
                disk.set_capacity(Some(disk.size_bytes() + left_bytes));
            }
            Self::Space(_) => disk.set_capacity(None),
            _ => return false,
        }
        true
    }

    /// Applies this fault to a clock. Returns false if it is of another kind.
    pub(crate) fn apply_to_clock(&self, clock: &mut Clock, now: Instant) -> bool {
        match *self {
            Self::Jump { by_ms, .. } => clock.jump(by_ms),
            Self::Drift { rate_ppm, .. } => clock.set_rate(now, rate_ppm),
            _ => return false,
        }
        true
    }

    /// Applies this fault or repair to the network between `servers`, if it is of that kind.
    /// `targets` are the servers that its [`Target`](super::Target) stands for.
    pub(crate) fn apply_to_network(
        &self,
        network: &mut Network,
        now: Instant,
        servers: &[MemberId],
        targets: &[MemberId],
    ) {
        match *self {
            Self::Disconnect(_) => {
                targets.iter().for_each(|id| network.disconnect(Endpoint::Server(*id)))
            }
            Self::Reconnect(_) => {
                targets.iter().for_each(|id| network.reconnect(Endpoint::Server(*id)))
            }
            Self::Isolate(_) => {
                targets.iter().for_each(|id| network.partition(&Partition::Isolate(*id), servers))
            }
            Self::Partition(ref partition) => network.partition(partition, servers),
            Self::Block { from, to } => network.block(from, to),
            Self::Unblock { from, to } => network.unblock(from, to),
            Self::Clog { from, to, lasts } => network.clog(from, to, now + lasts),
            Self::Lag { from, to, mean } => network.lag(from, to, mean),
            Self::Throttle { from, to, rate_bytes, queue_bytes } => {
                network.throttle(from, to, rate_bytes, queue_bytes)
            }
            Self::Unthrottle { from, to } => network.unthrottle(from, to),
            Self::Heal => network.heal(),
            _ => {}
        }
    }
}
