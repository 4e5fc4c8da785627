//! Tests of backup, restore and disaster recovery on a simulated disk.

mod archive;
mod etcd;
mod recover;
mod salvage;
mod single_pass;
mod survivors;

use std::time::Duration;

use kvraft_base::{
    ClusterId, Disk, Entry, EntryKind, HardState, Index, Instant, MemberId, Prng, Term, Write,
    WriteId,
};
use kvraft_kv::{Command, Origin, PutRequest, Request};
use kvraft_replica::{LaneId, Now, OpenOptions, Replica, ReplicaError, route};
use kvraft_simdisk::{CrashPolicy, SimDisk};
use kvraft_store::Options;

/// An entry that puts a key named after its index.
fn put_entry(term: u64, index: u64) -> Entry {
    let request =
        Request::Put(PutRequest { key: format!("k{index}").into(), ..PutRequest::default() });
    let payload = Command::new(Origin::default(), 1, request).encode();
    Entry::new(Term(term), Index(index), EntryKind::Command, payload)
}

/// Appends a write to the journal of a formatted directory, and syncs it.
fn append(disk: &dyn Disk, id: u64, hard_state: HardState, entries: Vec<Entry>) {
    let mut opened =
        kvraft_store::open(disk, &Options::default(), None).expect("the disk is formatted");
    let write = Write { id: WriteId(id), hard_state, truncate_from: None, entries };
    opened.journal.append(&write).expect("the disk works");
    opened.journal.sync().expect("the disk works");
}

/// Simulates a power loss with a random policy, and returns the disk after the reboot.
fn crash(disk: &SimDisk, prng: &mut Prng) -> SimDisk {
    let policy = CrashPolicy::draw(prng);
    disk.crash(prng, policy);
    disk.reboot()
}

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
