//! An alarm, as requests name it and responses list it.

use std::fmt;

use kvraft_base::{DecodeError, MemberId, Reader, Writer};
use serde::{Deserialize, Serialize};

use crate::types::codec::unknown;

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
