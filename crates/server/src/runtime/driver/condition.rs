//! This server's health as reported by the core: stalls, a lost leader and low disk space.
//! Changes are logged.

use kvraft_replica::{Stall, Unavailability};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) stall: Option<Stall>,
    /// The reason why this server redirects its clients.
    pub(crate) unavailability: Option<Unavailability>,
    pub(crate) is_disk_low: bool,
}

impl Condition {
    /// The stall because of which this server redirects its clients.
    pub(crate) fn redirecting_stall(self) -> Option<Stall> {
        match self.unavailability? {
            Unavailability::Stalled(stall) => Some(stall),
            Unavailability::CutOff => None,
        }
    }

    pub(crate) fn log_change(self, before: Self) {
        let cut_off = Some(Unavailability::CutOff);
        if self.unavailability == cut_off && before.unavailability != cut_off {
            tracing::info!(
                "no leader is reachable; redirecting etcd's Go clients to other members"
            );
        }
        if self.is_disk_low && !before.is_disk_low {
            tracing::warn!(
                "free disk space is below limits.disk-reserve after subtracting the space set \
                 aside for deleting keys; unless the quorum needs this server, it will stop \
                 replicating; free some space or enlarge the volume"
            );
        } else if before.is_disk_low && !self.is_disk_low {
            tracing::info!("free disk space is sufficient again");
        }
        if self.stall == before.stall && self.redirecting_stall() == before.redirecting_stall() {
            return;
        }
        match self.stall {
            None => tracing::info!("server is no longer stalled"),
            Some(cause) if self.redirecting_stall().is_some() => tracing::warn!(
                %cause,
                "server is stalled; redirecting clients to other members"
            ),
            Some(cause) => tracing::warn!(
                %cause,
                "server is stalled; it keeps its clients until a healthy member takes over"
            ),
        }
    }
}
