//! Reference models for checking histories: one key, the whole store, and the store with past
//! revisions.
//!
//! All track revisions, which prune the search more than values do: a write with a known revision
//! has at most one position among the other writes.
//!
//! Invariant: a model shares no code with the state machine that it checks.
//!
//! Not modelled: leases and previous values.

#[cfg(test)]
mod tests;

use std::{cmp::Ordering, collections::BTreeMap};

use bytes::Bytes;

use crate::{
    history::{Action, Answer, Condition, Operand, Operation, Relation, Seen, Shown, StoreOp},
    linear::Model,
    witness::Witnessed,
};

/// An exact model of the whole store, including revisions and versions.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreModel;

/// State of [`StoreModel`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoreState {
    revision: i64,
    keys: BTreeMap<Bytes, Shown>,
}

impl Model for StoreModel {
    type State = StoreState;
    type Op = StoreOp;

    fn initial(&self) -> StoreState {
        StoreState { revision: 1, keys: BTreeMap::new() }
    }

    fn apply(&self, state: &mut StoreState, op: &StoreOp) -> bool {
        let answered = state.execute(&op.operation);
        op.seen.as_ref().is_none_or(|seen| *seen == answered)
    }

    /// Estimates the memory use, given that a `BTreeMap` node holds up to 11 keys and is at least
    /// half full.
    fn size_bytes(&self, state: &StoreState) -> usize {
        let node = 11 * (size_of::<Bytes>() + size_of::<Shown>());
        size_of::<StoreState>() + node * (1 + state.keys.len() / 8)
    }
}

impl StoreState {
    /// Executes an operation and returns the expected response.
    pub(crate) fn execute(&mut self, operation: &Operation) -> Seen {
        let (succeeded, actions) = match operation {
            Operation::One(action) | Operation::Serializable(action) => {
                (true, std::slice::from_ref(action))
            }
            // Only [`PastModel`] implements these; the search omits them.
            Operation::Past { .. } | Operation::Compact { .. } => (true, &[][..]),
            Operation::Txn { conditions, then, otherwise } => {
                let succeeded = conditions.iter().all(|condition| self.holds(condition));
                (succeeded, if succeeded { then.as_slice() } else { otherwise.as_slice() })
            }
        };
        // All writes of an operation share one revision, which is consumed only if there is a
        // write.
        let revision = self.revision + 1;
        let answers = actions.iter().map(|action| self.act(action, revision)).collect();
        Seen { revision: self.revision, succeeded, answers }
    }

    fn act(&mut self, action: &Action, revision: i64) -> Answer {
        match action {
            Action::Put { key, value } => {
                let old = self.keys.get(key);
                let shown = Shown {
                    key: key.clone(),
                    value: value.clone(),
                    create: old.map_or(revision, |old| old.create),
                    modified: revision,
                    version: old.map_or(0, |old| old.version) + 1,
                };
                self.keys.insert(key.clone(), shown);
                self.revision = revision;
                Answer::Put
            }
            Action::Range { key, end } => Answer::Range(span(&self.keys, key, end.as_ref())),
            Action::Delete { key, end } => {
                let gone = span(&self.keys, key, end.as_ref());
                for shown in &gone {
                    self.keys.remove(&shown.key);
                    self.revision = revision;
                }
                Answer::Deleted(i64::try_from(gone.len()).expect("the key count fits in an i64"))
            }
        }
    }

    fn holds(&self, condition: &Condition) -> bool {
        let shown = self.keys.get(&condition.key);
        let number = |of: fn(&Shown) -> i64| shown.map_or(0, of);
        let order = match &condition.operand {
            Operand::Version(other) => number(|shown| shown.version).cmp(other),
            Operand::Create(other) => number(|shown| shown.create).cmp(other),
            Operand::Mod(other) => number(|shown| shown.modified).cmp(other),
            Operand::Value(other) => match shown {
                Some(shown) => shown.value.cmp(other),
                // An absent key has no value, so every value comparison fails.
                None => return false,
            },
        };
        match condition.relation {
            Relation::Equal => order == Ordering::Equal,
            Relation::NotEqual => order != Ordering::Equal,
            Relation::Greater => order == Ordering::Greater,
            Relation::Less => order == Ordering::Less,
        }
    }
}

/// A model of the store and its past revisions, for the single-pass witness check.
#[derive(Clone, Copy, Debug)]
pub struct PastModel {
    keeps: bool,
}

/// State of [`PastModel`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PastState {
    /// The current state.
    store: StoreState,
    /// The oldest revision that can be read.
    compacted: i64,
    /// All keys at each revision.
    past: BTreeMap<i64, BTreeMap<Bytes, Shown>>,
}

impl PastModel {
    /// Creates a model for these operations. It keeps past revisions only if one of them is a
    /// historical read.
    #[must_use]
    pub fn of(operations: &[Witnessed<StoreOp>]) -> Self {
        let reads_past =
            |it: &Witnessed<StoreOp>| matches!(it.op.operation, Operation::Past { .. });
        Self { keeps: operations.iter().any(reads_past) }
    }
}

impl Model for PastModel {
    type State = PastState;
    type Op = StoreOp;

    fn initial(&self) -> PastState {
        PastState { store: StoreModel.initial(), compacted: 0, past: BTreeMap::new() }
    }

