//! Constructors for [`Damage`] that name the row and the problem found, and a table scan that
//! reports an undecodable row as damage.

use std::ops::ControlFlow;

use kvraft_base::{Damage, DecodeError, Records, TableId};

pub(crate) fn lost(what: impl Into<String>, detail: impl Into<String>) -> Damage {
    Damage::Lost { what: what.into(), detail: detail.into() }
}

pub(crate) fn undecodable(what: impl Into<String>, error: &DecodeError) -> Damage {
    lost(what, error.to_string())
}

pub(crate) type RowDecoder<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), DecodeError> + 'a;

/// Visits each row of a table, and stops at the first error.
pub(crate) fn scan(
    records: &dyn Records,
    table: TableId,
    decode: &mut RowDecoder<'_>,
) -> Result<(), Damage> {
    let mut outcome = Ok(());
    records.scan(table, &[], None, &mut |key, value| match decode(key, value) {
        Ok(()) => ControlFlow::Continue(()),
        Err(error) => {
            outcome =
                Err(undecodable(format!("table {table:?}, row {}", key.escape_ascii()), &error));
            ControlFlow::Break(())
        }
    })?;
    outcome
}
