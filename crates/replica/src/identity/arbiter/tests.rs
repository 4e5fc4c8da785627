use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, Prng};

use super::{
    Arbiter, Claim,
    ClaimError::{self, Duplicate, OriginalMayRun, Standalone, Unreachable},
    Occupant,
};

const GRACE: Duration = Duration::from_secs(5);

/// One server's view of one member. Addresses are single letters.
struct View {
    arbiter: Arbiter,
    now: Instant,
    listed: Vec<String>,
    occupants: BTreeMap<String, Occupant>,
    is_holder_connected: bool,
    is_standalone: bool,
}

fn addresses(letters: &str) -> Vec<String> {
    letters.chars().map(String::from).collect()
}

impl View {
    fn new(listed: &str) -> Self {
        Self {
            arbiter: Arbiter::new(GRACE),
            now: Instant::ZERO,
            listed: addresses(listed),
            occupants: BTreeMap::new(),
            is_holder_connected: false,
            is_standalone: false,
        }
    }

    /// Starts a process at `address`, and decides on its claim.
    fn start(&mut self, incarnation: u64, address: &str) -> Result<(), ClaimError> {
        let occupant = Occupant::Process(incarnation);
        self.occupants.insert(address.to_owned(), occupant);
        self.claim(incarnation, address)
    }

    fn claim(&mut self, incarnation: u64, advertised: &str) -> Result<(), ClaimError> {
        let probe = |address: String| {
            let occupant = self.occupants.get(&address).copied();
            (address, occupant.unwrap_or(Occupant::Absent))
        };
        let order = self.arbiter.addresses_to_probe(&self.listed, &addresses(advertised));
        let claim = Claim {
            incarnation,
            is_standalone: self.is_standalone,
            listed: &self.listed,
            probes: &order.into_iter().map(probe).collect::<Vec<_>>(),
            is_holder_connected: self.is_holder_connected,
        };
        let before = self.arbiter.holder();
        let result = self.arbiter.decide(self.now, &claim);
        assert_eq!(self.arbiter.holder(), result.map_or(before, |()| Some(incarnation)));
        result
    }

    /// Repeats a claim twice, one grace period apart, and returns the last result.
    fn insist(&mut self, incarnation: u64, advertised: &str) -> Result<(), ClaimError> {
        self.claim(incarnation, advertised).or_else(|_| {
            self.now = self.now + GRACE;
            self.claim(incarnation, advertised)
        })
    }
}

#[test]
fn process_at_the_registered_address_stays_whichever_started_later() {
    for (copy, address) in [(1, "x"), (9, "x"), (9, "b")] {
        let mut view = View::new("ab");
        assert_eq!(view.start(5, "a"), Ok(()));
        assert_eq!(view.start(copy, address), Err(Duplicate { incarnation: 5 }));
        view.arbiter = Arbiter::new(GRACE);
        assert_eq!(view.insist(copy, address), Err(Duplicate { incarnation: 5 }));
    }
}

#[test]
fn restart_is_accepted_at_once_despite_an_earlier_clock_and_a_stale_connection() {
    for address in ["a", "b", "x"] {
        let mut view = View::new("ab");
        view.start(5, address).or_else(|_| view.insist(5, address)).unwrap();
        view.is_holder_connected = true;
        assert_eq!(view.start(4, address), Ok(()));
    }
}

#[test]
fn copy_with_the_same_flags_on_another_host_is_never_accepted() {
    let mut view = View::new("a");
    assert_eq!(view.insist(9, "a"), Err(Unreachable));
    assert_eq!(view.start(5, "a"), Ok(()));
    assert_eq!(view.claim(9, "a"), Err(Duplicate { incarnation: 5 }));
}

#[test]
fn move_to_a_listed_address_is_accepted_at_once() {
    assert_eq!(View::new("ab").start(5, "b"), Ok(()), "all members have moved");
    assert_eq!(View::new("").start(5, "x"), Ok(()), "the member is a guest");
    let mut view = View::new("a");
    assert_eq!(view.start(5, "a"), Ok(()));
    view.listed = addresses("ba");
    view.is_holder_connected = true;
    view.is_standalone = true;
    assert_eq!(view.start(6, "b"), Ok(()), "the member was updated");
    assert_eq!(view.claim(5, "a"), Err(Duplicate { incarnation: 6 }));
}

#[test]
fn unregistered_move_is_accepted_after_the_grace_period_until_the_original_returns() {
    for address in ["b", "x"] {
        let mut view = View::new("ab");
        assert_eq!(view.start(5, "a"), Ok(()));
        view.occupants.clear();
        assert_eq!(view.start(6, address), Err(OriginalMayRun));
        assert_eq!(view.insist(6, address), Ok(()));
        view.is_holder_connected = true;
        assert_eq!(view.start(7, "y"), Err(Duplicate { incarnation: 6 }));
        assert_eq!(view.start(8, "a"), Ok(()));
        assert_eq!(view.claim(6, address), Err(Duplicate { incarnation: 8 }));
    }
}

#[test]
fn sign_of_the_original_restarts_the_grace_period() {
    let signs: [fn(&mut View); 3] = [
        |view| view.is_holder_connected = true,
        |view| view.occupants.extend([("a".to_owned(), Occupant::Unresponsive)]),
        |view| view.occupants.extend([("a".to_owned(), Occupant::Process(5))]),
    ];
    for sign in signs {
        let mut view = View::new("a");
        assert_eq!(view.start(9, "x"), Err(OriginalMayRun));
        sign(&mut view);
        assert!(view.insist(9, "x").is_err());
        view.is_holder_connected = false;
        view.occupants.remove("a");
        assert_eq!(view.claim(9, "x"), Err(OriginalMayRun));
    }
}

#[test]
fn standalone_copy_needs_a_listed_address() {
    let mut view = View { is_standalone: true, ..View::new("a") };
    assert_eq!(view.start(9, "x"), Err(Standalone));
    assert_eq!(view.insist(9, "x"), Err(Standalone));
    view.listed = addresses("x");
    assert_eq!(view.claim(9, "x"), Ok(()));
}

/// The original restarts at random, with any clock, and is never absent for a whole grace period.
#[test]
fn copies_never_displace_a_restarting_original() {
    for seed in 0..200 {
        let mut prng = Prng::new(seed);
        let mut view = View::new("a");
        let mut seen_at = view.now;
        for _ in 0..100 {
            view.now = view.now + prng.duration(Duration::ZERO, GRACE / 4);
            view.is_holder_connected = prng.chance(1, 4);
            if prng.chance(1, 8) || seen_at + GRACE <= view.now {
                assert_eq!(view.start(prng.between(100, 1 << 60), "a"), Ok(()), "seed {seed}");
                seen_at = view.now;
            } else if prng.chance(1, 2) {
                let occupant = prng.one_of(&[Occupant::Absent, Occupant::Unresponsive]);
                view.occupants.insert("a".to_owned(), occupant);
            }
            let (copy, address) = prng.one_of(&[(1, "x"), (1, "x"), (u64::MAX, "y")]);
            assert!(view.start(copy, address).is_err(), "seed {seed}");
        }
    }
}
