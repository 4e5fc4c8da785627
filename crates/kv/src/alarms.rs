//! Alarms that an operator has raised through the API. They last until they are disarmed.
//!
//! The `NOSPACE` alarm of a full disk is not replicated state and is not kept here.
//!
//! The row `alarms` in [`TableId::Meta`] holds a count, then a member id and a kind for each alarm.

use std::{collections::BTreeSet, fmt};

use bytes::Bytes;
use kvraft_base::{Damage, DecodeError, Index, MemberId, Reader, Records, TableId, Writer, mix};
use serde::{Deserialize, Serialize};

use crate::{
    codec::unknown, damage::undecodable, footprint::Footprint, overlay::Overlay, request::Request,
    request_error::RequestError,
};

const ROW_KEY: &[u8] = b"alarms";
const ENCODED_SIZE_BYTES: usize = 8 + 1;

/// The maximum number of raised alarms. As in etcd, an alarm may name any member id, so the cluster
/// size does not bound their number.
pub(crate) const ALARM_COUNT_MAX: usize = 256;

/// The kind of an alarm, with etcd's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum AlarmKind {
    /// Rejects puts and new leases.
    NoSpace = 1,
    /// Rejects compactions, and all client requests that change keys or leases.
    Corrupt = 2,
}

impl AlarmKind {
    /// All kinds.
    pub const ALL: [Self; 2] = [Self::NoSpace, Self::Corrupt];

    /// Returns etcd's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

/// One alarm. It affects the whole cluster, whichever member it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Alarm {
    /// The member that the alarm is raised for. It need not exist.
    pub member: MemberId,
    /// The kind.
    pub kind: AlarmKind,
}

impl Alarm {
    pub(crate) fn encode(self, writer: &mut Writer) {
        writer.u64(self.member.0).u8(self.kind as u8);
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let member = MemberId(reader.u64("alarm member")?);
        let number = reader.u8("alarm kind")?;
        let kind = AlarmKind::ALL.into_iter().find(|kind| *kind as u8 == number);
        Ok(Self { member, kind: kind.ok_or_else(|| unknown("alarm kind", number))? })
    }
}

/// Formats the alarm as it appears in etcd's status response.
impl fmt::Display for Alarm {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.member != MemberId::ZERO {
            write!(out, "memberID:{} ", self.member.0)?;
        }
        write!(out, "alarm:{}", self.kind.name())
    }
}

/// The raised alarms.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Alarms(BTreeSet<Alarm>);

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
        let mut row = Writer::new();
        row.count(self.0.len());
        self.iter().for_each(|alarm| alarm.encode(&mut row));
        overlay.put(index, TableId::Meta, Bytes::from_static(ROW_KEY), row.finish());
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
