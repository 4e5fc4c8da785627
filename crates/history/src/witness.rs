//! Checks in one pass that a history of any length is linearizable in the order that the servers
//! report.
//!
//! The simulator knows where each operation took effect: a write at its log index, a read after the
//! last entry that was applied when it was served. No search is needed. The check executes the
//! operations in that order and compares the results, and verifies that no operation is ordered
//! before one that returned before it was called. A lost update fails the first test, a stale read
//! the second.
//!
//! This check trusts the reported order; the search in `linear` does not.

#[cfg(test)]
mod tests;

use crate::linear::Model;

/// The position at which an operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// A log index or a store revision. A history must use the same kind throughout.
    pub order: u64,
    /// Whether the operation was executed at this position or only read the state there.
    pub role: Role,
}

/// Whether an operation was executed at its position or only read the state there. At the same
/// position, the executed operation sorts before the readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The single operation executed at this position.
    Executed,
    /// An operation that read the state after this position.
    Looked,
}

/// An operation and its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Witnessed<Op> {
    /// The request and its observed result.
    pub op: Op,
    /// The invocation's position in the order of all calls and returns.
    pub(crate) called: u64,
    /// The return's position in the order of all calls and returns; `None` if the client never got
    /// a result.
    pub(crate) returned: Option<u64>,
    /// The position at which the operation took effect.
    pub place: Place,
}

/// The reason why the order is invalid. Numbers are indexes into the slice of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WitnessViolation {
    /// The observed result differs from the model's result at that position.
    #[error("operation {operation} returned a wrong result for its position in the order")]
    WrongResult {
        /// The operation.
        operation: usize,
    },
    /// The order violates real time: an operation is ordered after one that was called only after
    /// it had returned.
    #[error(
        "operation {ordered_second} had returned before {ordered_first} was called, but is \
         ordered after it"
    )]
    OutOfTime {
        /// The operation that is ordered first but was called later.
        ordered_first: usize,
        /// The operation that had already returned.
        ordered_second: usize,
    },
    /// Two operations were executed at the same position.
    #[error("operations {first} and {second} were executed at the same position")]
    SharedPlace {
        /// The first operation.
        first: usize,
        /// The second operation.
        second: usize,
    },
}

/// Executes `operations` in order of position and compares the results, in O(n log n). Returns the
/// final state.
///
/// # Errors
/// The first violation in that order.
pub fn check_witness<M: Model>(
    model: &M,
    operations: &[Witnessed<M::Op>],
) -> Result<M::State, WitnessViolation> {
    let mut order: Vec<usize> = (0..operations.len()).collect();
    // Reads at one position may be in any order. Sorting them by call time is consistent with real
    // time.
    order.sort_by_key(|number| {
        let operation = &operations[*number];
        (operation.place, operation.called, *number)
    });
    let mut state = model.initial();
    let mut last_called: Option<usize> = None;
    let mut last_place: Option<(Place, usize)> = None;
    for number in order {
        let operation = &operations[number];
        if let Some((place, first)) = last_place
            && place == operation.place
            && place.role == Role::Executed
        {
            return Err(WitnessViolation::SharedPlace { first, second: number });
        }
        last_place = Some((operation.place, number));
        if let (Some(last), Some(returned)) = (last_called, operation.returned)
            && returned < operations[last].called
        {
            let ordered_first = last;
            let ordered_second = number;
            return Err(WitnessViolation::OutOfTime { ordered_first, ordered_second });
        }
        if last_called.is_none_or(|last| operations[last].called < operation.called) {
            last_called = Some(number);
        }
        if !model.apply(&mut state, &operation.op) {
            return Err(WitnessViolation::WrongResult { operation: number });
        }
    }
    Ok(state)
}
