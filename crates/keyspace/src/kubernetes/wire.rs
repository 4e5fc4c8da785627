//! Protobuf's wire format, without a schema.

use std::collections::BTreeMap;

use kvraft_base::take_varint;

/// One occurrence of a field.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// The occurrences of each field, by field number.
#[derive(Debug)]
pub(crate) struct Message<'a>(pub(crate) BTreeMap<u64, Vec<Value<'a>>>);

impl<'a> Message<'a> {
    /// Returns `None` if the bytes are not a whole message.
    pub(crate) fn parse(mut bytes: &'a [u8]) -> Option<Self> {
        let mut fields = BTreeMap::<_, Vec<_>>::new();
        while !bytes.is_empty() {
            let (number, value) = take_field(&mut bytes)?;
            fields.entry(number).or_default().push(value);
        }
        Some(Self(fields))
    }

    /// The last occurrence of a field, which is its value unless the field is repeated.
    pub(crate) fn last(&self, number: u64) -> Option<Value<'a>> {
        self.0.get(&number)?.last().copied()
    }

    /// The value of a length-delimited field, or the default.
    pub(crate) fn bytes(&self, number: u64) -> &'a [u8] {
        if let Some(Value::Bytes(bytes)) = self.last(number) { bytes } else { b"" }
    }

    /// The value of an integer field, or the default.
    pub(crate) fn integer(&self, number: u64) -> i64 {
        if let Some(Value::Number(value)) = self.last(number) { value.cast_signed() } else { 0 }
    }
}

/// Returns the first field if it is length-delimited, and ignores all that follows.
pub(crate) fn first_bytes(mut bytes: &[u8]) -> Option<&[u8]> {
    if let (_, Value::Bytes(first)) = take_field(&mut bytes)? { Some(first) } else { None }
}

fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<(u64, Value<'a>)> {
    let tag = take_varint(bytes).ok()?;
    let value = match tag & 7 {
        0 => Value::Number(take_varint(bytes).ok()?),
        1 => Value::Number(u64::from_le_bytes(bytes.split_off(..8)?.try_into().ok()?)),
        2 => {
            let size = usize::try_from(take_varint(bytes).ok()?).ok()?;
            Value::Bytes(bytes.split_off(..size)?)
        }
        5 => Value::Number(u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?).into()),
        _ => return None,
    };
    (tag >> 3 > 0).then_some((tag >> 3, value))
}
