//! The subset of protobuf needed for etcd's leases and log entries.

use kvraft_base::{DecodeError, take_varint};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Calls `take` with the number and value of each field.
pub(super) fn fields<'a>(
    mut bytes: &'a [u8],
    mut take: impl FnMut(u64, Field<'a>),
) -> Result<(), DecodeError> {
    while !bytes.is_empty() {
        let tag = take_varint(&mut bytes)?;
        let field = match tag & 7 {
            0 => Field::Number(take_varint(&mut bytes)?),
            2 => {
                let size = take_varint(&mut bytes)?;
                let size = usize::try_from(size).unwrap_or(usize::MAX);
                Field::Bytes(part(&mut bytes, size)?)
            }
            1 => Field::Bytes(part(&mut bytes, 8)?),
            5 => Field::Bytes(part(&mut bytes, 4)?),
            other => return Err(DecodeError::Unknown { what: "wire type", value: other }),
        };
        take(tag >> 3, field);
    }
    Ok(())
}

/// The last field with this number, if the message is valid.
pub(super) fn field(message: &[u8], wanted: u64) -> Option<Field<'_>> {
    let mut found = None;
    fields(message, |number, field| {
        if number == wanted {
            found = Some(field);
        }
    })
    .ok()?;
    found
}

pub(super) fn bytes_field(message: &[u8], wanted: u64) -> Option<&[u8]> {
    match field(message, wanted)? {
        Field::Bytes(bytes) => Some(bytes),
        Field::Number(_) => None,
    }
}

/// The numbers in a message's first three fields, and the bytes in field `payload`.
pub(super) fn numbers_and_bytes(message: &[u8], payload: u64) -> Option<([u64; 3], &[u8])> {
    let mut first = 0;
    let mut second = 0;
    let mut third = 0;
    let mut data = &[][..];
    let read = fields(message, |number, field| match (number, field) {
        (1, Field::Number(value)) => first = value,
        (2, Field::Number(value)) => second = value,
        (3, Field::Number(value)) => third = value,
        (_, Field::Bytes(bytes)) if number == payload => data = bytes,
        _ => {}
    });
    read.ok().map(|()| ([first, second, third], data))
}

fn part<'a>(bytes: &mut &'a [u8], size: usize) -> Result<&'a [u8], DecodeError> {
    let missing = size.saturating_sub(bytes.len());
    let parts = bytes.split_at_checked(size);
    let (part, rest) = parts.ok_or(DecodeError::Short { what: "protobuf field", missing })?;
    *bytes = rest;
    Ok(part)
}

/// Appends a varint field, unless the value is 0.
pub(super) fn put_number(out: &mut Vec<u8>, field: u64, value: u64) {
    if value != 0 {
        put_numbers(out, [field << 3, value]);
    }
}

/// Appends a bytes field, even if it is empty.
pub(super) fn put_bytes(out: &mut Vec<u8>, field: u64, value: &[u8]) {
    put_numbers(out, [field << 3 | 2, value.len() as u64]);
    out.extend(value);
}

fn put_numbers(out: &mut Vec<u8>, numbers: [u64; 2]) {
    for mut rest in numbers {
        while rest >= 0x80 {
            out.push(rest.to_le_bytes()[0] | 0x80);
            rest >>= 7;
        }
        out.push(rest.to_le_bytes()[0]);
    }
}
