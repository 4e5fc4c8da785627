//! Configuration changes as pure functions.
//!
//! Safety depends on which configuration may follow which (Raft §6), so these rules are kept apart,
//! where they can be read and tested alone.
//!
//! Invariants:
//! - a change of more than one voter goes through a joint configuration, which needs a majority of
//!   both the old and the new voters;
//! - a change of at most one voter needs no joint step, because old and new majorities overlap
//!   (Ongaro 2014, §4.1);
//! - a member id is never reused.

use bytes::Bytes;
use kvraft_base::{
    DecodeError, MemberId, MemberInfo, Members, MembersDraft, MembersError, Reader, Writer, limits,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

pub use update::InfoUpdate;

mod update;

/// A change to one member. Changes to different members can be combined.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    /// Adds a voter. Until it has caught up, it raises the quorum size without helping to commit,
    /// like a failed member.
    AddVoter {
        /// An unused id.
        id: MemberId,
        /// The member's name and addresses.
        info: MemberInfo,
    },
    /// Adds a learner, which receives the log but does not vote.
    AddLearner {
        /// An unused id.
        id: MemberId,
        /// The member's name and addresses.
        info: MemberInfo,
        /// Whether to promote the learner once it has caught up.
        promote: bool,
    },
    /// Removes a member permanently.
    Remove {
        /// The member to remove.
        id: MemberId,
    },
    /// Promotes a learner to voter. The learner must have caught up.
    Promote {
        /// The learner to promote.
        id: MemberId,
    },
    /// A voter becomes a learner.
    Demote {
        /// The voter to demote.
        id: MemberId,
    },
    /// Updates a member's name or addresses.
    Update {
        /// The member to update.
        id: MemberId,
        /// The fields to set.
        info: InfoUpdate,
    },
}

/// The maximum number of changes in one request: enough to change or remove every member and add as
/// many. Longer lists are rejected before validation.
pub const CHANGES_MAX: usize = 2 * (limits::VOTERS_MAX + limits::LEARNERS_MAX);

/// The reason why a configuration change is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum ChangeError {
    /// The list of changes is empty.
    #[error("the list of changes is empty")]
    Empty,
    /// More than [`CHANGES_MAX`].
    #[error("too many changes in one request: {0}")]
    TooMany(usize),
    /// Two changes name the same member.
    #[error("member {0:x} appears in more than one change")]
    Repeated(MemberId),
    /// The member already exists.
    #[error("member {0:x} already exists")]
    AlreadyMember(MemberId),
    /// The id may have been used before, or was chosen for an earlier configuration: see
    /// [`Members::is_id_available`].
    #[error("member id {id:x} may have been used before; a new id must be greater than {id_max:x}")]
    IdReused {
        /// The requested id.
        id: MemberId,
        /// The greatest id ever used.
        id_max: MemberId,
    },
    /// The member does not exist.
    #[error("member {0:x} is unknown")]
    UnknownMember(MemberId),
    /// Only a learner can be promoted.
    #[error("member {0:x} is not a learner")]
    NotALearner(MemberId),
    /// Only a voter can be demoted.
    #[error("member {0:x} is not a voter")]
    NotAVoter(MemberId),
    /// The learner is too far behind the leader to vote.
    #[error("learner {0:x} has not caught up with the leader, or is not connected")]
    NotInStep(MemberId),
    /// The resulting configuration is invalid.
    #[error(transparent)]
    Impossible(#[from] MembersError),
}

/// Serializes the bytes of [`Change::encode`].
impl Serialize for Change {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut writer = Writer::new();
        self.encode(&mut writer);
        writer.finish().serialize(to)
    }
}

impl<'de> Deserialize<'de> for Change {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut reader = Reader::new(Bytes::deserialize(from)?);
        let change = Self::decode(&mut reader).map_err(D::Error::custom)?;
        reader.finish().map_err(D::Error::custom)?;
        Ok(change)
    }
}

impl Change {
    /// The member that is changed.
    #[must_use]
    pub fn id(&self) -> MemberId {
        match self {
            Self::AddVoter { id, .. }
            | Self::AddLearner { id, .. }
            | Self::Remove { id }
            | Self::Promote { id }
            | Self::Demote { id }
            | Self::Update { id, .. } => *id,
        }
    }

    /// Appends the encoding.
    pub fn encode(&self, writer: &mut Writer) {
        let kind = match self {
            Self::AddVoter { .. } => 1,
            Self::AddLearner { .. } => 2,
            Self::Remove { .. } => 3,
            Self::Promote { .. } => 4,
            Self::Demote { .. } => 5,
            Self::Update { .. } => 6,
        };
        writer.u8(kind).u64(self.id().0);
        match self {
            Self::AddVoter { info, .. } => info.encode(writer),
            Self::Update { info, .. } => info.encode(writer),
            Self::AddLearner { info, promote, .. } => info.encode(writer.bool(*promote)),
            Self::Remove { .. } | Self::Promote { .. } | Self::Demote { .. } => {}
        }
    }

