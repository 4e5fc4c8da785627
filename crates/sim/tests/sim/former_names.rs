//! Checks that deprecated public names still work.
#![expect(deprecated, reason = "the deprecated names are under test")]

use kvraft_sim::{
    ChangePoint, DiskCosts, MemberId, SimDisk, Whom, Wish,
    stage::{Broken, Casting, Heard, Played, Script, System, play},
};

/// This function and the next are never called. They only have to compile.
fn _play_on<S: System>(system: &S) -> Option<Broken> {
    let options = Casting { clients_max: 1, ..Casting::default() };
    let played: Played<S> = play(system, &Script::draw(system, 1, options));
    played.broken
}

fn _is_ask<S: System>(heard: &Heard<S>) -> bool {
    matches!(heard, Heard::Ask(_))
}

#[test]
fn former_names_still_work() {
    let wish = Wish::Remove(Whom::Member(MemberId(1)));
    assert_eq!(wish.to_string(), "remove:1");
    assert_eq!(Broken::new("rule", "detail").to_string(), "rule: detail");

    let disk = SimDisk::new("disk", DiskCosts::FREE);
    disk.arm_fuse(1);
    disk.arm_fuse_at(ChangePoint::Sync, 1);
    disk.disarm_fuse();
    assert!(!disk.is_fuse_blown() && !disk.is_forsaken());
}
