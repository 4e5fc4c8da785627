//! Tests of backup, restore and disaster recovery on a simulated disk.

mod archive;
mod etcd;
mod recover;

use std::time::Duration;

use kvraft_base::{ClusterId, Disk, Instant, MemberId};
use kvraft_replica::{LaneId, Now, OpenOptions, Replica, ReplicaError, route};

/// Starts a server without peers, and runs it for ten virtual seconds.
fn run_server(disk: &dyn Disk, id: MemberId, cluster: ClusterId) -> Result<Replica, ReplicaError> {
    let mut replica = kvraft_replica::open(disk, OpenOptions::new(id, cluster), Now::default())?;
    let mut outputs = Vec::new();
    for ms in 0..10_000 {
        let now = Now { instant: Instant::ZERO + Duration::from_millis(ms), wall_ms: ms };
        for lane in [LaneId::Node, LaneId::Journal, LaneId::Machine] {
            replica.step(lane, now, &mut outputs);
        }
        outputs.drain(..).for_each(|output| route(output, &mut replica.inboxes));
    }
    Ok(replica)
}
