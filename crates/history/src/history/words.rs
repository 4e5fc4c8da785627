//! Human-readable descriptions of operations and responses.

use std::fmt::Write as _;

use bytes::Bytes;

use super::{Action, Answer, Condition, Operand, Operation, Relation, Seen};

/// The prefix that marks a serializable read in descriptions.
pub const STALE: &str = "stale ";

/// Describes an operation in one line.
pub fn describe_operation(operation: &Operation) -> String {
    match operation {
        Operation::One(action) => describe_action(action),
        Operation::Serializable(action) => format!("{STALE}{}", describe_action(action)),
        Operation::Past { key, end, revision } => {
            format!("get {} at revision {revision}", span(key, end.as_ref()))
        }
        Operation::Compact { revision } => format!("compact to revision {revision}"),
        Operation::Txn { conditions, then, otherwise } => {
            let all = |actions: &[Action]| {
                actions.iter().map(describe_action).collect::<Vec<_>>().join("; ")
            };
            if conditions.is_empty() {
                return all(then);
            }
            let conditions: Vec<_> = conditions.iter().map(describe_condition).collect();
            let mut text = format!("if {} then {}", conditions.join(" and "), all(then));
            if !otherwise.is_empty() {
                let _ = write!(text, " else {}", all(otherwise));
            }
            text
        }
    }
}

fn describe_action(action: &Action) -> String {
    match action {
        Action::Put { key, value } => format!("put {} = {}", word(key), word(value)),
        Action::Range { key, end } => format!("get {}", span(key, end.as_ref())),
        Action::Delete { key, end } => format!("delete {}", span(key, end.as_ref())),
    }
}

fn span(key: &Bytes, end: Option<&Bytes>) -> String {
    end.map_or_else(|| word(key), |end| format!("{}..{}", word(key), word(end)))
}

/// Escapes bytes for display.
pub fn word(bytes: &Bytes) -> String {
    kvraft_base::Escaped(bytes).to_string()
}

fn describe_condition(condition: &Condition) -> String {
    let Condition { key, relation, operand } = condition;
    let sign = match relation {
        Relation::Equal => "=",
        Relation::NotEqual => "≠",
        Relation::Greater => ">",
        Relation::Less => "<",
    };
    let (of, number) = match operand {
        Operand::Version(number) => ("version", number.to_string()),
        Operand::Create(number) => ("create", number.to_string()),
        Operand::Mod(number) => ("mod", number.to_string()),
        Operand::Value(value) => ("value", word(value)),
    };
    format!("{of}({}) {sign} {number}", word(key))
}

/// Describes a response in one line.
pub fn describe_seen(seen: &Seen) -> String {
    let answer = |answer: &Answer| match answer {
        Answer::Put => "done".to_owned(),
        Answer::Deleted(count) => format!("{count} deleted"),
        Answer::Compacted => "compacted".to_owned(),
        Answer::TooOld => "rejected: revision is compacted".to_owned(),
        Answer::TooNew => "rejected: future revision".to_owned(),
        Answer::Range(shown) if shown.is_empty() => "nothing".to_owned(),
        Answer::Range(shown) => {
            let pairs = shown.iter().map(|one| format!("{}={}", word(&one.key), word(&one.value)));
            pairs.collect::<Vec<_>>().join(" ")
        }
    };
    let answers: Vec<_> = seen.answers.iter().map(answer).collect();
    if seen.revision == 0 {
        return answers.join("; ");
    }
    let branch = if seen.succeeded { "" } else { "else: " };
    format!("{branch}{} at revision {}", answers.join("; "), seen.revision)
}
