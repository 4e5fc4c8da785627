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
    plan::directive::{Condition, Flood},
    types::{Counter, Draft},
    world::{Actor, CallRequest, Draw, Registration, Stage, TICK, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let flood = world.plan.last::<Flood>()?.clone();
        Some(Box::new(Flooder {
            flood,
            written: 0,
            is_done: false,
            prng: world.root.fork("flood"),
        }))
    },
    draw: Some(Draw::of::<Flood>(draw)),
};

/// The range of the long keys.
pub(super) const RANGE: (&str, &str) = ("/flood/", "/flood0");

/// The most that a flood writes. The checks keep all of it in memory.
const SIZE_BYTES_MAX: u64 = 64 << 20;

/// The number of keys in a transaction.
const BATCH_COUNT: u64 = 50;

pub(super) fn validate(flood: &Flood) -> Result<(), String> {
    let pair_size_bytes = flood.key_size_bytes + flood.value_size_bytes.unwrap_or(0);
    if flood.long_count * pair_size_bytes > SIZE_BYTES_MAX {
        return Err(format!("the long keys may have at most {SIZE_BYTES_MAX} bytes in total"));
    }
    Ok(())
}

/// Fills a small disk, or in some other runs a quota.
fn draw(draft: &mut Draft, prng: &mut Prng) {
    let small_disk = draft.all().find_map(|condition| match *condition {
        Condition::SmallDisk { server, .. } => Some(server),
        _ => None,
    });
    if let Some(single_server) = small_disk {
        expect_refusals(draft, 8 << 20);
        let (key_bytes, value_bytes) = match prng.chance(2, 3) {
            true => (prng.between(4_000, 8_000), 1),
            false => (16 << prng.below(8), prng.between(4_000, 8_000)),
        };
        // A single small disk does not end the flood.
        let size_bytes: u64 = match single_server.is_some() {
            true if value_bytes > 1 => 8 << 20,
            true => 2 << 20,
            false => 20 << 20,
        };
        let count = size_bytes / (key_bytes + value_bytes);
        draft.add(Flood {
            small_count: 0,
            long_count: count,
            key_size_bytes: key_bytes,
            value_size_bytes: Some(value_bytes),
        });
    } else if draft.data_bytes == 0 && prng.chance(1, 16) {
        expect_refusals(draft, 1 << 20);
        draft.config.quota = 1 << 20;
        draft.config.index_run_changes = prng.one_of(&[0, 48, 48, 200, 200]);
        draft.add(Flood {
            small_count: prng.between(600, 1_200),
            long_count: 1_000,
            key_size_bytes: prng.between(4_000, 10_000),
            value_size_bytes: None,
        });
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
        let key_size_bytes = usize::try_from(key_size_bytes).unwrap_or_default();
        let value_size_bytes = usize::try_from(value_size_bytes.unwrap_or(1)).unwrap_or_default();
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
