//! Converts protobuf messages to the structure of Kubernetes' JSON.
//!
//! A value that does not match its type in the schema is shown like an unknown field, so a damaged
//! or newer object loses nothing.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::kubernetes::{
    schema::{self, Field},
    wire::{Message, Value},
    yaml::Node,
};

/// Deeper messages are shown as bytes, which bounds the stack and the indentation. The built-in
/// kinds need about half of this depth.
const DEPTH_MAX: usize = 24;

/// Returns the known fields by name, followed by the others by number.
pub(crate) fn fields(
    Message(mut message): Message<'_>,
    known: Vec<Field>,
    depth: usize,
) -> Vec<(String, Node)> {
    let mut entries = Vec::new();
    for Field { number, name, is_zero_omitted, type_name } in known {
        let Some(values) = message.remove(&number) else { continue };
        let is_zero = matches!(values[..], [Value::Number(0) | Value::Bytes([])]);
        // The API server omits a time that is not set.
        if is_zero && (is_zero_omitted || matches!(type_name, "Time" | "MicroTime")) {
            continue;
        }
        match (name, field(&values, type_name, depth)) {
            ("", Node::Map(inlined)) => entries.extend(inlined),
            ("", node) => entries.push((number.to_string(), node)),
            (name, node) => entries.push((name.to_owned(), node)),
        }
    }
    let numbered = |(number, values): (u64, Vec<_>)| (number.to_string(), unknown(&values, depth));
    entries.extend(message.into_iter().map(numbered));
    entries
}

/// Decodes all occurrences of one field.
fn field(values: &[Value<'_>], type_name: &str, depth: usize) -> Node {
    let node = if let Some(item) = type_name.strip_prefix('*') {
        Some(Node::List(values.iter().map(|value| field(&[*value], item, depth)).collect()))
    } else if let Some(item) = type_name.strip_prefix('=') {
        let entries = values.iter().map(|value| map_entry(*value, item, depth));
        entries.collect::<Option<_>>().map(Node::Map)
    } else if let [value] = values {
        single(*value, type_name, depth)
    } else {
        None
    };
    node.unwrap_or_else(|| unknown(values, depth))
}

fn map_entry(entry: Value<'_>, type_name: &str, depth: usize) -> Option<(String, Node)> {
    let Value::Bytes(entry) = entry else { return None };
    let entry = Message::parse(entry)?;
    let key = str::from_utf8(entry.bytes(1)).ok()?.to_owned();
    let values = match type_name.starts_with('*') {
        // Protobuf has no maps of lists, so Kubernetes wraps each list in a message.
        true => Message::parse(entry.bytes(2))?.0.remove(&1).unwrap_or_default(),
        false => vec![entry.last(2).unwrap_or(Value::Bytes(b""))],
    };
    Some((key, field(&values, type_name, depth)))
}

fn single(value: Value<'_>, type_name: &str, depth: usize) -> Option<Node> {
    match (type_name, value) {
        ("int", Value::Number(number)) => Some(integer(number.cast_signed())),
        ("bool", Value::Number(number)) => Some(Node::Literal((number != 0).to_string())),
        ("str", Value::Bytes(bytes)) => text(bytes),
        ("bytes", Value::Bytes(bytes)) => Some(Node::Text(STANDARD.encode(bytes))),
        ("int" | "bool", _) | (_, Value::Number(_)) => None,
        (_, Value::Bytes(bytes)) => nested(bytes, type_name, depth),
    }
}

fn nested(bytes: &[u8], type_name: &str, depth: usize) -> Option<Node> {
    if depth >= DEPTH_MAX {
        return None;
    }
    let message = Message::parse(bytes)?;
    match type_name {
        "Time" | "MicroTime" if bytes.is_empty() => Some(Node::Literal("null".to_owned())),
        "Time" | "MicroTime" => {
            let time = OffsetDateTime::from_unix_timestamp(message.integer(1)).ok()?;
            let time = time.format(&Rfc3339).ok()?;
            let fraction = format!(".{:06}Z", message.integer(2) / 1_000);
            Some(Node::Text(if type_name == "Time" { time } else { time.replace('Z', &fraction) }))
        }
        "Quantity" => text(message.bytes(1)),
        "IntOrString" if message.integer(1) == 0 => Some(integer(message.integer(2))),
        "IntOrString" => text(message.bytes(3)),
        "FieldsV1" | "RawExtension" => Node::from_json(message.bytes(1)),
        _ => Some(Node::Map(fields(message, schema::fields_of(type_name), depth + 1))),
    }
}

/// Guesses the type of a field: text if it is readable, then a message, and otherwise bytes.
fn unknown(values: &[Value<'_>], depth: usize) -> Node {
    let guess = |value: &Value<'_>| match *value {
        Value::Number(number) => integer(number.cast_signed()),
        Value::Bytes(bytes) => {
            // Most messages start with the tag of field 1, which is a newline.
            let is_readable = !bytes.starts_with(b"\n")
                && bytes.iter().all(|byte| *byte >= b' ' || byte.is_ascii_whitespace());
            if is_readable && let Some(node) = text(bytes) {
                return node;
            }
            nested(bytes, "", depth)
                .or_else(|| text(bytes))
                .unwrap_or_else(|| Node::Literal(format!("!!binary {}", STANDARD.encode(bytes))))
        }
    };
    match values {
        [value] => guess(value),
        values => Node::List(values.iter().map(guess).collect()),
    }
}

fn integer(number: i64) -> Node {
    Node::Literal(number.to_string())
}

fn text(bytes: &[u8]) -> Option<Node> {
    str::from_utf8(bytes).ok().map(|text| Node::Text(text.to_owned()))
}
