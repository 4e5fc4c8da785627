//! Byte mutations.

use std::ops::Range;

use kvraft_base::Prng;

/// Boundary values that tend to break arithmetic and bounds checks.
const EDGES: [u64; 8] =
    [0, 1, 0x7f, 0x7fff_ffff, 0xffff_ffff, i64::MAX.cast_unsigned(), 1 << 63, u64::MAX];

/// The upper bound on repetitions of a slice.
const REPEAT_COUNT_MAX: usize = 20;

/// Returns a copy with one to four mutations: flipped bits, a removed, inserted or repeated slice,
/// or a huge number in binary or decimal form.
#[must_use]
pub fn mutated(bytes: &[u8], prng: &mut Prng) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for _ in 0..prng.between(1, 4) {
        mutate(&mut bytes, prng);
    }
    bytes
}

fn mutate(bytes: &mut Vec<u8>, prng: &mut Prng) {
    let place = below(bytes.len() + 1, prng);
    match prng.below(9) {
        0 | 1 => {
            if let Some(byte) = bytes.get_mut(place) {
                *byte ^= 1 << prng.below(8);
            }
        }
        2 => bytes.truncate(place),
        3 => drop(bytes.drain(part(bytes, prng))),
        4 => {
            let mut random = vec![0; below(9, prng)];
            prng.fill(&mut random);
            bytes.splice(place..place, random);
        }
        5 => {
            let repeated = bytes[part(bytes, prng)].repeat(below(REPEAT_COUNT_MAX, prng));
            bytes.splice(place..place, repeated);
        }
        6 => {
            let copied = bytes[part(bytes, prng)].to_vec();
            let end = bytes.len().min(place + copied.len());
            bytes.splice(place..end, copied);
        }
        7 => put_number(bytes, place, prng),
        _ => put_digits(bytes, place, prng),
    }
}

/// Picks a random range, which is usually short.
fn part(bytes: &[u8], prng: &mut Prng) -> Range<usize> {
    let begin = below(bytes.len() + 1, prng);
    let most = if prng.chance(3, 4) { 16 } else { bytes.len() };
    begin..bytes.len().min(begin + below(most + 1, prng))
}

/// Overwrites 1, 2, 4 or 8 bytes with a boundary value, in either byte order.
fn put_number(bytes: &mut Vec<u8>, place: usize, prng: &mut Prng) {
    let size = 1 << prng.below(4);
    let mut number = prng.one_of(&EDGES).to_le_bytes()[..size].to_vec();
    if prng.chance(1, 2) {
        number.reverse();
    }
    let end = bytes.len().min(place + size);
    bytes.splice(place..end, number);
}

/// Replaces the first decimal number after `place` with a boundary value.
fn put_digits(bytes: &mut Vec<u8>, place: usize, prng: &mut Prng) {
    let Some(begin) = (place..bytes.len()).find(|at| bytes[*at].is_ascii_digit()) else { return };
    let digits = bytes[begin..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    bytes.splice(begin..begin + digits, prng.one_of(&EDGES).to_string().into_bytes());
}

fn below(bound: usize, prng: &mut Prng) -> usize {
    usize::try_from(prng.below(bound as u64)).expect("the bound fits in usize")
}
