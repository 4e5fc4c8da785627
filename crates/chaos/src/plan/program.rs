//! Draws the faults that kill and pause the user's program. No IO.

use std::time::Duration;

use kvraft_base::Prng;

use super::{
    FaultSelection,
    draw::random_ordinal,
    requests::{Effect, RequestFault, Trigger},
};

pub(super) const KILL: &str = "kill-program";
pub(super) const PAUSE: &str = "pause-program";

/// The triggers of the random faults. A program may use only some of them.
const TRIGGERS: [Trigger; 5] =
    [Trigger::Write, Trigger::Get, Trigger::Campaign, Trigger::KeepAlive, Trigger::Event];

/// Consecutive seeds take turns at these pauses, which outlast the usual TTLs.
const PAUSE_SECONDS: [u64; 3] = [3, 7, 17];

pub(super) fn draw(seed: u64, prng: &Prng, selection: &FaultSelection) -> Vec<RequestFault> {
    let mut faults = Vec::new();
    if selection.contains(KILL) {
        faults.extend(kills(seed, &mut prng.fork(KILL)));
    }
    if selection.contains(PAUSE) {
        faults.extend(pauses(seed, &mut prng.fork(PAUSE)));
    }
    faults
}

fn kills(seed: u64, prng: &mut Prng) -> Vec<RequestFault> {
    let at_once = Effect::KillProgram(Duration::ZERO);
    // Consecutive seeds take turns at the gaps between the first four writes.
    let early = 2 + seed % 3;
    let late = early + random_ordinal(prng, 7);
    let mut faults = vec![once(Trigger::Write, early, at_once.clone())];
    faults.push(once(Trigger::Write, late, at_once));
    for trigger in TRIGGERS {
        if prng.chance(1, 2) {
            let after = Duration::from_millis(random_ordinal(prng, 11));
            faults.push(once(trigger, random_ordinal(prng, 5), Effect::KillProgram(after)));
        }
    }
    faults
}

fn pauses(seed: u64, prng: &mut Prng) -> Vec<RequestFault> {
    let mut faults = Vec::new();
    for (index, trigger) in (0..).zip(TRIGGERS) {
        let turn = usize::try_from(seed.wrapping_add(index) % 3).unwrap_or_default();
        let time = Duration::from_secs(PAUSE_SECONDS[turn]);
        faults.push(once(trigger, random_ordinal(prng, 5), Effect::PauseProgram(time)));
    }
    faults
}

fn once(trigger: Trigger, ordinal: u64, effect: Effect) -> RequestFault {
    RequestFault { trigger, is_per_site: false, ordinal, effect }
}
