//! Simplifications of a plan's parts for shrinking: fewer, shorter, earlier, or closer to the
//! defaults.
//!
//! Invariant: repeated simplification never returns to an earlier value, so shrinking terminates.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::Instant;
use kvraft_history::Action;

use super::{ClientPlan, Fault, Intent, PlannedOperation, TimedFault, client_text::puts};
use crate::{clock::RATE_PPM, network::Partition};

/// The simplest delay between operations.
pub(crate) const DELAY_MIN: Duration = Duration::from_millis(1);

/// Times are rounded down to multiples of these, coarsest first.
pub(crate) const GRAINS: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_millis(10), Duration::from_millis(1)];

/// Rounds `at` down to a multiple of `grain`; `None` if it already is one.
pub(crate) fn rounded(at: Instant, grain: Duration) -> Option<Instant> {
    let grain = u64::try_from(grain.as_nanos()).unwrap_or(u64::MAX);
    (!at.0.is_multiple_of(grain)).then(|| Instant(at.0 - at.0 % grain))
}

fn rounded_duration(time: Duration) -> impl Iterator<Item = Duration> {
    let of = move |grain| rounded(Instant::ZERO + time, grain).map(|at| at.since(Instant::ZERO));
    GRAINS.into_iter().filter_map(of).filter(|time| !time.is_zero())
}

/// The shrinking candidates for a count: 1 and half of `number`, if they are positive and smaller.
fn smaller(number: u64) -> impl Iterator<Item = u64> {
    let mut wanted = vec![1, number / 2];
    wanted.dedup();
    wanted.into_iter().filter(move |smaller| 0 < *smaller && *smaller < number)
}

impl TimedFault {
    pub(crate) fn rounded(&self, grain: Duration) -> Self {
        Self { at: rounded(self.at, grain).unwrap_or(self.at), fault: self.fault.clone() }
    }

    /// Returns the shrinking candidates: simpler faults at the same time, then the same fault at
    /// rounder times.
    pub(crate) fn simpler(&self) -> Vec<Self> {
        let at = self.at;
        let faults = self.fault.simpler().into_iter().map(|fault| Self { at, fault });
        let times = GRAINS.into_iter().filter_map(|grain| rounded(at, grain));
        faults.chain(times.map(|at| Self { at, fault: self.fault.clone() })).collect()
    }
}

impl Fault {
    fn simpler(&self) -> Vec<Self> {
        let rounder = |number: u64, unit: u64| {
            Some(number - number % unit).filter(|it| *it != number && *it != 0)
        };
        match *self {
            Self::Slow { target, factor } => {
                let factors = smaller(factor).filter(|factor| *factor > 1);
                factors.map(|factor| Self::Slow { target, factor }).collect()
            }
            Self::Full { target, left_bytes: 1.. } => vec![Self::Full { target, left_bytes: 0 }],
            Self::Jump { target, by_ms } => {
                let size = rounder(by_ms.unsigned_abs(), 1_000);
                let by_ms = size.map(|size| size.cast_signed() * by_ms.signum());
                Vec::from_iter(by_ms.map(|by_ms| Self::Jump { target, by_ms }))
            }
            Self::Drift { target, rate_ppm } => {
                let rate_ppm = rounder(rate_ppm, RATE_PPM / 100);
                Vec::from_iter(rate_ppm.map(|rate_ppm| Self::Drift { target, rate_ppm }))
            }
            Self::Partition(ref partition) => {
                partition.simpler().into_iter().map(Self::Partition).collect()
            }
            Self::Change(ref changes) if changes.len() > 1 => {
                let without =
                    |at: usize| Self::Change([&changes[..at], &changes[at + 1..]].concat());
                (0..changes.len()).map(without).collect()
            }
            _ => [
                self.vary(Self::count_mut, smaller),
                self.vary(Self::duration_mut, rounded_duration),
            ]
            .concat(),
        }
    }

    /// Returns one copy of the fault for each value that `replacements` yields for `field`. Empty
    /// if the fault has no such field.
    fn vary<T: Copy, I: Iterator<Item = T>>(
        &self,
        field: fn(&mut Self) -> Option<&mut T>,
        replacements: fn(T) -> I,
    ) -> Vec<Self> {
        let with = |value| {
            let mut fault = self.clone();
            *field(&mut fault)? = value;
            Some(fault)
        };
        let value = field(&mut self.clone()).copied();
        value.into_iter().flat_map(replacements).filter_map(with).collect()
    }

    /// The field that holds the number of disk operations until the fault takes effect, if any.
    fn count_mut(&mut self) -> Option<&mut u64> {
        match self {
            Self::Fuse { change_count: count, .. }
            | Self::Ambush { change_count: count, .. }
            | Self::FalseClean { sync_count: count, .. }
            | Self::SyncError { sync_count: count, .. }
            | Self::WriteError { write_count: count, .. }
            | Self::ReadError { read_count: count, .. } => Some(count),
            _ => None,
        }
    }

