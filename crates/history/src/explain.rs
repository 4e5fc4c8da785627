//! One-sentence explanations of non-linearizable histories: a read that missed an acknowledged
//! write, or returned a value that was never written.
//!
//! Invariant: a read that is reported here proves on its own that the history is not linearizable.
//! Most violations include such a read. Only the linearizability search finds the others.

use bytes::Bytes;

use crate::{Action, Answer, Call, History, OpName, Operation, StoreOp};

/// A read that contradicts the acknowledged writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// One plain sentence.
    pub text: String,
    /// The read, preceded by the write that it missed, if any.
    pub operations: Vec<OpName>,
}

/// A write that may have taken effect.
struct Write<'a> {
    name: OpName,
    key: &'a Bytes,
    /// `None` for a deletion.
    value: Option<&'a Bytes>,
    called: u64,
    returned: Option<u64>,
    /// Whether the write is outside a transaction. Only then does an acknowledgement prove that it
    /// took effect.
    is_single: bool,
}

/// Describes the first read that contradicts the acknowledged writes. `None` if no single read
/// does.
#[must_use]
pub fn explain(history: &History) -> Option<Explanation> {
    let calls = history.calls();
    let writes: Vec<Write<'_>> = calls.iter().flat_map(writes_of).collect();
    // Give up if there is a range deletion: it could explain why any key is missing.
    let is_range_delete = |action: &Action| matches!(action, Action::Delete { end: Some(_), .. });
    if calls.iter().flat_map(|call| call.op.operation.actions()).any(is_range_delete) {
        return None;
    }
    calls.iter().find_map(|call| contradiction(call, &writes))
}

fn contradiction(call: &Call<StoreOp>, writes: &[Write<'_>]) -> Option<Explanation> {
    let Operation::One(Action::Range { key, end: None }) = &call.op.operation else { return None };
    let Some(Answer::Range(shown)) = call.op.seen.as_ref()?.answers.first() else { return None };
    let seen = shown.first().map(|shown| &shown.value);
    let of_key = || writes.iter().filter(|write| write.key == key);
    let client = call.op.name.client;
    let read = format!("client {client} read {}", describe_pair(key, seen));
    let wrote_seen_value = |write: &&Write<'_>| write.value == seen;
    if seen.is_some() && !of_key().any(|write| wrote_seen_value(&write)) {
        let text = format!("{read}, which no client had written");
        return Some(Explanation { text, operations: vec![call.op.name] });
    }
    // The write `newer` proves that the read is stale if `newer` finished before the read began,
    // and every write of the returned value either finished before `newer` began or began after the
    // read returned.
    let hides = |newer: &&Write<'_>| {
        let is_hidden = |write: &Write<'_>| {
            let is_before = write.returned.is_some_and(|at| at < newer.called);
            is_before || call.returned < Some(write.called)
        };
        let is_done = newer.returned.is_some_and(|at| at < call.called);
        newer.is_single
            && is_done
            && !wrote_seen_value(newer)
            && of_key().filter(wrote_seen_value).all(is_hidden)
    };
    let newer = of_key().filter(hides).max_by_key(|write| write.called)?;
    let what = match newer.value {
        Some(_) => format!("{} had been acknowledged", describe_pair(key, newer.value)),
        None => format!("the deletion of {} had been acknowledged", text_of(key)),
    };
    let text = format!("{read}, although {what} before");
    Some(Explanation { text, operations: vec![newer.name, call.op.name] })
}

fn describe_pair(key: &Bytes, value: Option<&Bytes>) -> String {
    match value {
        Some(value) => format!("{}={}", text_of(key), text_of(value)),
        None => "nothing".to_owned(),
    }
}

fn text_of(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn writes_of(call: &Call<StoreOp>) -> impl Iterator<Item = Write<'_>> {
    let is_single = matches!(call.op.operation, Operation::One(_));
    let name = call.op.name;
    let called = call.called;
    let returned = call.returned;
    call.op.operation.actions().filter_map(move |action| {
        let (key, value) = match action {
            Action::Put { key, value } => (key, Some(value)),
            Action::Delete { key, .. } => (key, None),
            Action::Range { .. } => return None,
        };
        Some(Write { name, key, value, called, returned, is_single })
    })
}

#[cfg(test)]
mod tests {
    use super::{History, explain};

    const PUT: &str = r#"{"at":1,"client":1,"op":1,"invoke":{"put":{"key":"a","value":"1"}}}
{"at":2,"client":1,"op":1,"ok":{"revision":2,"answers":["put"]}}
"#;

    fn explained(rest: &str) -> Option<String> {
        let history = History::from_jsonl(&format!("{PUT}{rest}")).expect("the history is valid");
        explain(&history).map(|explanation| explanation.text)
    }

    fn read(answer: &str) -> String {
        let request = r#"{"at":3,"client":2,"op":1,"invoke":{"range":{"key":"a"}}}"#;
        let response =
            r#"{"at":4,"client":2,"op":1,"ok":{"revision":2,"answers":[{"range":[SHOWN]}]}}"#;
        format!("{request}\n{}\n", response.replace("SHOWN", answer))
    }

    #[test]
    fn read_that_misses_a_write_is_explained() {
        let expected = "client 2 read nothing, although a=1 had been acknowledged before";
        assert_eq!(explained(&read("")).as_deref(), Some(expected));
        let shown =
            |value| format!(r#"{{"key":"a","value":"{value}","create":2,"mod":2,"version":1}}"#);
        assert_eq!(explained(&read(&shown("1"))), None);
        let expected = "client 2 read a=7, which no client had written";
        assert_eq!(explained(&read(&shown("7"))).as_deref(), Some(expected));
    }

    /// A read that finds no key is valid if a concurrent, unacknowledged delete may have removed
    /// it.
    #[test]
    fn read_that_may_be_correct_is_not_reported() {
        let delete = r#"{"at":3,"client":3,"op":1,"invoke":{"delete":{"key":"a"}}}"#;
        assert_eq!(explained(&format!("{delete}\n{}", read(""))), None);
    }
}
