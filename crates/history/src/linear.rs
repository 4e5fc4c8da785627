//! A black-box linearizability checker that uses only client observations.
//!
//! Implements Wing and Gong's search ("Testing and verifying concurrent objects", 1993) over a
//! doubly linked list of calls and returns, with Lowe's memoization ("Testing for linearizability",
//! 2017). It is linear in the length of a history and exponential in the number of concurrent
//! operations.
//!
//! Invariants:
//! - an operation without a return may take effect at any time after its call, or never;
//! - a step budget bounds time and a byte budget bounds memory. Exceeding either gives
//!   [`LinearVerdict::Unknown`], which is not a pass;
//! - the result is a function of the arguments.
//!
//! See `witness` for the check that uses the order reported by the servers.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// The sequential specification that a history is checked against.
pub trait Model {
    /// The object's state. Its ordering is used only for memoization.
    type State: Clone + Ord + fmt::Debug;
    /// An operation and the result that its client observed, if any.
    type Op: fmt::Debug;

    /// The state before the first operation.
    fn initial(&self) -> Self::State;

    /// Executes `op`. Returns false if the observed result is impossible in `state`, which must
    /// then be discarded.
    fn apply(&self, state: &mut Self::State, op: &Self::Op) -> bool;

    /// The approximate memory use of a state, in bytes. Override this if the state owns heap
    /// memory.
    fn size_bytes(&self, _state: &Self::State) -> usize {
        size_of::<Self::State>()
    }
}

const SIZE_BYTES_MAX: usize = 1 << 30;

/// Per-entry overhead of the set of visited states.
const TRIED_OVERHEAD_BYTES: usize = 64;

/// One operation of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call<Op> {
    /// The request and its observed result.
    pub op: Op,
    /// The invocation's position in the order of all calls and returns.
    pub called: u64,
    /// The return's position in the order of all calls and returns; `None` if the outcome is
    /// unknown.
    pub returned: Option<u64>,
}

/// The result of the search. Numbers are indexes into the slice of calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinearVerdict {
    /// The operations can have taken effect in this order.
    Linearizable {
        /// All completed operations, and those with unknown outcome that the order needs.
        order: Vec<usize>,
    },
    /// No order explains all responses.
    Violation {
        /// The longest valid partial order.
        longest: Vec<usize>,
        /// The operation that must come next in real time, but cannot extend `longest`.
        stuck: usize,
    },
    /// The budget ran out.
    Unknown {
        /// Steps taken.
        step_count: u64,
    },
}

/// Searches for an order of `calls` that `model` accepts, trying at most `step_count_max`
/// operations and using about 1 GiB at most.
///
/// # Panics
/// If a call returns before it was made.
pub fn check_linear<M: Model>(
    model: &M,
    calls: &[Call<M::Op>],
    step_count_max: u64,
) -> LinearVerdict {
    let mut search = Search::new(model, calls);
    let mut step_count = 0;
    let mut at = search.list.first();
    while search.returns_left > 0 {
        match search.list.events[at] {
            Boundary::Call(call) => {
                step_count += 1;
                if step_count_max < step_count {
                    return LinearVerdict::Unknown { step_count: step_count_max };
                }
                if search.size_bytes > SIZE_BYTES_MAX {
                    return LinearVerdict::Unknown { step_count };
                }
                at = if search.place(call) { search.list.first() } else { search.list.next[at] };
            }
            Boundary::Return(call) => {
                search.record_dead_end(call);
                let Some(unplaced) = search.unplace() else {
                    let Search { longest, stuck, .. } = search;
                    return LinearVerdict::Violation { longest, stuck };
                };
                at = search.list.next[search.list.call_at[unplaced]];
            }
            Boundary::End => unreachable!("the search reaches a return before the end of the list"),
        }
    }
    LinearVerdict::Linearizable { order: search.placed.into_iter().map(|(call, _)| call).collect() }
}

/// Checks each key separately. Linearizability is compositional, so the history is linearizable if
/// every part is (Herlihy and Wing 1990). The budget applies per key.
///
/// Returns the first key with a violation, or else the first inconclusive one. Indexes in the
/// verdict refer to `calls`.
pub(crate) fn check_linear_by_key<M: Model, K: Ord + Clone>(
    model: &M,
    calls: &[Call<M::Op>],
    step_count_max: u64,
    key_of: impl Fn(&M::Op) -> K,
) -> Result<(), (K, LinearVerdict)>
where
    M::Op: Clone,
{
    let mut parts: BTreeMap<K, Vec<usize>> = BTreeMap::new();
    for (number, call) in calls.iter().enumerate() {
        parts.entry(key_of(&call.op)).or_default().push(number);
    }
    let mut unknown = None;
    for (key, numbers) in parts {
        let part: Vec<_> = numbers.iter().map(|number| calls[*number].clone()).collect();
        match check_linear(model, &part, step_count_max) {
            LinearVerdict::Linearizable { .. } => {}
            LinearVerdict::Violation { longest, stuck } => {
                let longest = longest.into_iter().map(|at| numbers[at]).collect();
                return Err((key, LinearVerdict::Violation { longest, stuck: numbers[stuck] }));
            }
            verdict @ LinearVerdict::Unknown { .. } => {
                unknown.get_or_insert((key, verdict));
            }
        }
    }
    unknown.map_or(Ok(()), Err)
}

