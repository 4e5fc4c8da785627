//! Draws the settings, requests and faults that together make a server discard data. Independent
//! draws rarely combine them.

use std::time::Duration;

use kvraft_base::Prng;

use crate::{
    plan::{FaultKind, directive::Condition},
    time::seconds,
    types::Draft,
};

/// A small reserve, so that a table of about this size is worth discarding.
const RESERVE_BYTES: u64 = 1 << 20;

pub(super) fn draw(draft: &mut Draft, prng: &mut Prng) {
    let is_limited = draft.has::<Condition>() || draft.config.quota > 0;
    if draft.config.servers < 3 || is_limited || !draft.allows(FaultKind::NearlyFull) {
        return;
    }
    let server = prng.between(1, draft.config.servers);
    let may_damage = draft.allows(FaultKind::Rot) && draft.allows(FaultKind::Disconnect);
    match prng.below(10) {
        0..8 if draft.config.auto_rejoin => outdate_volume(draft, server),
        0 | 1 if draft.choices.first_phase.is_none() => outdate_table(draft, server, prng),
        2 if may_damage => damage_repeatedly(draft, server, prng),
        _ => {}
    }
    // Faults during the preparation often prevent the discard, so only some runs have them.
    if prng.chance(1, 3) {
        draft.faults_from = Duration::ZERO;
    }
}

/// Fills the disk of a server whose table has large values, which the others then delete.
pub(crate) fn outdate_table(draft: &mut Draft, server: u64, prng: &mut Prng) {
    draft.raise_election_timeout(Duration::from_millis(500));
    draft.expect_data(1 << 20);
    let timeout = draft.config.election_timeout;
    // While the quorum needs this server, it would accept the deletion.
    draft.faults_from = timeout * 16;
    draft.config.faults_until = timeout * 32;
    draft.config.disk_reserve = RESERVE_BYTES;
    draft.config.segment_size_bytes = RESERVE_BYTES / 16;
    draft.config.checkpoint_interval = timeout * 2;
    draft.limit_entries_in_flight();
    let at = |count| seconds(timeout * count);
    for number in 0..prng.between(20, 28) {
        draft.add_line(&format!("api {} root put !{number} v*40000", at(3)));
    }
    // The server first frees space by releasing its journal, so the disk is filled repeatedly.
    let full = format!("full {server} {}", RESERVE_BYTES / prng.one_of(&[4, 5, 8, 32]));
    for count in [8, 10, 12, 14] {
        draft.add_line(&format!("on start 1 {} {full}", at(count)));
    }
    for count in [11, 14] {
        draft.add_line(&format!("api {} root delete !..!a", at(count)));
        draft.add_line(&format!("api {} root compact 0", at(count + 1)));
    }
}

/// Returns a volume to a machine that has rejoined without it. The machine sets that data aside,
/// and deletes it once its disk is nearly full.
fn outdate_volume(draft: &mut Draft, server: u64) {
    draft.faults_from = draft.config.faults_until / 4;
    let pause = seconds(draft.faults_from);
    let interval = seconds(draft.config.faults_until / 12);
    let full = format!(" then {interval} full all {}", 128 << 20).repeat(8);
    draft.add_line(&format!("on commit 5 0s unmount {server} then {pause} remount all{full}"));
}

/// Damages a server whose start reads little of its table, so that it finds the damage while it
/// runs. Each rebuild sets a table aside, and makes the earlier ones obsolete.
fn damage_repeatedly(draft: &mut Draft, server: u64, prng: &mut Prng) {
    draft.config.quick_repair_bytes = 0;
    draft.config.index_run_changes = 48;
    draft.config.scrub_interval = draft.config.election_timeout * 2;
    draft.config.checkpoint_interval = draft.config.election_timeout / 2;
    let pause = seconds(draft.config.election_timeout * 2 / 3);
    for count in 2..12 {
        let at = seconds(draft.config.faults_until / 12 * count);
        let part = prng.one_of(&["table", "journal"]);
        let rot = format!("rot {server} {part} {} then 0s restart {server}", prng.next_u64());
        // The table catches up meanwhile, so a damaged log may end before it, and be dropped.
        let faults = format!("disconnect {server} then {pause} {rot} then 0s reconnect {server}");
        draft.add_line(&format!("on start 1 {at} {faults}"));
    }
}
