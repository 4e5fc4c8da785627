//! Runs a custom, non-Raft system in the simulator: the replicated register of Attiya, Bar-Noy and
//! Dolev ("Sharing memory robustly in message-passing systems", 1995).
//!
//! Each server stores a value and a timestamp. A writer queries a majority for the highest
//! timestamp, then stores its value with a higher one on a majority. A reader also writes the value
//! it read back to a majority, so that no later reader sees an older one.
//!
//! `half_is_enough` plants a bug: two of four servers count as a majority. The simulator finds it,
//! shrinks it to a few lines, and renders it as an HTML page:
//!
//! `cargo run -p kvraft-sim --example register -- PAGE.html`

use kvraft_sim::stage::{
    BrokenRule, ClientCall, DrawOptions, Input, Script, Step, System, check_linearizable, play,
    play_and_record, shrink_script,
};
use kvraft_sim::{Disk, DiskError, DiskErrorKind, DiskFile, Endpoint, Model, Prng, page};
use std::{collections::BTreeSet, time::Duration};

struct Register {
    half_is_enough: bool,
}

/// Returns the value of a `write NUMBER` operation; any other operation is a read.
fn written(operation: &str) -> Option<u64> {
    operation.strip_prefix("write ")?.parse().ok()
}

/// A timestamp (counter and writer id) and a value.
type Stamped = ((u64, u64), u64);

#[derive(Clone, Debug)]
enum Message {
    Ask { round: u64 },
    Store { round: u64, stamped: Stamped },
    Response { round: u64, stamped: Stamped },
}

/// A client and the progress of its current operation.
#[derive(Default)]
struct Client {
    number: u64,
    write: Option<u64>,
    /// Counts broadcast rounds. Responses to earlier rounds are ignored.
    round: u64,
    is_storing: bool,
    newest: Stamped,
    responders: BTreeSet<Endpoint>,
}

impl Client {
    fn ask(&mut self, step: &mut Step<'_, Register>) {
        let round = self.round;
        let stamped = self.newest;
        let store = Message::Store { round, stamped };
        step.send_to_all(&if self.is_storing { store } else { Message::Ask { round } });
        step.wake_after(Duration::from_millis(200));
    }

    fn on_majority(&mut self, step: &mut Step<'_, Register>) {
        self.round += 1;
        self.responders.clear();
        if self.is_storing {
            return step.answer(self.newest.1);
        }
        if let Some(value) = self.write {
            self.newest = ((self.newest.0.0 + 1, self.number), value);
        }
        self.is_storing = true;
        self.ask(step);
    }
}

impl System for Register {
    type Operation = String;
    type Answer = u64;
    type Message = Message;
    type Server = (Box<dyn DiskFile>, Stamped);
    type Client = Client;

    fn draw(&self, client: u64, number: u64, prng: &mut Prng) -> String {
        let write = format!("write {}", client * 1_000 + number);
        if prng.chance(1, 3) { write } else { "read".to_owned() }
    }

    fn start(&self, step: &mut Step<'_, Self>) -> Result<Self::Server, DiskError> {
        let mut bytes = [0; 24];
        let file = match step.disk().open("register") {
            Ok(file) => file,
            Err(error) if error.kind == DiskErrorKind::NotFound => {
                step.disk().create("register")?
            }
            Err(error) => return Err(error),
        };
        let size = usize::try_from(file.size()?).expect("a small file");
        file.read_at(0, &mut bytes[..size])?;
        step.disk().sync_dir("")?;
        let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
        Ok((file, ((word(0), word(8)), word(16))))
    }

    fn serve(
        &self,
        (file, kept): &mut Self::Server,
        input: Input<Self>,
        step: &mut Step<'_, Self>,
    ) -> Result<(), DiskError> {
        let Input::Message { from, message } = input else { return Ok(()) };
        let (Message::Ask { round } | Message::Store { round, .. }) = message else {
            return Ok(());
        };
        if let Message::Store { stamped: stamped @ ((count, writer), value), .. } = message
            && *kept < stamped
        {
            // The write is atomic because it is smaller than a sector.
            file.write_at(0, &[count, writer, value].map(u64::to_le_bytes).concat())?;
            file.sync()?;
            *kept = stamped;
        }
        step.send(from, Message::Response { round, stamped: *kept });
        Ok(())
    }

    fn client(&self, number: u64) -> Client {
        Client { number, ..Client::default() }
    }

    fn act(&self, client: &mut Client, input: Input<Self>, step: &mut Step<'_, Self>) {
        match input {
            Input::Ask(operation) => {
                client.write = written(&operation);
                client.is_storing = false;
                client.newest = Stamped::default();
                client.ask(step);
            }
            Input::Wake => client.ask(step),
            Input::Message { from, message: Message::Response { round, stamped } }
                if round == client.round =>
            {
                // Once the store phase has begun, newer values in responses are ignored.
                client.newest =
                    if client.is_storing { client.newest } else { client.newest.max(stamped) };
                client.responders.insert(from);
                let all = step.servers().len();
                let responders = client.responders.len();
                if all < 2 * responders || (all == 2 * responders && self.half_is_enough) {
                    client.on_majority(step);
                }
            }
            Input::Message { .. } => {}
        }
    }

    fn judge(&self, calls: &[ClientCall<Self>]) -> Result<(), BrokenRule> {
        check_linearizable(&OneRegister, calls, 100_000)
    }
}

/// The model of a register: a read returns the last value written.
struct OneRegister;

impl Model for OneRegister {
    type State = u64;
    type Op = (String, Option<u64>);

    fn initial(&self) -> u64 {
        0
    }

    fn apply(&self, state: &mut u64, (operation, seen): &Self::Op) -> bool {
        if let Some(value) = written(operation) {
            *state = value;
        }
        seen.is_none_or(|seen| seen == *state)
    }
}

/// Finds the first seed whose play breaks a rule, and shrinks its script.
fn find(system: &Register, seeds: std::ops::Range<u64>) -> Option<Script<String>> {
    let mut scripts = seeds.map(|seed| Script::draw(system, seed, DrawOptions::default()));
    let failing = scripts.find(|script| play(system, script).broken.is_some())?;
    Some(shrink_script(system, &failing, 20_000)?.smallest)
}

fn main() {
    let system = Register { half_is_enough: true };
    let smallest = find(&system, 0..1_000).expect("the bug is found");
    let played = play_and_record(&system, &smallest);
    println!("{smallest}\n{}\n\n{:?}", played.lines.join("\n"), played.broken);
    if let (Some(path), Some(run)) = (std::env::args().nth(1), &played.recorded) {
        std::fs::write(&path, page(&[run])).expect("the page can be written");
    }
}

#[cfg(test)]
#[test]
fn only_the_planted_bug_is_found() {
    assert_eq!(find(&Register { half_is_enough: false }, 0..200), None);
    let system = Register { half_is_enough: true };
    let smallest = find(&system, 0..200).expect("the bug is found");
    assert!(smallest.lines.len() + smallest.faults.len() <= 15, "{smallest}");
    let played = play_and_record(&system, &smallest);
    assert_eq!(played.broken.map(|broken| broken.check).as_deref(), Some("linearizable"));
    assert_eq!(played.recorded.expect("it is recorded").check(), Ok(()));
}
