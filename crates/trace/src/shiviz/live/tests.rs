//! Tests that a live log is valid at all times, and keeps the causal order.

use kvraft_base::Prng;

use super::*;
use crate::{
    history::History,
    record::Log,
    shiviz::{HEADER, windows},
    verify::verify,
};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// Generates the records of nodes that exchange tokens, in an arbitrary order of collection. The
/// trace id identifies each record that is not a token record.
fn generate(prng: &mut Prng) -> Vec<Record> {
    let mut tracers = NAMES.map(Tracer::new);
    let mut queues = NAMES.map(|_| VecDeque::new());
    let mut tokens = Vec::new();
    for id in 1..=60 {
        let node = prng.one_of(&[0, 1, 2, 3]);
        let record = match (prng.below(3), prng.pick(&tokens)) {
            (0, _) => {
                let (token, record) = tracers[node].generate_token(0);
                tokens.push(token);
                record
            }
            (1, Some(token)) => tracers[node].receive_token(token),
            _ => tracers[node].create_trace(id),
        };
        queues[node].push_back(record);
    }
    let mut records = Vec::new();
    while queues.iter().any(|queue| !queue.is_empty()) {
        records.extend(queues[prng.one_of(&[0, 0, 0, 1, 1, 2, 3])].pop_front());
    }
    records
}

/// Reads a log without its header, and asserts that its clocks are valid.
#[track_caller]
fn read_valid(records: &str) -> Log {
    let log = Log::read(format!("{HEADER}\n\n{records}").as_bytes()).unwrap();
    assert_eq!(verify(&log), [], "{records}");
    log
}

/// The happens-before relation among the records that have a trace id.
fn causal_pairs(log: &Log) -> BTreeSet<(u64, u64)> {
    let history = History::new(log);
    let ids = (0..).zip(log.records.iter().map(|record| record.trace_id));
    let ids: Vec<(u32, u64)> = ids.filter(|(_, id)| *id != 0).collect();
    let mut pairs = BTreeSet::new();
    for (cause, cause_id) in &ids {
        let effects = ids.iter().filter(|(effect, _)| history.before(*cause, *effect));
        pairs.extend(effects.map(|(_, effect_id)| (*cause_id, *effect_id)));
    }
    pairs
}

fn write_live(records: &[Record], omits_tokens: bool) -> Log {
    let mut live = LiveLog::new(omits_tokens);
    records.iter().for_each(|record| live.push(record.clone()));
    live.finish();
    read_valid(&live.take_text())
}

#[test]
fn complete_trace_keeps_its_clocks() {
    for seed in 0..50 {
        let mut records = generate(&mut Prng::new(seed));
        let mut written = write_live(&records, false).records;
        for records in [&mut records, &mut written] {
            records.sort_by_key(|record| (Arc::clone(&record.identity), record.own()));
        }
        assert_eq!(written, records, "seed {seed}");
    }
}

#[test]
fn omitting_tokens_keeps_the_causal_order() {
    for seed in 0..100 {
        let mut log = Log::from_records(generate(&mut Prng::new(seed)));
        let pairs = causal_pairs(&log);
        let live = write_live(&log.records, true);
        log.omit_tokens();
        let window = windows(&log, 100).unwrap().next().unwrap();
        let converted = read_valid(window.strip_prefix(HEADER).unwrap());
        for written in [live, converted] {
            assert!(!written.records.iter().any(Record::is_token), "seed {seed}");
            assert_eq!(written.records.len(), log.records.len(), "seed {seed}");
            assert_eq!(causal_pairs(&written), pairs, "seed {seed}");
        }
    }
}

/// Each node's records start and end anywhere, as after restarts and kills.
#[test]
fn partial_trace_keeps_the_causal_order() {
    for seed in 0..100 {
        let mut prng = Prng::new(seed);
        let mut records = generate(&mut prng);
        for name in NAMES {
            let kept = prng.below(8)..prng.between(4, 24);
            records.retain(|record| *record.identity != *name || kept.contains(&record.own()));
        }
        let written = write_live(&records, seed % 2 == 0);
        let pairs = causal_pairs(&Log::from_records(records));
        assert_eq!(causal_pairs(&written), pairs, "seed {seed}");
    }
}

/// The clocks here decrease, form cycles and name absent hosts.
#[test]
fn arbitrary_clocks_give_a_valid_log() {
    for seed in 0..100 {
        let mut prng = Prng::new(seed);
        let mut live = LiveLog::new(seed % 2 == 0);
        for mut record in generate(&mut prng) {
            let name = prng.one_of(&["a", "b", "c", "d", "absent", "two words"]);
            let number = if prng.chance(1, 50) { u64::MAX } else { prng.below(16) };
            record.clock.set(&name.into(), number);
            live.push(record);
            if prng.chance(1, 4) {
                live.tick();
            }
        }
        live.finish();
        read_valid(&live.take_text());
    }
}

#[test]
fn record_waits_for_a_lost_cause_once() {
    let mut sender = Tracer::new("a");
    let mut receiver = Tracer::new("b");
    let mut live = LiveLog::new(false);
    live.push(sender.create_trace(1));
    let (token, _lost) = sender.generate_token(1);
    live.push(receiver.receive_token(&token));
    (1..LiveLog::WAIT_TICKS_MAX).for_each(|_| live.tick());
    let mut text = live.take_text();
    assert_eq!(read_valid(&text).records.len(), 1);
    live.tick();
    live.push(Tracer::new("c").receive_token(&token));
    text += &live.take_text();
    let log = read_valid(&text);
    let tags: Vec<&str> = log.records.iter().map(|record| record.tag.as_ref()).collect();
    assert_eq!(tags, ["CreateTrace", INCOMPLETE_TAG, "ReceiveTokenTrace", "ReceiveTokenTrace"]);
}

#[test]
fn waiting_records_are_bounded_in_bytes() {
    let mut live = LiveLog::new(false);
    let mut tracer = Tracer::new("a");
    for number in 1..=40 {
        let mut record = tracer.create_trace(1);
        record.clock.set(&"absent".into(), number);
        record.body = "0".repeat(1 << 20).into();
        live.push(record);
        assert!(live.waiting_size_bytes <= WAITING_SIZE_BYTES_MAX);
    }
    assert!(!live.take_text().is_empty());
}

#[test]
fn evicted_cause_loses_only_its_link() {
    let mut renumberer = Renumberer::new(0);
    let mut sender = Tracer::new("a");
    let mut receiver = Tracer::new("b");
    let (old_token, old) = sender.generate_token(1);
    let (new_token, new) = sender.generate_token(1);
    let records =
        [old, new, receiver.receive_token(&old_token), receiver.receive_token(&new_token)];
    let clocks = records.map(|record| renumberer.renumber(&record, &VectorClock::new()));
    assert_eq!(clocks[2].to_string(), r#"{"b":1}"#);
    assert_eq!(clocks[3].to_string(), r#"{"a":2, "b":2}"#);
}
