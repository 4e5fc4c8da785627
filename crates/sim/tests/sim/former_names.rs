//! Checks that deprecated public names still work.
#![expect(deprecated, reason = "the deprecated names are under test")]

use kvraft_sim::{ChangePoint, DiskCosts, SimDisk, stage::Broken};

#[test]
fn former_names_still_work() {
    assert_eq!(Broken::new("rule", "detail").to_string(), "rule: detail");

    let disk = SimDisk::new("disk", DiskCosts::FREE);
    disk.arm_fuse(1);
    disk.arm_fuse_at(ChangePoint::Sync, 1);
    disk.disarm_fuse();
    assert!(!disk.is_fuse_blown() && !disk.is_forsaken());
}
