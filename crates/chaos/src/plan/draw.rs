//! Draws the request faults of a seed. No IO.
//!
//! Random faults alone rarely hit the one request at which a program errs. So consecutive seeds
//! also take turns at three probes, which together provoke every mistake at every site. Rounds of
//! probes on their own alternate with rounds that add random faults.
//!
//! A rider is a fault without a probe of its own. It runs beside the probes that it does not
//! disturb. A probe can still stop a program before a rider fires, so every tenth seed has only
//! riders.

use std::time::Duration;

use kvraft_base::Prng;

use crate::plan::requests::{Effect, RequestFault, RequestOptions, Trigger};

/// The names of the request faults that a seed can draw.
pub(crate) const KINDS: &[&str] = &[
    "lose-response",
    "break-watch",
    "expire-lease",
    "list-gap",
    "stale-read",
    "write-race",
    "cut-off",
    "expire-candidate",
];

/// The kinds that are also drawn for random requests.
const RANDOM_KINDS: &[&str] = KINDS.split_at(5).0;

/// The kinds of the riders, each with the probes that it joins.
const RIDERS: [(&str, &[usize]); 4] = [
    ("write-race", &[0, 1]),
    ("stale-read", &[1]),
    ("cut-off", &[0]),
    ("expire-candidate", &[1, 2]),
];

/// One in this many seeds has only riders.
const RIDER_SEED_INTERVAL: u64 = 10;

/// The kinds of faults in each probe: one for watches, and one that does not disturb it.
const PROBES: [[&str; 2]; 3] = [
    ["expire-lease", "list-gap"],
    ["expire-lease", "break-watch"],
    ["lose-response", "break-watch"],
];

/// The number of responses that a probe loses in a row. One repeated update can be a coincidence,
/// but several are retries.
const LOSS_COUNT: u64 = 3;

/// Returns the faults of `seed`, and whether they need a healthy cluster: some mistakes can be
/// proven only while no other fault explains the program's behaviour.
pub(crate) fn draw(
    seed: u64,
    prng: &Prng,
    kinds: &[&str],
    options: &RequestOptions,
) -> (Vec<RequestFault>, bool) {
    let has_pure_rider = kinds.iter().any(|kind| !RANDOM_KINDS.contains(kind));
    if has_pure_rider && seed % RIDER_SEED_INTERVAL == RIDER_SEED_INTERVAL - 1 {
        return (riders(kinds, None), true);
    }
    let probes: Vec<_> = (0..PROBES.len()).filter(|probe| is_selected(*probe, kinds)).collect();
    let Some(round) = seed.checked_div(probes.len() as u64) else {
        return ([random(prng, kinds, options), riders(kinds, None)].concat(), false);
    };
    let probe = probes[usize::try_from(seed % probes.len() as u64).unwrap_or_default()];
    let variant = usize::try_from(round % 4).unwrap_or_default();
    let selected = PROBES[probe].into_iter().filter(|kind| kinds.contains(kind));
    let steps = selected.flat_map(|kind| steps(&mut prng.fork(kind), probe, kind, variant));
    let mut faults: Vec<_> = steps.map(at_each_site).collect();
    faults.extend(riders(kinds, Some(probe)));
    // Probe 1 expires the lease itself, which would hide an abandoned one.
    let keep_alive_probe = if is_selected(2, kinds) { 2 } else { 0 };
    if probe == keep_alive_probe && kinds.contains(&"expire-lease") {
        // Some clients send their first keep-alive while they open the stream.
        let ordinal = [2, 4, 3, 5][variant];
        faults.push(at_each_site((Trigger::KeepAlive, ordinal, Effect::LoseResponse)));
    }
    let is_alone = round % 2 == 0;
    if !is_alone {
        faults.extend(random(prng, kinds, options));
        faults.extend(stream_breaks(&mut prng.fork("streams"), kinds));
    }
    (faults, is_alone)
}

fn is_selected(probe: usize, kinds: &[&str]) -> bool {
    PROBES[probe].iter().any(|kind| kinds.contains(kind))
}

fn at_each_site((trigger, ordinal, effect): (Trigger, u64, Effect)) -> RequestFault {
    RequestFault { trigger, is_per_site: true, ordinal, effect }
}

/// The selected riders of a probe, or all selected riders. A rider joins every probe if none of
/// its own is selected.
fn riders(kinds: &[&str], probe: Option<usize>) -> Vec<RequestFault> {
    let selected = RIDERS.iter().filter(|(kind, _)| kinds.contains(kind));
    let joining = selected.filter(|(_, probes)| {
        let has_own_probe = probes.iter().any(|it| is_selected(*it, kinds));
        !has_own_probe || probe.is_none_or(|it| probes.contains(&it))
    });
    joining.flat_map(|(kind, _)| rider_steps(kind, probe)).map(at_each_site).collect()
}