    /// Decodes a change without validating it.
    ///
    /// # Errors
    /// Any [`DecodeError`].
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let kind = reader.u8("change kind")?;
        let id = MemberId(reader.u64("changed member")?);
        Ok(match kind {
            1 => Self::AddVoter { id, info: MemberInfo::decode(reader)? },
            2 => {
                let promote = reader.bool("promote")?;
                Self::AddLearner { id, promote, info: MemberInfo::decode(reader)? }
            }
            3 => Self::Remove { id },
            4 => Self::Promote { id },
            5 => Self::Demote { id },
            6 => Self::Update { id, info: InfoUpdate::decode(reader)? },
            other => {
                return Err(DecodeError::Unknown { what: "change kind", value: u64::from(other) });
            }
        })
    }

    /// Applies this change to `draft`. `before` is the current configuration.
    fn apply(
        &self,
        before: &Members,
        draft: &mut MembersDraft,
        is_caught_up: impl Fn(MemberId) -> bool,
    ) -> Result<(), ChangeError> {
        let id = self.id();
        // Validate against the current configuration, not against earlier changes in the draft.
        match self {
            Self::AddVoter { .. } | Self::AddLearner { .. } if before.id_max().0 == u64::MAX => {
                return Err(MembersError::NoIdLeft.into());
            }
            Self::AddVoter { .. } | Self::AddLearner { .. } if before.contains(id) => {
                return Err(ChangeError::AlreadyMember(id));
            }
            Self::AddVoter { .. } | Self::AddLearner { .. } if !before.is_id_available(id) => {
                return Err(ChangeError::IdReused { id, id_max: before.id_max() });
            }
            Self::AddVoter { .. } | Self::AddLearner { .. } => {}
            Self::Remove { .. } | Self::Update { .. } if before.contains(id) => {}
            Self::Promote { .. } if before.learner(id).is_some() => {}
            Self::Demote { .. } if before.is_voter(id) => {}
            Self::Promote { .. } if before.contains(id) => {
                return Err(ChangeError::NotALearner(id));
            }
            Self::Demote { .. } if before.contains(id) => return Err(ChangeError::NotAVoter(id)),
            Self::Remove { .. }
            | Self::Update { .. }
            | Self::Promote { .. }
            | Self::Demote { .. } => return Err(ChangeError::UnknownMember(id)),
        }
        match self {
            Self::AddVoter { info, .. } => {
                draft.voters.insert(id);
                draft.infos.insert(id, info.clone());
            }
            Self::AddLearner { info, promote, .. } => {
                draft.learners.insert(id, *promote);
                draft.infos.insert(id, info.clone());
            }
            Self::Remove { .. } => {
                draft.voters.remove(&id);
                draft.learners.remove(&id);
            }
            Self::Promote { .. } if !is_caught_up(id) => return Err(ChangeError::NotInStep(id)),
            Self::Promote { .. } => {
                draft.learners.remove(&id);
                draft.voters.insert(id);
            }
            Self::Demote { .. } => {
                draft.voters.remove(&id);
                draft.learners.insert(id, false);
            }
            Self::Update { info, .. } => info.apply(draft.infos.entry(id).or_default()),
        }
        // The highest id outlives its member, so that ids are never reused.
        draft.id_max = draft.id_max.max(id);
        Ok(())
    }
}

/// Returns the configuration that results from `changes`. It is joint if more than one voter is
/// added or removed. `is_caught_up` returns whether a learner has caught up.
pub(crate) fn change(
    before: &Members,
    changes: &[Change],
    is_caught_up: impl Fn(MemberId) -> bool,
) -> Result<Members, ChangeError> {
    assert!(!before.is_joint(), "a joint configuration must be left before the next change");
    if changes.is_empty() {
        return Err(ChangeError::Empty);
    }
    if changes.len() > CHANGES_MAX {
        return Err(ChangeError::TooMany(changes.len()));
    }
    let mut draft = before.draft();
    for (at, change) in changes.iter().enumerate() {
        let id = change.id();
        if changes[..at].iter().any(|earlier| earlier.id() == id) {
            return Err(ChangeError::Repeated(id));
        }
        change.apply(before, &mut draft, &is_caught_up)?;
    }
    let before = before.draft();
    // Count pending promotions against the voter limit now. Otherwise an automatic promotion would
    // fail later, when no caller waits for the error.
    let to_vote = future_voter_count(&draft);
    if to_vote > limits::VOTERS_MAX && future_voter_count(&before) < to_vote {
        return Err(MembersError::TooManyVoters(to_vote).into());
    }
    if draft.voters.symmetric_difference(&before.voters).count() > 1 {
        draft.voters_outgoing = before.voters;
    }
    Ok(drop_removed_infos(draft).finish()?)
}

/// The number of voters after all pending promotions.
fn future_voter_count(draft: &MembersDraft) -> usize {
    draft.voters.len() + draft.learners.values().filter(|promote| **promote).count()
}

/// The configuration that follows a joint one.
pub(crate) fn leave(joint: &Members) -> Members {
    assert!(joint.is_joint(), "the configuration must be joint");
    let mut draft = joint.draft();
    draft.voters_outgoing.clear();
    let members = drop_removed_infos(draft).finish();
    members.expect("the incoming half of a joint configuration is valid on its own")
}

fn drop_removed_infos(mut draft: MembersDraft) -> MembersDraft {
    let MembersDraft { voters, voters_outgoing, learners, infos, .. } = &mut draft;
    infos.retain(|id, _| {
        voters.contains(id) || voters_outgoing.contains(id) || learners.contains_key(id)
    });
    draft
}

#[cfg(test)]
pub(crate) mod tests;
