//! The sentences for events, faults and rules. Their source is `viewer/sentences.json`, which the
//! viewer reads too.
//!
//! In a sentence, `{name}` stands for an event's field, and `{1}` for a fault's first argument.

use std::{collections::BTreeMap, sync::LazyLock};

use serde::Deserialize;

use crate::run::{Event, Value};

pub(crate) const SOURCE: &str = include_str!("../viewer/sentences.json");

static SENTENCES: LazyLock<Sentences> =
    LazyLock::new(|| serde_json::from_str(SOURCE).expect("the embedded sentences are valid"));

#[derive(Deserialize)]
struct Sentences {
    events: BTreeMap<String, EventSentence>,
    /// Labels for fields with terse names.
    fields: BTreeMap<String, String>,
    faults: BTreeMap<String, FaultSentence>,
    rules: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct EventSentence {
    says: String,
    /// The first case that applies replaces `says`.
    #[serde(default)]
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    field: String,
    is: Condition,
    says: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Condition {
    Set,
    Yes,
    One,
    Number,
}

#[derive(Deserialize)]
pub(crate) struct FaultSentence {
    pub(crate) says: String,
    /// The plan's faults that end this one.
    #[serde(default)]
    pub(crate) until: Vec<String>,
}

impl Case {
    fn applies(&self, event: &Event) -> bool {
        event.field(&self.field).is_some_and(|value| match self.is {
            Condition::Set => *value != Value::from(""),
            Condition::Yes => matches!(value.to_string().as_str(), "yes" | "true"),
            Condition::One => *value == Value::Number(1),
            Condition::Number => matches!(value, Value::Number(_)),
        })
    }
}

/// Explains a check or a rule in one sentence.
#[must_use]
pub fn rule(name: &str) -> Option<&'static str> {
    SENTENCES.rules.get(name).map(String::as_str)
}

/// Describes an event without its subject: `leads term 2`.
pub(crate) fn action(event: &Event) -> Option<String> {
    let sentence = SENTENCES.events.get(&*event.kind)?;
    Some(fill(sentence.template(event), |name| event.field(name).map(Value::to_string)))
}

/// Describes an event without its subject, followed by the fields that its sentence omits.
#[must_use]
pub fn action_with_fields(event: &Event) -> Option<String> {
    let sentence = SENTENCES.events.get(&*event.kind)?;
    let template = sentence.template(event);
    let mut omitted = Vec::new();
    for field in &event.fields {
        let name = &*field.name;
        let selects_case = sentence.cases.iter().any(|case| case.field == name);
        if !selects_case && !template.contains(&format!("{{{name}}}")) {
            let label = SENTENCES.fields.get(name).map_or(name, String::as_str);
            omitted.push(format!("{label} {}", field.value));
        }
    }
    let text = action(event)?;
    Some(if omitted.is_empty() { text } else { format!("{text} ({})", omitted.join(", ")) })
}

impl EventSentence {
    fn template(&self, event: &Event) -> &str {
        self.cases.iter().find(|case| case.applies(event)).map_or(&self.says, |case| &case.says)
    }
}

/// Returns the sentence and the arguments of a fault in a plan's syntax.
pub(crate) fn fault(line: &str) -> Option<(&'static FaultSentence, Vec<&str>)> {
    SENTENCES.faults.iter().find_map(|(name, sentence)| {
        let arguments = line.strip_prefix(name.as_str())?;
        Some((sentence, arguments.split_whitespace().collect()))
    })
}

/// Replaces each `{name}` in a template.
pub(crate) fn fill(template: &str, value: impl Fn(&str) -> Option<String>) -> String {
    let mut text = String::new();
    for (number, part) in template.split(['{', '}']).enumerate() {
        if number.is_multiple_of(2) {
            text += part;
        } else {
            text += value(part).as_deref().unwrap_or("another");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::NodeId;

    #[test]
    fn each_rule_has_one_sentence() {
        for text in SENTENCES.rules.values() {
            assert!(text.ends_with('.') && !text.contains(". "), "{text}");
        }
    }

    #[test]
    fn fields_select_and_fill_a_sentence() {
        let event =
            |kind: &'static str| Event::new(0, NodeId(0), kind).with("to", "s2").with("term", 3);
        let text = |event: Event| action_with_fields(&event).unwrap();
        assert_eq!(text(event("VoteAnswer").with("granted", "yes")), "gives s2 its vote in term 3");
        assert_eq!(
            text(event("VoteAnswer").with("granted", "no")),
            "refuses s2 its vote in term 3"
        );
        assert_eq!(text(event("Append").with("entries", 1)), "sends s2 1 entry (term 3)");
        assert_eq!(text(event("Reply").with("what", "{to}")), "answers s2: {to} (term 3)");
    }
}
