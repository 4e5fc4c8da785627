//! Converts the body of a record to the fields of an event.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Deserializer, de};
use serde_json::{Value as Json, value::RawValue};

use crate::{
    action::{Action, readable_view},
    json::Text,
    run::{Field, Name, Value},
};

/// Returns the trace id and the body's fields, with `Term` and `Key` renamed for the viewer. Tokens
/// are omitted, because the event's cause replaces them.
pub(super) fn fields(trace_id: Arc<str>, body: &str, action: Option<&Action>) -> Vec<Field> {
    let body = serde_json::from_str(body).map_or_else(|_| Vec::new(), |body: Fields<'_>| body.0);
    // One slot is for the trace id. The caller reuses the omitted token's slot for `from` or `to`.
    let mut fields = Vec::with_capacity(1 + body.len());
    fields.push(Field { name: "trace".into(), value: trace_id.into() });
    for (Text(name), raw) in body {
        if name == "Token" {
            continue;
        }
        let value = match readable(&name, action) {
            Some(text) => Json::String(text),
            None => serde_json::from_str(raw.get()).unwrap_or_else(|_| raw.get().into()),
        };
        let name = match name.as_ref() {
            "Term" => Name::Borrowed("term"),
            "Key" => Name::Borrowed("key"),
            _ => Name::Owned(name.into_owned()),
        };
        fields.push(Field { name, value: value_of(value) });
    }
    fields
}

/// Returns the text for a field whose recorded form is hard to read.
fn readable(field: &str, action: Option<&Action>) -> Option<String> {
    match (field, action?) {
        ("View", Action::NewClusterView { view }) => Some(readable_view(view)),
        (
            "Entries",
            Action::AppendEntriesRequestSent(request) | Action::AppendEntriesRequestRecvd(request),
        ) => {
            let entries = request.entries.iter();
            let texts = entries.map(|entry| format!("{}. {}", entry.index, entry.command.text()));
            Some(texts.collect::<Vec<_>>().join(", "))
        }
        _ => None,
    }
}

/// The fields of an object, in the order in which they were written.
struct Fields<'a>(Vec<(Text<'a>, &'a RawValue)>);

impl<'de> Deserialize<'de> for Fields<'de> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(FieldsVisitor)
    }
}

struct FieldsVisitor;

impl<'de> de::Visitor<'de> for FieldsVisitor {
    type Value = Fields<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = Vec::new();
        while let Some(field) = map.next_entry()? {
            fields.push(field);
        }
        Ok(Fields(fields))
    }
}

fn value_of(value: Json) -> Value {
    match value {
        Json::Number(number) if number.is_u64() => {
            Value::Number(number.as_u64().unwrap_or_default())
        }
        Json::String(text) => Value::Text(truncate(&text)),
        other => Value::Text(truncate(&other.to_string())),
    }
}

fn truncate(text: &str) -> Arc<str> {
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    }
}

const VALUE_CHARS_MAX: usize = 400;