fn rider_steps(kind: &str, probe: Option<usize>) -> Vec<(Trigger, u64, Effect)> {
    let milliseconds = Duration::from_millis;
    match kind {
        // A short delay stays below the client's timeout, and a long one outlasts a slow rival.
        "write-race" => vec![
            (Trigger::WriteBack, 1, Effect::AwaitChange(milliseconds(1500))),
            (Trigger::WriteBack, 3, Effect::AwaitChange(milliseconds(800))),
            (Trigger::WriteBack, 6, Effect::AwaitChange(milliseconds(2500))),
        ],
        "stale-read" => vec![(Trigger::SerializableGet, 1, Effect::StaleFor(milliseconds(3000)))],
        "cut-off" => {
            let seconds = if probe.is_some() { 12 } else { 20 };
            vec![(Trigger::Watch, 1, Effect::CutOff(Duration::from_secs(seconds)))]
        }
        // Without a failover, the candidate is still missing when the user's check runs.
        _ if probe == Some(1) => vec![(Trigger::Campaign, 1, Effect::ExpireLease)],
        _ => vec![(Trigger::Campaign, 1, Effect::FailOver)],
    }
}

/// The faults of one kind in a probe. Later rounds strike later, or strike a recovery again.
fn steps(prng: &mut Prng, probe: usize, kind: &str, round: usize) -> Vec<(Trigger, u64, Effect)> {
    let milliseconds = Duration::from_millis;
    let is_late = round == 2;
    let after = milliseconds(prng.between(200, 800) + if is_late { 1500 } else { 0 });
    match (kind, probe) {
        ("expire-lease", 0) => {
            vec![(Trigger::LockedWrite, [2, 1, 3, 5][round], Effect::ExpireLease)]
        }
        ("expire-lease", _) if is_late => vec![
            (Trigger::KeepAlive, 1, Effect::LoseResponse),
            (Trigger::KeepAlive, 2, Effect::ExpireLease),
            (Trigger::KeepAlive, 6, Effect::ExpireLease),
            (Trigger::Grant, 2, Effect::LoseResponse),
        ],
        ("expire-lease", _) => {
            vec![(Trigger::KeepAlive, 1 + u64::from(round > 0), Effect::ExpireLease)]
        }
        ("list-gap", _) => vec![
            (Trigger::Get, 1, Effect::AwaitChange(milliseconds(800))),
            (
                Trigger::Watch,
                1,
                Effect::AwaitChange(milliseconds(if is_late { 3000 } else { 1500 })),
            ),
            (Trigger::Watch, 2, Effect::AwaitChange(milliseconds(1500))),
        ],
        ("break-watch", _) => {
            let effect = if probe == 1 { Effect::Break } else { Effect::Compact };
            // Breaking a resumed watch at once finds clients that take the revision of its
            // confirmation for that of their last event.
            let again = effect(if probe == 1 { Duration::ZERO } else { after });
            let again = (round > 0).then_some((Trigger::Watch, 2, again));
            [(Trigger::Watch, 1, effect(after))].into_iter().chain(again).collect()
        }
        _ => {
            let first = [3, 1, 6, 2][round];
            (first..first + LOSS_COUNT)
                .map(|it| (Trigger::Write, it, Effect::LoseResponse))
                .collect()
        }
    }
}

/// Each run omits some kinds, because one fault can hide the effect of another. For example, after
/// a compaction error the program reads its keys again, and so also sees the changes that its watch
/// missed earlier.
fn random(prng: &Prng, kinds: &[&str], options: &RequestOptions) -> Vec<RequestFault> {
    let mut faults = Vec::new();
    for kind in kinds.iter().filter(|kind| RANDOM_KINDS.contains(kind)) {
        let mut prng = prng.fork(kind);
        if kinds.len() > 1 && prng.chance(2, 5) {
            continue;
        }
        for _ in 0..prng.between(1, 3) {
            let (trigger, bits_max, effect) = random_effect(&mut prng, kind, options);
            let ordinal = random_ordinal(&mut prng, bits_max);
            faults.push(RequestFault { trigger, is_per_site: false, ordinal, effect });
        }
    }
    faults
}

/// Breaks the streams of keep-alives and of events at a random message.
fn stream_breaks(prng: &mut Prng, kinds: &[&str]) -> Vec<RequestFault> {
    let mut faults = Vec::new();
    for (kind, trigger) in [("expire-lease", Trigger::KeepAlive), ("break-watch", Trigger::Event)] {
        if kinds.contains(&kind) {
            let ordinal = random_ordinal(prng, 7);
            let effect = Effect::LoseResponse;
            faults.push(RequestFault { trigger, is_per_site: false, ordinal, effect });
        }
    }
    faults
}