    fn apply(&self, state: &mut PastState, op: &StoreOp) -> bool {
        let answered = match &op.operation {
            Operation::Past { key, end, revision } => {
                state.read_at_revision(key, end.as_ref(), *revision)
            }
            Operation::Compact { revision } => state.compact(*revision),
            operation => {
                let before = state.store.revision;
                let answered = state.store.execute(operation);
                if self.keeps && before < state.store.revision {
                    state.past.insert(state.store.revision, state.store.keys.clone());
                }
                answered
            }
        };
        op.seen.as_ref().is_none_or(|seen| *seen == answered)
    }
}

impl PastState {
    fn read_at_revision(&self, key: &Bytes, end: Option<&Bytes>, revision: i64) -> Seen {
        let now = self.store.revision;
        if now < revision {
            return Seen::refused(Answer::TooNew);
        }
        if revision > 0 && revision < self.compacted {
            return Seen::refused(Answer::TooOld);
        }
        let wanted = if revision > 0 { revision } else { now };
        let then = self.past.range(..=wanted).next_back();
        let shown = then.map_or_else(Vec::new, |(_, keys)| span(keys, key, end));
        Seen { revision: now, succeeded: true, answers: vec![Answer::Range(shown)] }
    }

    fn compact(&mut self, revision: i64) -> Seen {
        let now = self.store.revision;
        if revision <= self.compacted {
            return Seen::refused(Answer::TooOld);
        }
        if now < revision {
            return Seen::refused(Answer::TooNew);
        }
        self.compacted = revision;
        Seen { revision: now, succeeded: true, answers: vec![Answer::Compacted] }
    }
}

fn span(keys: &BTreeMap<Bytes, Shown>, key: &Bytes, end: Option<&Bytes>) -> Vec<Shown> {
    let Some(end) = end else { return keys.get(key).cloned().into_iter().collect() };
    if end <= key {
        return Vec::new();
    }
    keys.range::<Bytes, _>(key..end).map(|(_, shown)| shown.clone()).collect()
}

/// A model of one key, for histories of single-key puts, reads and deletes. Each key can then be
/// searched separately, see [`KeyModel::key_of`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeyModel;

/// State of [`KeyModel`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyState {
    /// The key's value, if it exists, and its mod revision, if any response has revealed it.
    entry: Option<(Bytes, Option<i64>)>,
    /// The highest store revision that an operation on this key has returned.
    floor: i64,
}

impl KeyModel {
    /// Returns the operation's single key, or `None` for a range or a transaction, which need
    /// [`StoreModel`].
    #[must_use]
    pub(crate) fn key_of(operation: &Operation) -> Option<&Bytes> {
        match operation {
            Operation::One(
                Action::Put { key, .. }
                | Action::Range { key, end: None }
                | Action::Delete { key, end: None },
            ) => Some(key),
            Operation::One(_)
            | Operation::Serializable(_)
            | Operation::Txn { .. }
            | Operation::Past { .. }
            | Operation::Compact { .. } => None,
        }
    }
}

impl Model for KeyModel {
    type State = KeyState;
    type Op = StoreOp;

    fn initial(&self) -> KeyState {
        KeyState { entry: None, floor: 1 }
    }

    /// # Panics
    /// If the operation is not on a single key.
    fn apply(&self, state: &mut KeyState, op: &StoreOp) -> bool {
        assert!(
            Self::key_of(&op.operation).is_some(),
            "the model supports only single-key operations"
        );
        let Operation::One(action) = &op.operation else { return false };
        match action {
            Action::Put { value, .. } => state.put(value, op.seen.as_ref()),
            Action::Range { .. } => op.seen.as_ref().is_none_or(|seen| state.show(seen)),
            Action::Delete { .. } => state.delete(op.seen.as_ref()),
        }
    }
}

impl KeyState {
    fn put(&mut self, value: &Bytes, seen: Option<&Seen>) -> bool {
        let modified = seen.map(|seen| seen.revision);
        self.entry = Some((value.clone(), modified));
        self.raise(modified, false)
    }

    fn delete(&mut self, seen: Option<&Seen>) -> bool {
        let existed = self.entry.take().is_some();
        let count_fits = seen.is_none_or(|seen| {
            matches!(seen.answers[..], [Answer::Deleted(count)] if count == i64::from(existed))
        });
        count_fits && self.raise(seen.map(|seen| seen.revision), !existed)
    }

    fn show(&mut self, seen: &Seen) -> bool {
        let [Answer::Range(shown)] = &seen.answers[..] else { return false };
        let fits = match (&mut self.entry, &shown[..]) {
            (None, []) => true,
            (Some((value, modified)), [shown]) => {
                // If the revision of the last write is unknown, the mod revision that this read
                // returns must exceed all revisions seen before.
                let can_be = self.floor < shown.modified && shown.modified <= seen.revision;
                let is_known = *modified == Some(shown.modified);
                let is_found = modified.is_none() && can_be;
                *modified = Some(shown.modified);
                *value == shown.value && (is_known || is_found)
            }
            _ => false,
        };
        fits && self.raise(Some(seen.revision), true)
    }

    /// Checks that the store's revision never decreases, and that a write increases it.
    fn raise(&mut self, revision: Option<i64>, may_stay: bool) -> bool {
        let Some(revision) = revision else { return true };
        let rises = self.floor < revision || (may_stay && self.floor == revision);
        self.floor = revision;
        rises
    }
}
