//! Checks that deprecated public names still work.
#![expect(deprecated, reason = "the deprecated names are under test")]

use kvraft_sim::{
    Call, ChangePoint, DiskCosts, Model, SimDisk,
    stage::{Broken, judge_linear},
};

/// A register that always holds 0. An operation is the value that a client has read.
struct Zero;

impl Model for Zero {
    type State = u8;
    type Op = u8;

    fn initial(&self) -> u8 {
        0
    }

    fn apply(&self, state: &mut u8, read: &u8) -> bool {
        state == read
    }
}

#[test]
fn former_names_still_work() {
    assert_eq!(Broken::new("rule", "detail").to_string(), "rule: detail");

    let judge_read = |op| judge_linear(&Zero, &[Call { op, called: 0, returned: Some(1) }], 10);
    assert!(judge_read(0).is_ok());
    assert!(judge_read(1).is_err());

    let disk = SimDisk::new("disk", DiskCosts::FREE);
    disk.arm_fuse(1);
    disk.arm_fuse_at(ChangePoint::Sync, 1);
    disk.disarm_fuse();
    assert!(!disk.is_fuse_blown() && !disk.is_forsaken());
}
