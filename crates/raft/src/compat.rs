//! Deprecated methods of earlier releases, kept for compatibility.

use std::time::Duration;

use kvraft_base::{
    DecodeError, EntryKind, Index, MemberId, Members, Position, Reader, Ticket, WriteId, Writer,
};

use crate::{Change, Config, Input, Message, Raft, message::decode_entries};

impl Config {
    /// The former name of [`Config::read_lease_duration`].
    #[deprecated(note = "it is called `read_lease_duration` now")]
    #[must_use]
    pub fn lease_length(&self) -> Option<Duration> {
        self.read_lease_duration()
    }
}

impl Raft {
    /// The former name of [`Raft::with_blank_payloads`].
    #[deprecated(note = "it is called `with_blank_payloads` now")]
    #[must_use]
    pub fn thinned(&mut self) -> Self {
        self.with_blank_payloads()
    }

    /// The former name of [`Raft::recompute_checksums`].
    #[deprecated(note = "it is called `recompute_checksums` now")]
    pub fn thaw(&mut self) {
        self.recompute_checksums();
    }

    /// The former name of [`Raft::is_up_to_date`].
    #[deprecated(note = "it is called `is_up_to_date` now")]
    #[must_use]
    pub fn is_in_step(&self, peer: MemberId) -> bool {
        self.is_up_to_date(peer)
    }

    /// The former name of [`Raft::is_state_missing`].
    #[deprecated(note = "it is called `is_state_missing` now")]
    #[must_use]
    pub fn is_hollow(&self) -> bool {
        self.is_state_missing()
    }
}

impl Input {
    /// Appends the encoding.
    #[deprecated(note = "no stored or transmitted format contains an input")]
    pub fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Receive(message) => message.encode(writer.u8(1)),
            Self::Propose { ticket, kind, payload } => {
                writer.u8(2).u64(ticket.0).u8(kind.to_u8()).bytes(payload);
            }
            Self::Read { ticket } => {
                writer.u8(3).u64(ticket.0);
            }
            Self::Durable { write } => {
                writer.u8(4).u64(write.0);
            }
            Self::Applied { index } => {
                writer.u8(5).u64(index.0);
            }
            Self::Released { position } => position.encode(writer.u8(6)),
            Self::Fetched { id, entries } => {
                writer.u8(7).u64(*id).bool(entries.is_some());
                if let Some(entries) = entries {
                    writer.count(entries.len());
                    entries.iter().for_each(|entry| entry.encode(writer));
                }
            }
            Self::SnapshotInstalling { position } => position.encode(writer.u8(8)),
            Self::SnapshotInstalled { position, members } => {
                position.encode(writer.u8(9));
                writer.bytes(&members.encode());
            }
            Self::SnapshotAbandoned => {
                writer.u8(10);
            }
            Self::SnapshotReport { to, position } => {
                writer.u8(11).u64(to.0).bool(position.is_some());
                if let Some(position) = position {
                    position.encode(writer);
                }
            }
            Self::Connected { peer } => {
                writer.u8(12).u64(peer.0);
            }
            Self::Disconnected { peer } => {
                writer.u8(13).u64(peer.0);
            }
            Self::ChangeMembers { ticket, changes } => {
                writer.u8(14).u64(ticket.0).count(changes.len());
                for change in changes {
                    change.encode(writer);
                }
            }
            Self::Transfer { ticket, to } => {
                writer.u8(15).u64(ticket.0).bool(to.is_some());
                if let Some(to) = to {
                    writer.u64(to.0);
                }
            }
            Self::LeaderSuspected => {
                writer.u8(16);
            }
            Self::CoordinatorLostLeader => {
                writer.u8(17);
            }
            Self::Silent { peer } => {
                writer.u8(18).u64(peer.0);
            }
        }
    }

    /// Reads one input.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    #[deprecated(note = "no stored or transmitted format contains an input")]
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8("input kind")? {
            1 => Self::Receive(Message::decode(reader)?),
            2 => Self::Propose {
                ticket: Ticket(reader.u64("ticket")?),
                kind: EntryKind::from_u8(reader.u8("entry kind")?)?,
                payload: reader.bytes("payload")?,
            },
            3 => Self::Read { ticket: Ticket(reader.u64("ticket")?) },
            4 => Self::Durable { write: WriteId(reader.u64("write")?) },
            5 => Self::Applied { index: Index(reader.u64("applied")?) },
            6 => Self::Released { position: Position::decode(reader)? },
            7 => Self::Fetched {
                id: reader.u64("fetch")?,
                entries: optional(reader, decode_entries)?,
            },
            8 => Self::SnapshotInstalling { position: Position::decode(reader)? },
            9 => Self::SnapshotInstalled {
                position: Position::decode(reader)?,
                members: Members::decode(reader.bytes("members")?)?,
            },
            10 => Self::SnapshotAbandoned,
            11 => Self::SnapshotReport {
                to: MemberId(reader.u64("peer")?),
                position: optional(reader, Position::decode)?,
            },
            12 => Self::Connected { peer: MemberId(reader.u64("peer")?) },
            13 => Self::Disconnected { peer: MemberId(reader.u64("peer")?) },
            14 => Self::ChangeMembers {
                ticket: Ticket(reader.u64("ticket")?),
                changes: decode_changes(reader)?,
            },
            15 => Self::Transfer {
                ticket: Ticket(reader.u64("ticket")?),
                to: optional(reader, |reader| reader.u64("successor").map(MemberId))?,
            },
            16 => Self::LeaderSuspected,
            17 => Self::CoordinatorLostLeader,
            18 => Self::Silent { peer: MemberId(reader.u64("peer")?) },
            other => {
                return Err(DecodeError::Unknown { what: "input kind", value: u64::from(other) });
            }
        })
    }
}

fn decode_changes(reader: &mut Reader) -> Result<Vec<Change>, DecodeError> {
    let count = reader.count("change count", 9)?;
    (0..count).map(|_| Change::decode(reader)).collect()
}

fn optional<T>(
    reader: &mut Reader,
    decode: fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Option<T>, DecodeError> {
    if reader.bool("present")? { decode(reader).map(Some) } else { Ok(None) }
}