#[derive(Clone, Copy, Debug)]
enum Boundary {
    Call(usize),
    Return(usize),
    End,
}

/// The ordered list of calls and returns, from which operations are unlinked (lifted) as they are
/// linearized.
struct EventList {
    events: Vec<Boundary>,
    next: Vec<usize>,
    prev: Vec<usize>,
    /// The index of each operation's call and return.
    call_at: Vec<usize>,
    return_at: Vec<Option<usize>>,
}

impl EventList {
    fn new<Op>(calls: &[Call<Op>]) -> Self {
        let mut moments = Vec::with_capacity(calls.len() * 2);
        for (number, call) in calls.iter().enumerate() {
            // At equal times calls sort before returns, so that such operations count as
            // concurrent.
            moments.push((call.called, 0, number));
            if let Some(returned) = call.returned {
                assert!(call.called <= returned, "an operation returns after it is called");
                moments.push((returned, 1, number));
            }
        }
        moments.sort_unstable();
        let mut call_at = vec![0; calls.len()];
        let mut return_at = vec![None; calls.len()];
        let mut events = Vec::with_capacity(moments.len() + 1);
        for (_, kind, number) in moments {
            if kind == 0 {
                call_at[number] = events.len();
                events.push(Boundary::Call(number));
            } else {
                return_at[number] = Some(events.len());
                events.push(Boundary::Return(number));
            }
        }
        // The list is circular, with `End` as its sentinel.
        let end = events.len();
        events.push(Boundary::End);
        let next = (0..=end).map(|at| if at == end { 0 } else { at + 1 }).collect();
        let prev = (0..=end).map(|at| if at == 0 { end } else { at - 1 }).collect();
        Self { events, next, prev, call_at, return_at }
    }

    fn first(&self) -> usize {
        self.next[self.events.len() - 1]
    }

    fn lift(&mut self, call: usize) {
        self.unlink(self.call_at[call]);
        if let Some(at) = self.return_at[call] {
            self.unlink(at);
        }
    }

    /// Relinks `call`, which must be the most recently lifted operation.
    fn unlift(&mut self, call: usize) {
        if let Some(at) = self.return_at[call] {
            self.relink(at);
        }
        self.relink(self.call_at[call]);
    }

    fn unlink(&mut self, at: usize) {
        let prev = self.prev[at];
        let next = self.next[at];
        self.next[prev] = next;
        self.prev[next] = prev;
    }

    fn relink(&mut self, at: usize) {
        let prev = self.prev[at];
        let next = self.next[at];
        self.next[prev] = at;
        self.prev[next] = at;
    }
}

struct Search<'a, M: Model> {
    model: &'a M,
    calls: &'a [Call<M::Op>],
    list: EventList,
    /// The model's state after the operations linearized so far.
    state: M::State,
    /// Operations linearized (placed) so far, each with the model's state before it.
    placed: Vec<(usize, M::State)>,
    /// Bitmap of the placed operations.
    placed_bits: Vec<u64>,
    /// Returned operations not yet placed.
    returns_left: usize,
    /// Every pair of `placed_bits` and state visited so far, for memoization.
    tried: BTreeSet<(Vec<u64>, M::State)>,
    /// Memory used by the stored states.
    size_bytes: usize,
    longest: Vec<usize>,
    stuck: usize,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, calls: &'a [Call<M::Op>]) -> Self {
        let list = EventList::new(calls);
        Self {
            model,
            calls,
            returns_left: list.return_at.iter().flatten().count(),
            list,
            state: model.initial(),
            placed: Vec::new(),
            placed_bits: vec![0; calls.len().div_ceil(64)],
            tried: BTreeSet::new(),
            size_bytes: 0,
            longest: Vec::new(),
            stuck: 0,
        }
    }

    /// Linearizes `call` next, if the model accepts it and the resulting pair of linearized
    /// operations and state has not been visited before.
    fn place(&mut self, call: usize) -> bool {
        let mut state = self.state.clone();
        if !self.model.apply(&mut state, &self.calls[call].op) {
            return false;
        }
        self.placed_bits[call / 64] |= 1 << (call % 64);
        if !self.tried.insert((self.placed_bits.clone(), state.clone())) {
            self.placed_bits[call / 64] &= !(1 << (call % 64));
            return false;
        }
        let bits = size_of_val(self.placed_bits.as_slice());
        self.size_bytes += TRIED_OVERHEAD_BYTES + bits + self.model.size_bytes(&state);
        self.size_bytes += self.model.size_bytes(&self.state);
        self.placed.push((call, std::mem::replace(&mut self.state, state)));
        self.list.lift(call);
        self.returns_left -= usize::from(self.calls[call].returned.is_some());
        true
    }

    /// Backtracks: removes and returns the last placed operation.
    fn unplace(&mut self) -> Option<usize> {
        let (call, state) = self.placed.pop()?;
        self.size_bytes -= self.model.size_bytes(&state);
        self.state = state;
        self.placed_bits[call / 64] &= !(1 << (call % 64));
        self.list.unlift(call);
        self.returns_left += usize::from(self.calls[call].returned.is_some());
        Some(call)
    }

    fn record_dead_end(&mut self, call: usize) {
        if self.longest.is_empty() || self.longest.len() < self.placed.len() {
            self.longest = self.placed.iter().map(|(call, _)| *call).collect();
            self.stuck = call;
        }
    }
}
