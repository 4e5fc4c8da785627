//! Removes line breaks from the base64 fields of a request.
//!
//! The `base64` command, Python's `b2a_base64` and Ruby's `encode64` insert them, and Go's decoder
//! skips them. Text fields, such as passwords, are left as they are.

use prost_reflect::{Kind, MessageDescriptor};
use serde_json::Value;

/// Recurses into nested messages. The JSON parser limits their depth.
pub(super) fn remove_line_breaks(message: &mut Value, kind: &MessageDescriptor) {
    for (name, value) in message.as_object_mut().into_iter().flatten() {
        let field = kind.get_field_by_json_name(name).or_else(|| kind.get_field_by_name(name));
        let Some(field) = field else { continue };
        let values = match value {
            Value::Array(values) => values.as_mut_slice(),
            value => std::slice::from_mut(value),
        };
        for value in values {
            match (field.kind(), value) {
                (Kind::Bytes, Value::String(text)) => text.retain(|it| !matches!(it, '\r' | '\n')),
                (Kind::Message(kind), value) => remove_line_breaks(value, &kind),
                _ => {}
            }
        }
    }
}
