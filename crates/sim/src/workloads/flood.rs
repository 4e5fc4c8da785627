//! A faulty client, which writes long keys until the store refuses them.
//!
//! It first writes many small keys, which stay. Once the long keys are deleted, they are thus a
//! small part of the index's entries, but nearly all of its bytes.

use std::time::Duration;

use kvraft_base::Prng;
use kvraft_kv::{Request, RequestOp, TxnRequest};
use kvraft_replica::{Failure, Outcome};

use super::{put, root_call};
use crate::{
    plan::Words,
    types::{Counter, Draft},
    world::{Actor, CallRequest, Registration, Stage, TICK, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let flood = world.plan.parsed("flood", parse).pop()?;
        Some(Box::new(Flooder {
            flood,
            written: 0,
            is_done: false,
            prng: world.root.fork("flood"),
        }))
    },
    forms: &["flood SMALL_KEYS LONG_KEYS BYTES", "flood SMALL_KEYS LONG_KEYS BYTES VALUE_BYTES"],
    validate: |line| Words::validate(line, parse),
    draw,
};

/// The range of the long keys.
pub(super) const RANGE: (&str, &str) = ("/flood/", "/flood0");

/// The most that a flood writes. The checks keep all of it in memory.
const SIZE_BYTES_MAX: u64 = 64 << 20;

/// The number of keys in a transaction.
const BATCH_COUNT: u64 = 50;

#[derive(Clone, Copy, Debug)]
struct Flood {
    small_count: u64,
    long_count: u64,
    key_size_bytes: usize,
    /// The size of the values of the long keys.
    value_size_bytes: usize,
}

fn parse(words: &mut Words<'_>) -> Result<Flood, String> {
    let small_count = words.bounded("count", 100_000)?;
    let long_count = words.bounded("count", 100_000)?;
    let key_size_bytes =
        usize::try_from(words.bounded("size of a key", 16_384)?).unwrap_or_default();
    let has_values = words.0.clone().next().is_some();
    let values_bytes = has_values.then(|| words.bounded("size of a value", 16_384)).transpose()?;
    let value_size_bytes = usize::try_from(values_bytes.unwrap_or(1)).unwrap_or_default();
    if long_count * (key_size_bytes as u64 + values_bytes.unwrap_or(0)) > SIZE_BYTES_MAX {
        return Err(format!("the long keys may have at most {SIZE_BYTES_MAX} bytes in total"));
    }
    Ok(Flood { small_count, long_count, key_size_bytes, value_size_bytes })
}

/// Fills a small disk, or in some other runs a quota.
fn draw(draft: &mut Draft, prng: &mut Prng) {
    if draft.has_line("always small-disk") {
        expect_refusals(draft, 8 << 20);
        let (key_bytes, value_bytes) = match prng.chance(2, 3) {
            true => (prng.between(4_000, 8_000), 1),
            false => (16 << prng.below(8), prng.between(4_000, 8_000)),
        };
        // A single small disk does not end the flood.
        let is_single =
            |line: &String| line.starts_with("always small-disk") && line.split(' ').count() > 3;
        let size_bytes: u64 = match draft.lines.iter().any(is_single) {
            true if value_bytes > 1 => 8 << 20,
            true => 2 << 20,
            false => 20 << 20,
        };
        let count = size_bytes / (key_bytes + value_bytes);
        draft.lines.push(format!("flood 0 {count} {key_bytes} {value_bytes}"));
    } else if draft.data_bytes == 0 && prng.chance(1, 16) {
        expect_refusals(draft, 1 << 20);
        draft.config.quota = 1 << 20;
        draft.config.index_run_changes = prng.one_of(&[0, 48, 48, 200, 200]);
        draft.lines.push(format!(
            "flood {} 1000 {}",
            prng.between(600, 1_200),
            prng.between(4_000, 10_000)
        ));
    }
}

/// Gives the other clients few operations, because each refused write takes its whole timeout.
fn expect_refusals(draft: &mut Draft, size_bytes: usize) {
    draft.expect_data(size_bytes);
    draft.mix.fills_tables = true;
    draft.ops_max = draft.ops_max.min(20);
}

struct Flooder {
    flood: Flood,
    written: u64,
    is_done: bool,
    prng: Prng,
}

impl Actor for Flooder {
    fn start(&mut self, world: &mut World) {
        self.send(world);
    }

    fn awaits(&self, world: &World) -> Option<&'static str> {
        (world.stage == Stage::Recovery && !self.is_done).then_some("the flood does not end")
    }

    fn time_needed(&self, world: &World) -> Duration {
        let left =
            (self.flood.small_count + self.flood.long_count - self.written).div_ceil(BATCH_COUNT);
        world.config.request_time_max()
            * if self.awaits(world).is_none() { 0 } else { u32::try_from(left).unwrap_or(0) }
    }
}

impl Flooder {
    fn send(&mut self, world: &mut World) {
        let Flood { small_count, long_count, key_size_bytes, value_size_bytes } = self.flood;
        let end = (self.written + BATCH_COUNT).min(small_count + long_count);
        let key = |number| match number < small_count {
            true => format!("/small/{number}"),
            false => {
                let start = format!("{}{number}", RANGE.0);
                format!("{start}{}", "_".repeat(key_size_bytes.saturating_sub(start.len())))
            }
        };
        let value = |number| "v".repeat(if number < small_count { 1 } else { value_size_bytes });
        let success = (self.written..end)
            .map(|number| RequestOp::Put(put(key(number), value(number))))
            .collect();
        let call = root_call(
            world,
            &mut self.prng,
            CallRequest::Write(Request::Txn(TxnRequest { success, ..TxnRequest::default() })),
        );
        world.call(call, move |it: &mut Self, world, outcome| {
            match outcome {
                Some(Outcome::Done(Ok(_))) => {
                    it.written = end;
                    it.is_done = end == small_count + long_count;
                }
                Some(
                    Outcome::Done(Err(_)) | Outcome::Failed(Failure::NoRoom | Failure::TooLarge),
                ) => {
                    world.counts.add(Counter::FloodRefused, 1);
                    it.is_done = true;
                }
                _ => {}
            }
            if !it.is_done {
                // A server measures its disk only once a second.
                world.later(world.config.heartbeat_interval.max(TICK * 2), Self::send);
            }
        });
    }
}
