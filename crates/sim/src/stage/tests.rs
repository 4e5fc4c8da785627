use std::collections::BTreeMap;

use kvraft_base::{Disk, DiskError, MemberId, Prng};

use super::*;
use crate::shrink::Shrink;

/// A server that counts requests on disk and replies with the count. It skips the sync unless
/// `syncs` is set.
struct Counting {
    syncs: bool,
}

impl System for Counting {
    type Operation = u64;
    type Answer = u64;
    /// The client's request number, and the count.
    type Message = (u64, u64);
    type Server = u64;
    type Client = u64;

    fn draw(&self, _client: u64, number: u64, _prng: &mut Prng) -> u64 {
        number
    }

    fn start(&self, step: &mut Step<'_, Self>) -> Result<u64, DiskError> {
        let mut bytes = [0; 8];
        if let Ok(file) = step.disk().open("count") {
            file.read_at(0, &mut bytes)?;
        } else {
            let file = step.disk().create("count")?;
            file.write_at(0, &bytes)?;
            file.sync()?;
            step.disk().sync_dir("")?;
        }
        Ok(u64::from_le_bytes(bytes))
    }

    fn serve(
        &self,
        server: &mut u64,
        input: Input<Self>,
        step: &mut Step<'_, Self>,
    ) -> Result<(), DiskError> {
        if let Input::Message { from, message: (number, _) } = input {
            *server += 1;
            let file = step.disk().open("count")?;
            file.write_at(0, &server.to_le_bytes())?;
            if self.syncs {
                file.sync()?;
            }
            step.send(from, (number, *server));
        }
        Ok(())
    }

    fn client(&self, _number: u64) -> u64 {
        0
    }

    fn act(&self, client: &mut u64, input: Input<Self>, step: &mut Step<'_, Self>) {
        assert!(!step.me().is_server() && format!("{step:?}").starts_with("Step(Client("));
        let origin_ms = step.wall_ms() - step.now().0 / 1_000_000;
        assert_eq!(origin_ms.try_into(), Ok(host::WALL_ORIGIN_MS), "servers have the same origin");
        match input {
            Input::Ask(_) | Input::Wake => {
                *client += 1;
                step.send(Endpoint::Server(MemberId(1)), (*client, 0));
                let timeout_ms = step.prng().between(250, 350);
                step.wake_after(Duration::from_millis(timeout_ms));
            }
            Input::Message { message: (number, count), .. } if number == *client => {
                *client += 1;
                step.answer(count);
            }
            Input::Message { .. } => {}
        }
    }

    fn check(&self, servers: &BTreeMap<MemberId, &u64>) -> Result<(), BrokenRule> {
        match servers.values().find(|count| 1_000 < ***count) {
            Some(count) => Err(BrokenRule::new("small", format!("{count}"))),
            None => Ok(()),
        }
    }

    /// A call made after another has returned must not get a lower count.
    fn judge(&self, calls: &[ClientCall<Self>]) -> Result<(), BrokenRule> {
        let is_wrong = |early: &ClientCall<Self>, late: &ClientCall<Self>| {
            early.returned.is_some_and(|returned_at| returned_at < late.called)
                && late.op.1.is_some_and(|count| Some(count) < early.op.1)
        };
        for early in calls {
            if let Some(late) = calls.iter().find(|late| is_wrong(early, late)) {
                return Err(BrokenRule::new("grows", format!("{early:?}, then {late:?}")));
            }
        }
        Ok(())
    }
}

const SCRIPT: &str = "\
seed 7
set servers 1
set network-delay 0.001s
client 1 after 0.001s 1
client 1 after 0.500s 2
client 1 after 0.500s 3
at 0.700s crash 1
at 0.800s restart 1
";

fn script(text: &str) -> Script<u64> {
    text.parse().expect("the script is valid")
}

#[test]
fn scripts_round_trip() {
    assert_eq!(script(SCRIPT).to_string(), SCRIPT);
    for seed in 0..50 {
        let drawn = Script::draw(&Counting { syncs: true }, seed, DrawOptions::default());
        assert_eq!(script(&drawn.to_string()), drawn, "seed {seed}");
    }
}

#[test]
fn invalid_lines_are_reported_with_number_and_reason() {
    let wrong = [
        ("at 1.000s crash leader", "does not support"),
        ("at 1.000s transfer any", "does not support"),
        ("at 9.000s crash 1", "the first phase ends at 5.000s"),
        ("set servants 3", "no such setting: servants"),
        ("client 1 at 0.001s 1", "write client NUMBER after TIME OPERATION"),
        ("client 1 after 0.001s one", "invalid digit"),
    ];
    for (line, reason) in wrong {
        let error = format!("seed 1\n{line}\n").parse::<Script<u64>>().expect_err(line);
        assert_eq!(error.line_number, 2);
        assert!(error.reason.contains(reason), "{error}");
    }
}

/// A script always gives the same run, recorded or not. A different seed gives a different run.
#[test]
fn a_play_is_a_function_of_its_script() {
    let system = Counting { syncs: true };
    for seed in 0..30 {
        let script = Script::draw(&system, seed, DrawOptions::default());
        let played = play(&system, &script);
        assert_eq!(played.broken, None, "seed {seed}");
        let again = play_and_record(&system, &script);
        assert_eq!(played.trace_hash, again.trace_hash, "seed {seed}");
        assert_eq!(again.recorded.map(|run| run.check()), Some(Ok(())), "seed {seed}");
        let other = play(&system, &Script { seed: seed + 100, ..script });
        assert_ne!(played.trace_hash, other.trace_hash, "seed {seed}");
    }
}

/// A missing sync loses data on power loss, and the failing script shrinks to a minimal one.
#[test]
fn a_missing_sync_is_found_and_shrunk() {
    let system = Counting { syncs: false };
    let options = DrawOptions { servers: Some(1), ..DrawOptions::default() };
    let mut drawn = (0..200).map(|seed| Script::draw(&system, seed, options));
    let failing = drawn.find(|script| play(&system, script).broken.is_some()).expect("found");
    let shrunk = shrink_script(&system, &failing, 5_000).expect("it fails");
    assert!(shrunk.is_minimal);
    assert_eq!(shrunk.smallest.check.as_deref(), Some("grows"));
    assert!(shrunk.smallest.item_count() <= 10, "{}", shrunk.smallest);
    let broken = play(&system, &shrunk.smallest).broken;
    assert_eq!(broken.map(|broken| broken.check).as_deref(), Some("grows"));
    assert_eq!(shrink_script(&Counting { syncs: true }, &failing, 10), None);
}

#[test]
fn violation_is_reported_by_rule_name() {
    let system = Counting { syncs: true };
    let broken = |text: &str| play(&system, &script(text)).broken.map(|broken| broken.check);
    assert_eq!(broken(SCRIPT), None);
    let long = format!("{SCRIPT}set first-phase 61.000s\n");
    assert_eq!(broken(&long), None, "a long first phase is not a violation");
    let many = "set servers 1\n".to_owned() + &"client 1 after 0.001s 1\n".repeat(1_001);
    assert_eq!(broken(&many).as_deref(), Some("small"));
}

#[test]
fn mutated_scripts_are_rejected_or_round_trip() {
    let counting = Counting { syncs: true };
    let draw = |seed| Script::draw(&counting, seed, DrawOptions::default()).to_string();
    kvraft_fuzzing::read_mutated(&(0..20).map(draw).collect::<Vec<_>>(), 1500, |bytes| {
        if let Ok(script) = String::from_utf8_lossy(bytes).parse::<Script<u64>>() {
            assert_eq!(script.to_string().parse(), Ok(script));
        }
    });
}
