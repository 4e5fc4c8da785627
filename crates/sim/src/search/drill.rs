//! Draws drills: short runs that bring servers into the transient states of one subject, hold them
//! there, and send every kind of request and a second fault.
//!
//! A drill has several rounds, so that one process enters the same state repeatedly.

mod subjects;

use std::time::Duration;

use kvraft_base::Prng;
use kvraft_raft::LeaseReads;
use kvraft_replica::TransientState;

use self::subjects::SUBJECTS;
use crate::{
    plan::{
        DISK_RESERVE_BYTES, DRIFT_PPM_MAX, DirectiveType, FaultKinds,
        directive::{self, Api, ApiRequest, Prolong},
    },
    run::draws,
    time::seconds,
    types::{Choices, ClientMix, ClusterConfig, Draft},
    world::Draw,
};

/// A seed is a drill if `seed % SEED_PERIOD` is one of these.
const SEED_REMAINDERS: [u64; 2] = [1, 2];
const SEED_PERIOD: u64 = 4;

const SERVER_COUNT_MIN: u64 = 3;

/// The shipped value. The servers' other timeouts do not shrink with a shorter one.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The start of the first round. Until then, the cluster forms and receives some data.
const START: Duration = Duration::from_secs(2);

/// The keywords of the cheap workloads and faults, which a drill draws as any other run does.
const DRAWN_KEYWORDS: &[&str] = &[
    Api::KEYWORD,
    directive::Audit::KEYWORD,
    directive::Backup::KEYWORD,
    directive::Contenders::KEYWORD,
    directive::ExpectRest::KEYWORD,
    directive::Hold::KEYWORD,
    directive::LateFrames::KEYWORD,
    directive::LeaseUsers::KEYWORD,
    directive::Logins::KEYWORD,
    directive::RecordFlights::KEYWORD,
    directive::RootPassword::KEYWORD,
    Draw::SIZES.keyword,
];

/// The second faults of every subject. `SEED` stands for a random number.
const SECOND_FAULTS: [&str; 10] = [
    "crash it then 0.1s restart it",
    "kill it then 0.05s restart it then 0.1s crash it then 0.05s restart it",
    "fuse it 3 then 0.6s restart it",
    "truncate-journal it SEED",
    "crash leader then 0.5s restart all",
    "disconnect it then 0.02s reconnect it",
    "isolate it then 1.6s heal",
    "pause it then 1.2s resume it",
    "transfer other",
    "change add-learner+",
];

/// Returns the drill of a seed, if it has one. Successive drills take the subjects in turn.
pub(super) fn draw(seed: u64, choices: Choices) -> Option<Draft> {
    let (place, _) =
        (0..).zip(SEED_REMAINDERS).find(|(_, remainder)| seed % SEED_PERIOD == *remainder)?;
    let servers = choices.servers.unwrap_or(SERVER_COUNT_MIN);
    if !choices.leaves_run_to_seed() || servers < SERVER_COUNT_MIN {
        return None;
    }
    let number = seed / SEED_PERIOD * SEED_REMAINDERS.len() as u64 + place;
    let subject = SUBJECTS[usize::try_from(number % SUBJECTS.len() as u64).ok()?];
    let mut prng = Prng::new(seed).fork("drill");
    let mut draft = draw_base(choices, servers, &mut prng);
    draft.draw_policies(seed);
    let target = prng.between(1, SERVER_COUNT_MIN);
    let mut drill = Drill { draft, prng, target, subject_faults: &[] };
    drill.omit_gate_one_in(5);
    // The subjects write their keys in bulk.
    drill.draft.config.txn_ops = Some(500);
    subject(&mut drill);
    drill.draw_second_faults();
    drill.draw_registered();
    Some(drill.draft)
}

