//! Mutated input for all decoders of untrusted bytes, and the number of seeds in randomized tests.
//!
//! The property tests of all crates and the fuzz targets in `tests/fuzz/` share these mutations and
//! one memory bound: usage must depend on the size of the input, not on a length field in it.
//!
//! Invariant: a seed always produces the same bytes.

#![warn(missing_docs)]

mod mutate;
mod seeds;

pub use mutate::mutated;
pub use seeds::seed_count;

use kvraft_base::Prng;

/// The memory allowed per input byte. A decoded value is larger than its encoding.
const MEMORY_FACTOR: u64 = 64;

/// The memory that a decoder may use regardless of the input's size. It slightly exceeds the
/// largest peer frame, because a flight recording can store a frame as just its size, and reading
/// the recording then allocates the whole frame.
const MEMORY_SIZE_BYTES_MIN: u64 = 4 << 20;

/// Calls `read` on `count` mutated copies of `samples` in total, each through [`read_bounded`].
///
/// # Panics
/// If `read` panics or uses too much memory. Prints the input.
pub fn read_mutated(samples: &[impl AsRef<[u8]>], count: u64, read: impl Fn(&[u8])) {
    for seed in 0..count {
        let mut prng = Prng::new(seed);
        let sample = prng.pick(samples).expect("the samples must not be empty");
        read_bounded(&mutated(sample.as_ref(), &mut prng), &read);
    }
}

/// Calls `read` on one input on this thread, and checks its peak memory usage.
///
/// # Panics
/// If `read` panics or uses much more memory than the size of the input. Prints the input.
pub fn read_bounded(input: &[u8], read: impl FnOnce(&[u8])) {
    let _shown = PrintOnPanic(input);
    let used = allocation_counter::measure(|| read(input)).bytes_max;
    let limit = MEMORY_SIZE_BYTES_MIN + MEMORY_FACTOR * input.len() as u64;
    assert!(used <= limit, "{} bytes of input took {used} bytes of memory", input.len());
}

struct PrintOnPanic<'a>(&'a [u8]);

impl Drop for PrintOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the input was b\"{}\"", self.0.escape_ascii());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Prng, mutated, read_bounded};

    /// Copies differ from each other and, nearly always, from the sample.
    #[test]
    fn mutations_are_varied() {
        let sample = b"{\"count\": 17, \"names\": [\"one\", \"two\"]}";
        let copies = (0..1000).map(|seed| mutated(sample, &mut Prng::new(seed)));
        let copies: std::collections::BTreeSet<_> = copies.collect();
        assert!(copies.len() > 800, "{} different copies", copies.len());
        let has = |what: &[u8]| copies.iter().any(|it| it.windows(what.len()).any(|it| it == what));
        assert!(has(b": 18446744073709551615,") && has(&[0xff; 8]));
        assert!(copies.iter().any(|it| it.len() < 10) && copies.iter().any(|it| it.len() > 100));
    }

    #[test]
    #[should_panic(expected = "4 bytes of input took 5000000 bytes of memory")]
    fn excessive_allocation_is_detected() {
        read_bounded(b"\0\0\0\0", |_| {
            drop(std::hint::black_box(Vec::<u8>::with_capacity(5_000_000)))
        });
    }
}
