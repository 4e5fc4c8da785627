//! Draws the `client` lines of a plan: the clients and their operations.
//!
//! Invariant: each client has its own generator, so adding or removing a client does not change the
//! others.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{LeaseId, MemberId, Prng};
use kvraft_history::Action;

use super::leased_keys;
use crate::{
    plan::{ClientPlan, FaultKind, Intent, PlannedOperation},
    types::{ClientMix, Draft},
    workloads::locks::LOCK_COUNT,
};

/// Sorts before every key of the workload.
const FIRST_KEY: &[u8] = b"k";
/// Sorts after every key of the workload.
const END_KEY: &[u8] = b"l";

/// Historical reads and compactions go back fewer than this many revisions.
const BACK_END: u64 = 12;

/// The minimum number of operations that a client runs after the fault phase, if its servers were
/// repaired.
const RESERVE_OPERATION_COUNT: u64 = 2;

/// The session TTLs that clients request. Some expire during a run, and some never do.
const TTLS_MS: [u64; 3] = [2_000, 10_000, 3_600_000];

pub(crate) fn draw_clients(seed: u64, draft: &Draft) -> Vec<ClientPlan> {
    let root = Prng::new(seed);
    let client_prng = root.fork("clients");
    let mut budget_prng = root.fork("budgets");
    let draw = |id| {
        let mut prng = client_prng.fork(&format!("client {id}"));
        let budget = budget_prng.between(1, draft.ops_max);
        // Client 1 always writes. In runs with stale leaders, client 2 only reads, so that it can
        // observe stale data.
        let is_wanted = id == 2 && draft.kinds.has(FaultKind::StaleLeader);
        if id > 1 && (is_wanted || prng.fork("reader").chance(1, READERS_ONE_IN)) {
            return draw_reader(id, draft, &mut prng);
        }
        let mut client = draw_client(id, draft, &mut prng);
        let pause_max = prng.fork("pace").one_of(&PAUSES_MAX);
        let lease_prng = prng.fork("leased keys");
        let mix = draft.mix;
        let mut operations = OperationDraw { client: id, mix, prng, lease_prng, value_count: 0 };
        client.operations = operations.draw_all(budget, pause_max);
        client
    };
    (1..=draft.clients).map(draw).collect()
}

fn draw_client(id: u64, draft: &Draft, prng: &mut Prng) -> ClientPlan {
    let millis = Duration::from_millis;
    let is_numbered = prng.chance(2, 3);
    let session = is_numbered.then(|| millis(prng.one_of(&TTLS_MS)));
    // A write without a sequence number is never retried, so a longer timeout gains nothing.
    let timeouts: &[Duration] = if is_numbered {
        &[millis(3_000), millis(10_000), millis(60_000)]
    } else {
        &[millis(1_000), millis(3_000)]
    };
    let is_pinned = prng.chance(2, 3);
    // Use the shortest timeout if tables fill up, because a client cannot free space while its
    // write is waiting for space.
    let timeouts = if draft.mix.fills_tables { &timeouts[..1] } else { timeouts };
    // A response can take a whole election timeout, so a shorter timeout would be futile.
    let least = draft.config.election_timeout;
    ClientPlan {
        id,
        home: MemberId(1 + (id - 1) % draft.config.servers),
        is_pinned,
        session,
        pause_max: prng.one_of(&[millis(50), millis(500)]),
        attempt_timeout: least.max(prng.one_of(&[millis(500), millis(2_000)])),
        operation_timeout: least.max(*prng.pick(timeouts).expect("the list is not empty")),
        operations: Vec::new(),
    }
}

/// Draws a client that only reads from one server, with short timeouts so that each read is a new
/// operation. Only a read that starts after a write was acknowledged can show that a server is
/// stale.
fn draw_reader(id: u64, draft: &Draft, prng: &mut Prng) -> ClientPlan {
    let mut client = ClientPlan {
        home: MemberId(1 + (id - 1) % draft.config.servers),
        is_pinned: true,
        pause_max: READ_TIME_MAX,
        attempt_timeout: READ_TIME_MAX,
        operation_timeout: READ_TIME_MAX,
        ..ClientPlan::plain(id)
    };
    for _ in 0..draft.ops_max {
        let after = prng.duration(Duration::from_millis(1), READ_PAUSE_MAX);
        let key = Bytes::from(format!("k{}", prng.below(draft.mix.keys)));
        client.operations.push(PlannedOperation::new(after, Intent::get(key)));
    }
    client
}

