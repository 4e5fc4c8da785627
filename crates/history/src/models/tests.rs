//! Tests of the models: etcd's revisions and versions, and the results that each model must reject.

use bytes::Bytes;

use super::{KeyModel, PastModel, StoreModel, StoreState};
use crate::{
    history::{
        Action, Answer, Condition, OpName, Operand, Operation, Relation, Seen, Shown, StoreOp,
    },
    linear::Model,
};

const NAME: OpName = OpName { client: 1, op: 1 };

fn response(revision: i64, answer: Answer) -> Seen {
    Seen { revision, succeeded: true, answers: vec![answer] }
}

fn put(key: &'static str, value: &'static str) -> Action {
    Action::Put { key: Bytes::from(key), value: Bytes::from(value) }
}

fn range(key: &'static str, end: Option<&'static str>) -> Action {
    Action::Range { key: Bytes::from(key), end: end.map(Bytes::from) }
}

fn delete(key: &'static str) -> Action {
    Action::Delete { key: Bytes::from(key), end: None }
}

fn shown(key: &'static str, value: &'static str, numbers: [i64; 3]) -> Shown {
    let [create, modified, version] = numbers;
    Shown { key: Bytes::from(key), value: Bytes::from(value), create, modified, version }
}

fn one(state: &mut StoreState, action: Action) -> (i64, Answer) {
    let seen = state.execute(&Operation::One(action));
    assert_eq!(state.revision, seen.revision);
    let all = state.execute(&Operation::One(range("", Some("~"))));
    assert_eq!(all.answers, [Answer::Range(state.keys.values().cloned().collect())]);
    (seen.revision, seen.answers.into_iter().next().unwrap())
}

#[test]
fn revisions_and_versions_match_etcd() {
    let mut state = StoreModel.initial();
    assert_eq!(one(&mut state, range("a", None)), (1, Answer::Range(vec![])));
    assert_eq!(one(&mut state, put("a", "1")), (2, Answer::Put));
    assert_eq!(one(&mut state, put("b", "1")), (3, Answer::Put));
    assert_eq!(one(&mut state, put("a", "2")), (4, Answer::Put));
    let both = vec![shown("a", "2", [2, 4, 2]), shown("b", "1", [3, 3, 1])];
    assert_eq!(one(&mut state, range("a", Some("c"))), (4, Answer::Range(both)));
    assert_eq!(one(&mut state, range("c", Some("a"))), (4, Answer::Range(vec![])));
    assert_eq!(one(&mut state, delete("x")), (4, Answer::Deleted(0)));
    assert_eq!(one(&mut state, delete("a")), (5, Answer::Deleted(1)));
    one(&mut state, put("a", "3"));
    let again = vec![shown("a", "3", [6, 6, 1])];
    assert_eq!(one(&mut state, range("a", None)), (6, Answer::Range(again)));
}

/// Historical reads return the old state until it is compacted. Future revisions are rejected.
#[test]
fn historical_reads_work_until_compaction() {
    let model = PastModel { keeps: true };
    let mut state = model.initial();
    let mut accepts = |operation: Operation, seen: Seen| {
        model.apply(&mut state, &StoreOp { name: NAME, operation, seen: Some(seen) })
    };

    let past = |revision| Operation::Past { key: Bytes::from("a"), end: None, revision };
    assert!(accepts(Operation::One(put("a", "1")), response(2, Answer::Put)));
    assert!(accepts(Operation::One(delete("a")), response(3, Answer::Deleted(1))));
    let one = || Answer::Range(vec![shown("a", "1", [2, 2, 1])]);
    assert!(accepts(past(2), response(3, one())));
    assert!(!accepts(past(3), response(3, one())), "the key was deleted at revision 3");
    assert!(accepts(past(1), response(3, Answer::Range(vec![]))));
    assert!(accepts(past(4), Seen::refused(Answer::TooNew)));
    assert!(accepts(Operation::Compact { revision: 3 }, response(3, Answer::Compacted)));
    assert!(accepts(Operation::Compact { revision: 3 }, Seen::refused(Answer::TooOld)));
    assert!(accepts(past(2), Seen::refused(Answer::TooOld)));
    assert!(!accepts(past(2), response(3, one())), "it is compacted");
    assert!(accepts(past(3), response(3, Answer::Range(vec![]))));
}

/// A transaction's writes share one revision; its reads see the writes before them.
#[test]
fn transactions_are_atomic() {
    let mut state = StoreModel.initial();
    let condition = |relation, operand| Condition { key: Bytes::from("a"), relation, operand };
    let absent = condition(Relation::Equal, Operand::Create(0));
    let txn = Operation::Txn {
        conditions: vec![absent],
        then: vec![put("a", "1"), range("a", None), put("b", "1"), delete("z")],
        otherwise: vec![range("a", None)],
    };
    let first = state.execute(&txn);
    let a = vec![shown("a", "1", [2, 2, 1])];
    let answers = vec![Answer::Put, Answer::Range(a.clone()), Answer::Put, Answer::Deleted(0)];
    assert_eq!(first, Seen { revision: 2, succeeded: true, answers });
    let second = state.execute(&txn);
    let answers = vec![Answer::Range(a)];
    assert_eq!(second, Seen { revision: 2, succeeded: false, answers });
    for (relation, operand, holds) in [
        (Relation::Less, Operand::Mod(3), true),
        (Relation::Greater, Operand::Version(1), false),
        (Relation::NotEqual, Operand::Value(Bytes::from("2")), true),
        (Relation::Greater, Operand::Value(Bytes::from("0")), true),
    ] {
        assert_eq!(state.holds(&condition(relation, operand)), holds);
    }
    let absent_key = Condition {
        key: Bytes::from("nobody"),
        relation: Relation::NotEqual,
        operand: Operand::Value(Bytes::new()),
    };
    assert!(!state.holds(&absent_key), "an absent key has no value to compare");
}

/// The key model requires increasing revisions, and infers those of writes with unknown outcome.
#[test]
fn key_model_follows_revisions() {
    let get = || range("a", None);
    let saw = |revision, value, modified| {
        Some((revision, Answer::Range(vec![shown("a", value, [modified, modified, 1])])))
    };
    let nothing = |revision| Some((revision, Answer::Range(vec![])));
    let steps = [
        (get(), nothing(1), true),
        (put("a", "1"), Some((5, Answer::Put)), true),
        (put("a", "2"), Some((5, Answer::Put)), false),
        (get(), saw(7, "1", 5), true),
        (get(), saw(6, "1", 5), false),
        (get(), saw(8, "1", 6), false),
        (get(), nothing(8), false),
        (put("a", "3"), None, true),
        (get(), saw(9, "3", 7), false),
        (get(), saw(9, "3", 10), false),
        (get(), saw(9, "3", 8), true),
        (get(), saw(9, "3", 9), false),
        (delete("a"), Some((9, Answer::Deleted(1))), false),
        (delete("a"), Some((10, Answer::Deleted(0))), false),
        (delete("a"), Some((10, Answer::Deleted(1))), true),
        (delete("a"), Some((10, Answer::Deleted(0))), true),
        (get(), nothing(10), true),
    ];
    let mut state = KeyModel.initial();
    for (number, (action, seen, is_accepted)) in steps.into_iter().enumerate() {
        let seen = seen.map(|(revision, answer)| response(revision, answer));
        let op = StoreOp { name: NAME, operation: Operation::One(action), seen };
        let mut next = state.clone();
        assert_eq!(KeyModel.apply(&mut next, &op), is_accepted, "step {number}");
        if is_accepted {
            state = next;
        }
    }
}
