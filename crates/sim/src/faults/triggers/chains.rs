//! Draws chains of faults, in which each fault waits for the cluster's reaction to the previous one.
//!
//! Independent faults rarely interrupt several elections in a row. They also leave a recovered server
//! enough time to overwrite a mistake of its recovery, before anything depends on that server.

use std::time::Duration;

use FaultKind as K;
use kvraft_base::Prng;

use crate::{
    plan::{FaultKind, directive::Prolong},
    time::seconds,
    types::{Draft, draw_index},
};

/// Faults, with the kinds that they need. `SOON` stands for a time within which the peers notice
/// nothing, `LATER` for one in which they elect a leader and move on, and `ANY` for either.
/// `FEW` stands for a small number.
type Template = (&'static [FaultKind], &'static str);

const DEPOSITIONS: &[Template] = &[
    (&[K::Crash], "crash it then ANY restart it"),
    (&[K::Partition], "isolate it then LATER heal"),
    (&[K::Partition], "partition mute it then LATER heal"),
    (&[K::Transfer], "transfer other"),
    (&[K::Transfer], "transfer other then ANY transfer it"),
];

const ELECTION_EVENTS: [&str; 6] =
    ["campaign", "vote", "election", "election", "commit", "truncation"];

const INTERRUPTIONS: &[Template] = &[
    (&[K::Crash], "crash it then ANY restart it"),
    (&[K::Crash], "crash other then SOON restart other"),
    (&[K::Partition], "heal then 0s isolate it then LATER heal"),
    (&[K::Partition], "heal then 0s partition deaf it then LATER heal"),
    (&[K::Partition], "heal then 0s partition split it,other then LATER heal"),
    (&[K::Pause], "pause it then LATER resume it"),
    (&[K::Stall, K::Crash], "hang it then ANY crash it then 0s unhang it then SOON restart it"),
    (&[K::Transfer], "transfer other"),
];

/// Faults that a server must recover from.
const OUTAGES: &[Template] = &[
    (&[K::Crash], "crash other then LATER restart other"),
    (&[K::Kill], "kill it then LATER restart it"),
    (&[K::Fuse], "fuse other 2 then LATER restart other"),
];

/// Events after which a server removes or replaces files.
const STORAGE_EVENTS: [&str; 5] = ["checkpoint", "compaction", "index", "chunk", "snapshot"];

/// Power losses during the file operations that follow [`STORAGE_EVENTS`].
const AMBUSHES: &[Template] = &[
    (&[K::Ambush], "ambush it remove 1 then ANY restart it then LATER restart it"),
    (&[K::Ambush], "ambush it rename 1 then ANY restart it then LATER restart it"),
    (&[K::Ambush], "ambush it sync-dir 1 then ANY restart it then LATER restart it"),
];

/// Faults that make a server read its disk again, or make the cluster depend on its data.
const EXPOSURES: &[Template] = &[
    (&[K::Crash], "crash it then SOON restart it"),
    (&[K::Kill, K::Crash], "kill it then SOON restart it then SOON crash it then SOON restart it"),
    (&[K::Fuse], "fuse it 2 then ANY restart it"),
    (&[K::Power], "crash all then SOON restart it then 0s restart other then ANY restart all"),
    (&[K::Crash], "crash leader then LATER restart all"),
    (&[K::Transfer, K::Crash], "transfer it then ANY crash other then LATER restart other"),
];

/// Faults that restart a server before, or while, its peers repair its log.
const REPAIR_INTERRUPTIONS: &[Template] = &[
    (&[K::Fuse], "fuse it FEW then ANY restart it then LATER restart it"),
    (&[K::Ambush], "ambush it write FEW then ANY restart it then LATER restart it"),
    (&[K::Ambush], "ambush it sync FEW then ANY restart it then LATER restart it"),
    (&[K::Crash], "crash it then SOON restart it"),
    (&[K::Stop], "stop it then ANY restart it"),
    (&[K::Partition, K::Kill], "isolate it then ANY kill it then 0s restart it then SOON heal"),
];

