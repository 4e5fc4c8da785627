//! This server's health as reported by the core: stalls and low disk space. Changes are logged.

use kvraft_replica::Stall;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) stall: Option<Stall>,
    /// Whether this server directs its clients to other servers. Implies a stall.
    pub(crate) is_stepping_aside: bool,
    pub(crate) is_disk_low: bool,
}

impl Condition {
    pub(crate) fn log_change(self, before: Self) {
        if self.is_disk_low && !before.is_disk_low {
            tracing::warn!(
                "free disk space is below limits.disk-reserve after subtracting the space set \
                 aside for deleting keys; unless the quorum needs this server, it will stop \
                 replicating; free some space or enlarge the volume"
            );
        } else if before.is_disk_low && !self.is_disk_low {
            tracing::info!("free disk space is sufficient again");
        }
        if self.stall == before.stall && self.is_stepping_aside == before.is_stepping_aside {
            return;
        }
        match self.stall {
            None => tracing::info!("server is no longer stalled"),
            Some(cause) if self.is_stepping_aside => tracing::warn!(
                %cause,
                "server is stalled; closing streams and sending clients to other members"
            ),
            Some(cause) => tracing::warn!(
                %cause,
                "server is stalled; it keeps its clients until a healthy member takes over"
            ),
        }
    }
}