    fn duration_mut(&mut self) -> Option<&mut Duration> {
        match self {
            Self::Stall { lasts: time, .. }
            | Self::Clog { lasts: time, .. }
            | Self::Lag { mean: time, .. }
            | Self::ClientCrash { down: time, .. }
            | Self::ClientPause { lasts: time, .. } => Some(time),
            _ => None,
        }
    }
}

impl Partition {
    fn simpler(&self) -> Vec<Self> {
        match self {
            Self::Split(side) => side.iter().take(1).map(|id| Self::Isolate(*id)).collect(),
            Self::OneWay(side) => side.iter().take(1).map(|id| Self::Mute(*id)).collect(),
            Self::Isolate(_) | Self::Deaf(_) | Self::Mute(_) | Self::Ring | Self::Bridge(_) => {
                Vec::new()
            }
        }
    }
}

impl ClientPlan {
    /// Returns shrinking candidates with the same operations, but with settings reset to their
    /// defaults.
    pub(crate) fn simpler(&self) -> Vec<Self> {
        let operations = || self.operations.clone();
        let plain = Self { operations: operations(), home: self.home, ..Self::plain(self.id) };
        let mut all = vec![
            plain.clone(),
            Self { is_pinned: self.is_pinned, ..plain.clone() },
            Self { session: None, ..self.clone() },
            Self { is_pinned: false, ..self.clone() },
            Self { pause_max: plain.pause_max, ..self.clone() },
            Self { attempt_timeout: plain.attempt_timeout, ..self.clone() },
            Self { operation_timeout: plain.operation_timeout, ..self.clone() },
        ];
        all.retain(|simpler| simpler != self);
        all
    }
}

impl PlannedOperation {
    /// Variants with a simpler request or a shorter delay.
    pub(crate) fn simpler(&self) -> Vec<Self> {
        let intents = self.intent.simpler().into_iter();
        let mut all: Vec<Self> = intents.map(|intent| Self { intent, ..self.clone() }).collect();
        if self.after > DELAY_MIN {
            all.push(Self { after: DELAY_MIN, ..self.clone() });
            let rounder = rounded_duration(self.after);
            all.extend(rounder.map(|after| Self { after, ..self.clone() }));
        }
        all
    }
}

impl Intent {
    fn simpler(&self) -> Vec<Self> {
        match self {
            Self::Swap { key, value } => {
                vec![Self::One(Action::Put { key: key.clone(), value: value.clone() })]
            }
            Self::Together(actions) => actions.iter().cloned().map(Self::One).collect(),
            Self::Stale(Action::Range { key, end: Some(_) })
            | Self::One(Action::Range { key, end: Some(_) }) => vec![Self::get(key.clone())],
            Self::One(Action::Delete { key, end: Some(_) }) => {
                vec![Self::One(Action::Delete { key: key.clone(), end: None })]
            }
            Self::Past { key, end: Some(_), back } => {
                vec![Self::Past { key: key.clone(), end: None, back: *back }]
            }
            Self::Past { key, end: None, .. } => vec![Self::get(key.clone())],
            Self::One(_) | Self::Stale(_) | Self::Compact { .. } => Vec::new(),
        }
    }

    /// Replaces the key `from` with `to`; `None` if the result is not a valid request.
    pub(crate) fn moved(&self, from: &Bytes, to: &Bytes) -> Option<Self> {
        let key_of = |key: &Bytes| if key == from { to.clone() } else { key.clone() };
        let moved = |action: &Action| match action {
            Action::Put { key, value } => Action::Put { key: key_of(key), value: value.clone() },
            Action::Range { key, end: None } => Action::Range { key: key_of(key), end: None },
            Action::Delete { key, end: None } => Action::Delete { key: key_of(key), end: None },
            Action::Range { end: Some(_), .. } | Action::Delete { end: Some(_), .. } => {
                action.clone()
            }
        };
        Some(match self {
            Self::One(action) => Self::One(moved(action)),
            Self::Stale(action) => Self::Stale(moved(action)),
            Self::Swap { key, value } => Self::Swap { key: key_of(key), value: value.clone() },
            Self::Past { key, end: None, back } => {
                Self::Past { key: key_of(key), end: None, back: *back }
            }
            Self::Past { .. } | Self::Compact { .. } => self.clone(),
            Self::Together(actions) => {
                if puts(actions, from) && puts(actions, to) {
                    return None;
                }
                Self::Together(actions.iter().map(moved).collect())
            }
        })
    }
}
