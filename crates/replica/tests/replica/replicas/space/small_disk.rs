//! The defaults for a disk that is smaller than the usual reserve.

use kvraft_replica::DiskSize;

use super::*;

const DISK_BYTES: u64 = 32 << 20;

fn start_on_small_disks() -> Group {
    let group = start_tuned(|options| {
        options.store = kvraft_store::Options::default();
        options.node.reserve_size_bytes = options.store.reserve_size_bytes;
        options.limit_disk(DiskSize::new(DISK_BYTES));
    });
    for disk in group.disks.values() {
        disk.allow_sparse_files();
        disk.set_capacity(Some(DISK_BYTES));
    }
    group
}

#[test]
fn small_disk_holds_a_third_of_its_size_and_can_be_freed() {
    let mut group = start_on_small_disks();
    for _ in 0..2 {
        fill(&mut group, 10, 40_000);
        let stored_bytes = group.kv(B).stats().records_size_bytes;
        assert!(stored_bytes > DISK_BYTES / 3, "{stored_bytes}");
        restart(&mut group, &[A, B, C]);
        assert_eq!(delete_as_advised(&mut group), 0);
    }
}
