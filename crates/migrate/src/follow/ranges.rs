//! Merges deletions into range deletions when they do not fit in one request.
//!
//! Invariant: a range is used only if it contains exactly the keys to delete.

use std::collections::BTreeSet;

use anyhow::Result;
use bytes::Bytes;

use super::changes::Operation;

/// Replaces deletions of adjacent keys with range deletions. `count` returns the number of keys in
/// a half-open range before the operations are applied.
pub(super) async fn merge_deletions(
    operations: &[Operation],
    count: impl AsyncFn(&Bytes, &Bytes) -> Result<usize>,
) -> Result<Vec<Operation>> {
    let is_put = |operation: &&Operation| matches!(operation, Operation::Put { .. });
    let puts: BTreeSet<&Bytes> = operations.iter().filter(is_put).map(Operation::key).collect();
    let mut done = Vec::new();
    // A stack of runs: consecutive operations that might be merged into one range.
    let mut todo: Vec<&[Operation]> = operations.chunk_by(are_neighbours).collect();
    todo.reverse();
    while let Some(run) = todo.pop() {
        let [first, .., last] = run else {
            done.extend_from_slice(run);
            continue;
        };
        let key = first.key();
        let range_end = after(last.key());
        // A transaction may not put a key within a range that it deletes.
        let has_put = puts.range::<&Bytes, _>(key..&range_end).next().is_some();
        if !has_put && count(key, &range_end).await? == run.len() {
            done.push(Operation::Delete { key: key.clone(), range_end });
        } else {
            let (left, right) = run.split_at(run.len() / 2);
            todo.extend([right, left]);
        }
    }
    Ok(done)
}

/// Whether both operations are deletions in ascending key order, so that one range deletion might
/// replace them.
fn are_neighbours(one: &Operation, next: &Operation) -> bool {
    let are_deleted = matches!((one, next), (Operation::Delete { .. }, Operation::Delete { .. }));
    are_deleted && one.key() < next.key()
}

/// The first key after this one.
fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delete(key: &str, range_end: &str) -> Operation {
        let key = key.to_owned().into();
        let range_end = range_end.to_owned().into();
        Operation::Delete { key, range_end }
    }

    fn put(key: &str) -> Operation {
        Operation::Put { key: key.to_owned().into(), value: Bytes::new(), lease: 0 }
    }

    async fn grouped(existing: &str, operations: &[Operation]) -> Vec<Operation> {
        let existing: BTreeSet<Bytes> =
            existing.split(' ').map(|key| Bytes::from(key.to_owned())).collect();
        let count =
            async |key: &Bytes, end: &Bytes| Ok(existing.range::<Bytes, _>(key..end).count());
        merge_deletions(operations, count).await.unwrap()
    }

    #[tokio::test]
    async fn range_contains_only_deleted_keys() {
        let all = ["a", "b", "c", "d"].map(|key| delete(key, ""));
        assert_eq!(grouped("a b c d e", &all).await, [delete("a", "d\0")]);
        let halves = [delete("a", "b\0"), delete("c", "d\0")];
        assert_eq!(grouped("a b bb c d", &all).await, halves);
        let most = [delete("a", "b\0"), delete("c", ""), delete("d", "")];
        assert_eq!(grouped("a b c cc d", &all).await, most);
    }

    /// Each record must keep its position within the revision.
    #[tokio::test]
    async fn operation_order_is_preserved() {
        let operations = [delete("b", ""), delete("a", ""), put("x"), delete("c", "")];
        assert_eq!(grouped("a b c", &operations).await, operations);
    }

    #[tokio::test]
    async fn range_excludes_written_keys() {
        let operations = [delete("a", ""), delete("c", ""), put("b")];
        assert_eq!(grouped("a c", &operations).await, operations);
    }
}