/// Draws a number from 1 to `2^bits_max`. The number of requests that the program will send is
/// unknown, so each order of magnitude is equally likely.
pub(super) fn random_ordinal(prng: &mut Prng, bits_max: u64) -> u64 {
    let bits = prng.between(0, bits_max);
    prng.between(1, 1 << bits)
}

/// Draws a fault of this `kind` as `(trigger, bits, effect)`. The caller schedules the fault for
/// one of the first `2^bits` requests that match `trigger`.
fn random_effect(prng: &mut Prng, kind: &str, options: &RequestOptions) -> (Trigger, u64, Effect) {
    let time = Duration::from_millis(prng.between(50, 800));
    let is_first = prng.chance(1, 2);
    match kind {
        "lose-response" => {
            let trigger = prng.one_of(&[Trigger::Write, Trigger::Write, Trigger::Txn]);
            (trigger, 7, Effect::LoseResponse)
        }
        "break-watch" if is_first => (Trigger::Watch, 3, Effect::Compact(time)),
        "break-watch" => (Trigger::Watch, 3, Effect::Break(time)),
        "expire-lease" if is_first => (Trigger::KeepAlive, 3, Effect::ExpireLease),
        "expire-lease" => (Trigger::LockedWrite, 5, Effect::ExpireLease),
        "list-gap" if is_first && !options.writable_prefixes.is_empty() => {
            (prng.one_of(&[Trigger::List, Trigger::Get]), 3, Effect::Write)
        }
        "list-gap" => (Trigger::Watch, 3, Effect::Delay(time)),
        _ => (Trigger::SerializableGet, 5, Effect::Stale),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_seed(seed: u64, kinds: &[&str], prefixes: &[&str]) -> Vec<RequestFault> {
        let writable_prefixes = prefixes.iter().map(ToString::to_string).collect();
        let options = RequestOptions { writable_prefixes, ..RequestOptions::default() };
        draw(seed, &Prng::new(seed), kinds, &options).0
    }

    #[test]
    fn drawn_faults_depend_on_the_seed_and_round_trip_as_text() {
        let of_seed = |seed| of_seed(seed, KINDS, &["a/"]);
        assert_eq!(of_seed(1), of_seed(1));
        assert_ne!(of_seed(1), of_seed(13));
        let mut faults: Vec<_> = (0..50).flat_map(of_seed).collect();
        faults.push("on txn 3 kill leader".parse().unwrap());
        for fault in faults {
            assert_eq!(fault.to_string().parse(), Ok(fault));
        }
    }

    #[test]
    fn writes_are_drawn_only_if_allowed() {
        let mut faults = (0..50).flat_map(|seed| of_seed(seed, KINDS, &[]));
        assert!(faults.all(|fault| fault.effect != Effect::Write));
    }

    #[test]
    fn any_six_consecutive_seeds_probe_every_mistake() {
        for first in (0..30).chain([u64::MAX - 6]) {
            let faults = (first..first + 6).flat_map(|seed| of_seed(seed, KINDS, &[]));
            let lines: Vec<_> = faults.map(|fault| fault.to_string()).collect();
            for (request, effect) in [
                ("watch", "await-change"),
                ("watch", "break"),
                ("watch", "compact"),
                ("keep-alive", "expire-lease"),
                ("locked-write", "expire-lease"),
                ("write", "lose-response"),
                ("write-back", "await-change"),
                ("serializable-get", "stale"),
                ("watch", "cut-off"),
                ("campaign", "fail-over"),
            ] {
                let start = format!("on each {request} ");
                assert!(lines.iter().any(|it| it.starts_with(&start) && it.contains(effect)));
            }
        }
    }

    #[test]
    fn streams_break_at_each_of_their_first_messages() {
        let faults: Vec<_> = (0..1000).flat_map(|seed| of_seed(seed, KINDS, &[])).collect();
        for message in ["keep-alive", "event"] {
            for ordinal in 1..=10 {
                let line = format!("on {message} {ordinal} lose-response");
                assert!(faults.contains(&line.parse().unwrap()), "{line}");
            }
        }
    }

    #[test]
    fn rider_runs_without_its_own_probe() {
        let faults = of_seed(0, &["lose-response", "cut-off"], &[]);
        assert!(faults.iter().any(|fault| matches!(fault.effect, Effect::CutOff(_))));
    }

    #[test]
    fn every_seed_has_a_fault_of_a_single_selected_kind() {
        for kind in KINDS {
            for seed in 0..12 {
                let faults = of_seed(seed, &[kind], &[]);
                assert!(faults.iter().any(|fault| fault.kind() == Some(kind)), "{kind}");
            }
        }
    }
}