pub(super) fn draw(draft: &mut Draft, prng: &mut Prng) {
    interrupt_log_repairs(draft, &mut prng.fork("log repairs"));
    draw_flapping_voter(draft, &mut prng.fork("preferred"));
    let mut lines = Vec::new();
    let start = |prng: &mut Prng| format!("commit {}", prng.between(2, 60));
    if draft.config.servers > 1 && prng.chance(1, 4) {
        let mut chain = vec![(start(prng), DEPOSITIONS)];
        for _ in 0..prng.between(2, 5) {
            chain.push((format!("{} 1", prng.one_of(&ELECTION_EVENTS)), INTERRUPTIONS));
        }
        lines.push(chain);
    }
    let again = || ("start 1".to_owned(), EXPOSURES);
    for (event, one_in) in [(prng.one_of(&STORAGE_EVENTS), 6), ("discard", 2)] {
        if prng.chance(1, one_in) {
            lines.push(vec![(format!("{event} 1"), AMBUSHES), again()]);
        }
    }
    if prng.chance(1, 4) {
        lines.push(vec![(start(prng), OUTAGES), again(), again()]);
    }
    // Most runs lack these events, so most of these lines cost nothing.
    for event in ["install", "rewrite", "damage", "restore", "truncation", "discard"] {
        if prng.chance(1, 3) {
            let mut chain = vec![(format!("{event} {}", prng.one_of(&[1, 1, 2])), EXPOSURES)];
            chain.extend(prng.chance(1, 3).then(again));
            lines.push(chain);
        }
    }
    if draft.has::<Prolong>() {
        lines.push(vec![(format!("prolong {}", prng.between(1, 2)), INTERRUPTIONS)]);
    }
    for chain in lines {
        let clauses = chain.iter().map(|(event, faults)| draw_clause(draft, event, faults, prng));
        if let Some(clauses) = clauses.collect::<Option<Vec<_>>>() {
            draft.add_line(&clauses.join(" "));
        }
    }
}

/// Interrupts some repairs of damaged logs. Otherwise a repair ends within a few round trips, long
/// before the next fault.
pub(crate) fn interrupt_log_repairs(draft: &mut Draft, prng: &mut Prng) {
    for number in 1..=prng.one_of(&[0, 2, 8]) {
        let clause = draw_clause(draft, &format!("loss {number}"), REPAIR_INTERRUPTIONS, prng);
        if let Some(clause) = clause
            && prng.chance(2, 3)
        {
            draft.add_line(&clause);
        }
    }
}

/// Gives one voter the highest priority, and crashes it whenever leadership is about to move.
fn draw_flapping_voter(draft: &mut Draft, prng: &mut Prng) {
    let count = draft.config.leader_priorities.len();
    if count < 2 || !draft.allows(K::Crash) || !prng.chance(1, 4) {
        return;
    }
    let id = draw_index(prng, count) + 1;
    draft.config.leader_priorities[id - 1] = u8::MAX;
    let timeout = draft.config.election_timeout;
    // Other faults would replace the leader that counts the failed transfers.
    draft.faults_from = (timeout * 14).min(draft.config.faults_until / 2).max(draft.faults_from);
    let crash = |down| format!("0s crash {id} then {} restart {id}", seconds(down));
    let again = format!(" on transfer 1 {}", crash(prng.duration(timeout / 100, timeout / 2)));
    draft.add_line(&format!("on election 1 {}{}", crash(timeout * 5 / 2), again.repeat(4)));
}

/// Returns `None` if the user's choice of faults permits none of the templates.
fn draw_clause(draft: &Draft, event: &str, faults: &[Template], prng: &mut Prng) -> Option<String> {
    let is_allowed = |(kinds, _): &&Template| kinds.iter().all(|kind| draft.allows(*kind));
    let (_, template) = *prng.pick(&faults.iter().filter(is_allowed).collect::<Vec<_>>())?;
    let timeout = draft.config.election_timeout;
    let soon = (timeout / 100, timeout / 10);
    let later = (timeout * 2, timeout * 3);
    let delay_max = prng.one_of(&[Duration::ZERO, timeout / 100, timeout / 10, timeout / 2]);
    let delay = seconds(prng.duration(Duration::ZERO, delay_max));
    let words = template.split(' ').map(|word| {
        let (least, most) = match word {
            "SOON" => soon,
            "LATER" => later,
            "ANY" => prng.one_of(&[soon, (soon.1, later.0)]),
            "FEW" => return prng.between(1, 8).to_string(),
            _ => return word.to_owned(),
        };
        seconds(prng.duration(least, most))
    });
    Some(format!("on {event} {delay} {}", words.collect::<Vec<_>>().join(" ")))
}
