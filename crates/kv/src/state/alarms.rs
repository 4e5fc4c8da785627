//! Alarms that an operator has raised through the API. They last until they are disarmed.
//!
//! The `NOSPACE` alarm of a full disk is not replicated state and is not kept here.
//!
//! The row `alarms` in [`TableId::Meta`] holds a count, then a member id and a kind for each alarm.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvraft_base::{Damage, DecodeError, Index, Reader, Records, TableId, TableOp, Writer, mix};
use serde::{Deserialize, Serialize};

use crate::{
    api::{
        alarm::{Alarm, AlarmKind},
        footprint::Footprint,
        request::Request,
        request_error::RequestError,
    },
    state::overlay::Overlay,
    types::damage::undecodable,
};

const ROW_KEY: &[u8] = b"alarms";
const ENCODED_SIZE_BYTES: usize = 8 + 1;

/// The maximum number of raised alarms. As in etcd, an alarm may name any member id, so the cluster
/// size does not bound their number.
pub(crate) const ALARM_COUNT_MAX: usize = 256;

/// The raised alarms.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Alarms(BTreeSet<Alarm>);

/// The row of a new state in which these alarms are raised, or `None` if there is no alarm.
#[must_use]
pub fn alarms_row(alarms: BTreeSet<Alarm>) -> Option<TableOp> {
    let value = (!alarms.is_empty()).then(|| Alarms(alarms).encode())?;
    Some(TableOp::Put { table: TableId::Meta, key: Bytes::from_static(ROW_KEY), value })
}

/// Reads the raised alarms from a table.
///
/// # Errors
/// [`Damage`].
pub fn read_alarms(records: &dyn Records) -> Result<BTreeSet<Alarm>, Damage> {
    Ok(Alarms::load(records)?.0)
}

impl Alarms {
    pub(crate) fn iter(&self) -> impl Iterator<Item = Alarm> {
        self.0.iter().copied()
    }

    /// Raises or disarms an alarm in the entry at `index`. Returns whether it was already raised.
    pub(crate) fn set(
        &mut self,
        index: Index,
        alarm: Alarm,
        is_raised: bool,
        overlay: &mut Overlay,
    ) -> Result<bool, RequestError> {
        let was_raised = self.0.contains(&alarm);
        match (was_raised, is_raised) {
            (false, false) | (true, true) => return Ok(was_raised),
            (false, true) if self.0.len() >= ALARM_COUNT_MAX => {
                return Err(RequestError::TooManyAlarms);
            }
            (false, true) => self.0.insert(alarm),
            (true, false) => self.0.remove(&alarm),
        };
        overlay.put(index, TableId::Meta, Bytes::from_static(ROW_KEY), self.encode());
        Ok(was_raised)
    }

    /// Rejects a request that a raised alarm forbids.
    pub(crate) fn check(&self, request: &Request) -> Result<(), RequestError> {
        let is_raised = |kind| self.iter().any(|alarm| alarm.kind == kind);
        let changes_data = matches!(
            request,
            Request::Put(_)
                | Request::DeleteRange(_)
                | Request::Txn(_)
                | Request::Compact(_)
                | Request::GrantLease { .. }
                | Request::RevokeLease { .. }
        );
        if is_raised(AlarmKind::Corrupt) && changes_data {
            return Err(RequestError::Corrupt);
        }
        if is_raised(AlarmKind::NoSpace) && Footprint::of_request(request) == Footprint::Grows {
            return Err(RequestError::NoSpace);
        }
        Ok(())
    }

    pub(crate) fn load(records: &dyn Records) -> Result<Self, Damage> {
        let Some(row) = records.read(TableId::Meta, ROW_KEY)? else { return Ok(Self::default()) };
        Self::decode(Reader::new(row)).map_err(|error| undecodable("alarms", &error))
    }

    fn encode(&self) -> Bytes {
        let mut row = Writer::new();
        row.count(self.0.len());
        self.iter().for_each(|alarm| alarm.encode(&mut row));
        row.finish()
    }

    fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let count = reader.count("alarm count", ENCODED_SIZE_BYTES)?;
        let alarms = (0..count).map(|_| Alarm::decode(&mut reader)).collect::<Result<_, _>>()?;
        reader.finish()?;
        Ok(Self(alarms))
    }

    /// The alarms' part of the state hash. It is 0 without alarms, so that states of earlier
    /// cluster versions keep their hash.
    pub(crate) fn digest(&self) -> u64 {
        self.iter().fold(0, |digest, alarm| mix(mix(digest ^ alarm.member.0) ^ alarm.kind as u64))
    }
}