/// In runs with leased keys, one in this many operations targets such a key.
const LEASED_ONE_IN: u64 = 5;

/// One in this many clients only reads.
const READERS_ONE_IN: u64 = 4;

/// The timeout of a read-only client.
const READ_TIME_MAX: Duration = Duration::from_millis(250);

/// The longest pause of a read-only client, chosen so that the reads span the fault phase.
const READ_PAUSE_MAX: Duration = Duration::from_millis(200);

/// The possible maximum pauses between a client's operations. Fast clients finish long before the
/// fault phase ends, while slow ones generate light load throughout.
const PAUSES_MAX: [Duration; 4] =
    [FAST_PAUSE_MAX, FAST_PAUSE_MAX, Duration::from_millis(250), Duration::from_millis(800)];

const FAST_PAUSE_MAX: Duration = Duration::from_millis(50);

struct OperationDraw {
    client: u64,
    mix: ClientMix,
    prng: Prng,
    lease_prng: Prng,
    value_count: u64,
}

impl OperationDraw {
    fn draw_all(&mut self, budget: u64, pause_max: Duration) -> Vec<PlannedOperation> {
        let mut operations = Vec::new();
        for number in 0..budget + RESERVE_OPERATION_COUNT {
            let is_reserve = budget <= number;
            // Operations that run after the fault phase have only short pauses between them.
            let longest = if is_reserve { FAST_PAUSE_MAX } else { pause_max };
            let pause = self.prng.duration(Duration::from_millis(1), longest);
            let after = if number == 0 { Duration::from_millis(1) } else { pause };
            let frees_space = self.mix.fills_tables && number == budget;
            let intent = if frees_space { Intent::Compact { back: 0 } } else { self.draw() };
            operations.push(PlannedOperation { after, is_reserve, intent });
        }
        operations
    }

    fn draw(&mut self) -> Intent {
        if self.mix.has_leased_keys && self.lease_prng.chance(1, LEASED_ONE_IN) {
            return self.draw_leased();
        }
        let key = Bytes::from(format!("k{}", self.prng.below(self.mix.keys)));
        match self.prng.below(12) {
            0..=4 => Intent::One(self.put(key)),
            5 => Intent::One(Action::Delete { key, end: None }),
            6 if self.mix.rich => Intent::Swap { key, value: self.value() },
            7 if self.mix.rich => self.draw_wide(),
            8 if self.mix.stale_reads => Intent::Stale(Action::Range { key, end: None }),
            9 if self.mix.reads_history || self.mix.fills_tables => self.draw_historical(key),
            _ => Intent::get(key),
        }
    }

    fn draw_leased(&mut self) -> Intent {
        let lock = self.lease_prng.between(1, LOCK_COUNT.unsigned_abs());
        let key = leased_keys::key_of(LeaseId(lock.cast_signed()));
        match self.lease_prng.below(5) {
            0 => Intent::One(Action::Delete { key, end: None }),
            1 => Intent::get(key),
            _ => Intent::One(self.put(key)),
        }
    }

    /// Draws a historical read or a compaction, usually close to the latest revision, so that some
    /// reads hit compacted revisions.
    fn draw_historical(&mut self, key: Bytes) -> Intent {
        let back = self.prng.below(BACK_END);
        match self.prng.below(4) {
            0 => Intent::Compact { back },
            1 => {
                let key = Bytes::from_static(FIRST_KEY);
                let end = Bytes::from_static(END_KEY);
                Intent::Past { key, end: Some(end), back }
            }
            _ => Intent::Past { key, end: None, back },
        }
    }

    fn value(&mut self) -> Bytes {
        self.value_count += 1;
        Bytes::from(format!("c{}v{}", self.client, self.value_count))
    }

    fn put(&mut self, key: Bytes) -> Action {
        Action::Put { key, value: self.value() }
    }

    /// Draws a multi-key operation.
    fn draw_wide(&mut self) -> Intent {
        let key = Bytes::from_static(FIRST_KEY);
        let end = Some(Bytes::from_static(END_KEY));
        match self.prng.below(6) {
            0 => {
                let low = Bytes::from(format!("k{}", self.prng.below(self.mix.keys)));
                Intent::One(Action::Delete { key: low, end })
            }
            1 => Intent::Together(vec![self.put(Bytes::from("k0")), self.put(Bytes::from("k1"))]),
            _ => Intent::One(Action::Range { key, end }),
        }
    }
}