/// Draws the shipped configuration, scaled down, with few clients and no faults.
fn draw_base(choices: Choices, servers: u64, prng: &mut Prng) -> Draft {
    let lease = LeaseReads { drift_ppm_max: 1_000, margin: Duration::ZERO };
    let mut config = ClusterConfig {
        servers,
        election_timeout: ELECTION_TIMEOUT,
        heartbeat_interval: ELECTION_TIMEOUT / 5,
        free_disks: prng.chance(1, 2),
        segment_size_bytes: 64 << 10,
        record_segment_size_bytes: prng.one_of(&[8 << 10, 128 << 10]),
        index_run_changes: prng.one_of(&[48, 96]),
        disk_reserve: DISK_RESERVE_BYTES,
        scrub_interval: ELECTION_TIMEOUT * 6,
        accounts: prng.chance(3, 5),
        watchers: prng.between(1, 2),
        holders: prng.one_of(&[0, 0, 1]),
        lease: prng.chance(1, 6).then_some(lease),
        coordinator: prng.chance(1, 4),
        leave_broken: prng.chance(1, 2),
        is_rehearsed: prng.chance(1, 4),
        searched: prng.chance(1, 2),
        trace_line_count: choices.trace_line_count,
        ..ClusterConfig::plain()
    };
    config.network.delay_min = Duration::from_micros(prng.one_of(&[100, 1_000, 5_000]));
    config.network.delay_extra_mean = config.network.delay_min;
    let mix = ClientMix {
        keys: 2,
        rich: true,
        stale_reads: true,
        reads_history: false,
        fills_tables: false,
        has_leased_keys: config.has_leased_keys(),
    };
    Draft {
        choices,
        config,
        clients: 2,
        ops_max: 12,
        mix,
        kinds: FaultKinds::NONE,
        faults_from: Duration::ZERO,
        drift_ppm: DRIFT_PPM_MAX,
        directives: Vec::new(),
        data_bytes: 0,
        is_drill: true,
    }
}

/// A drill while it is being drawn.
struct Drill {
    draft: Draft,
    prng: Prng,
    /// The server that the subject's first faults hit.
    target: u64,
    /// The second faults that suit this subject. Half of the prolonged states get one of them.
    subject_faults: &'static [&'static str],
}

impl Drill {
    /// Sets the length of the fault phase, and returns the start of each round.
    fn schedule_rounds(&mut self, count: u32, length: Duration) -> Vec<Duration> {
        self.draft.config.faults_until = START + length * count;
        (0..count).map(|round| START + length * round).collect()
    }

    /// In most degraded modes, the permission gate keeps requests from the lanes.
    fn omit_gate_one_in(&mut self, count: u64) {
        if self.prng.chance(1, count) {
            self.draft.config.has_permission_gate = false;
        }
    }

    fn request(&mut self, at: Duration, request: &str) {
        self.draft.add(Api { at, request: ApiRequest::new("root", request) });
    }

    /// Adds faults in the syntax of an `on` line. `TARGET` stands for [`Self::target`].
    fn inject(&mut self, at: Duration, faults: &str) {
        let faults = faults.replace("TARGET", &self.target.to_string());
        self.draft.add_line(&format!("on start 1 {} {faults}", seconds(at)));
    }

    fn prolong_for(&mut self, state: TransientState, from: Duration, lasts: Duration) {
        self.draft.add(Prolong { state, from, lasts });
    }

    /// Prolongs one of these states, too briefly for an election.
    fn prolong(&mut self, states: &[TransientState], from: Duration) {
        let state = *self.prng.pick(states).expect("a subject names its states");
        let lasts = self.prng.duration(ELECTION_TIMEOUT / 8, ELECTION_TIMEOUT * 3 / 4);
        self.prolong_for(state, from, lasts);
    }

    /// Leaves many prolonged states without a second fault, because a crash erases mistakes in memory.
    fn draw_second_faults(&mut self) {
        let count = self.draft.all::<Prolong>().count();
        for number in 1..=count {
            let choices: &[&str] = match self.prng.below(4) {
                0 => &SECOND_FAULTS,
                1 => &[],
                _ => self.subject_faults,
            };
            let Some(faults) = self.prng.pick(choices) else { continue };
            let faults = faults.replace("SEED", &self.prng.next_u64().to_string());
            let delay_max = ELECTION_TIMEOUT / self.prng.one_of(&[2, 8, 32]);
            let delay = seconds(self.prng.duration(Duration::ZERO, delay_max));
            self.draft.add_line(&format!("on prolong {number} {delay} {faults}"));
        }
        if self.draft.config.coordinator {
            let number = self.prng.between(1, count as u64);
            self.draft.add_line(&format!(
                "on prolong {number} 0s coordinator lie then 3s coordinator mend"
            ));
        }
    }

    fn draw_registered(&mut self) {
        for draw in draws().filter(|draw| DRAWN_KEYWORDS.contains(&draw.keyword)) {
            draw.run(&mut self.draft, &self.prng);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drills_aim_at_every_transient_state() {
        let drafts: Vec<_> = (0..400).filter_map(|seed| draw(seed, Choices::default())).collect();
        for state in TransientState::ALL {
            let mut lines = drafts.iter().flat_map(Draft::all::<Prolong>);
            assert!(lines.any(|line| line.state == *state), "no subject has {}", state.name());
        }
    }
}
