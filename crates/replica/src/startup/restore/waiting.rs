//! The reasons why a restore waits. Each message names the next step, if the operator has one.

use crate::startup::ListedMember;

/// The reason why a restore cannot continue yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreWait {
    /// These initial members are not ready for the next step.
    #[error("{}", describe(.0))]
    Members(Vec<(ListedMember, MemberWaitReason)>),
    /// Members that joined later have not had time to connect.
    #[error("checking that no server with data connects")]
    Listening,
    /// The server at this address has connected, or is known as a member, and may have data.
    #[error(
        "the server at {0} may have this cluster's data. To keep that data, remove restore-from \
         here, and join that server's cluster. To restore, remove that address from the settings, \
         and restart this server. Stop that server only if the restore replaces its cluster"
    )]
    Unlisted(String),
    /// The restored cluster would have the id of the lost one, and so continue its backup.
    #[error(
        "a restored cluster needs new ids, but the settings contain fixed ones. On all members, \
         remove the cluster id (`cluster`), and any member id that was derived from the token"
    )]
    ExplicitIds,
    /// No majority of the clocks agrees on a plausible time.
    #[error(
        "the new revision is derived from the time, but the members' clocks are implausible or \
         differ by more than 10 s. Correct them, or set restore-start-revision above every \
         revision that clients have seen"
    )]
    Clocks,
}

/// The reason why a restore waits for a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberWaitReason {
    /// Nothing responds at its address.
    #[error("does not respond, and may have data: start it, or follow the error in its log")]
    Silent,
    /// The handshake fails.
    #[error("fails the handshake: check that server and the peer certificates")]
    Unidentified,
    /// Its data directory is not empty.
    #[error(
        "has data, but no quorum responds. To keep that data, start the other members, or see \
         'kvraft recover --help' if they are lost. To replace that data, stop it, and move its \
         data directory away. For a rehearsal, list only the spare machines as members"
    )]
    HasData,
    /// It would restore something else.
    #[error(
        "has other settings: all members need the same release, member list, token, \
         hold-cluster-version and restore settings. Set a root password on all members or on none"
    )]
    OtherSettings,
    /// It has not acknowledged the attempt.
    #[error("is still checking that all members are empty")]
    Checking,
    /// It is the member that reads the backup.
    #[error("is reading the backup; its log shows the progress")]
    Reading,
    /// It has no copy yet.
    #[error("is fetching the restored data")]
    Fetching,
}

impl RestoreWait {
    /// Whether every restore passes through this state.
    #[must_use]
    pub fn is_routine(&self) -> bool {
        use MemberWaitReason::{Checking, Fetching, Reading};
        match self {
            Self::Members(all) => {
                all.iter().all(|it| matches!(it.1, Checking | Reading | Fetching))
            }
            Self::Listening => true,
            Self::Unlisted(_) | Self::ExplicitIds | Self::Clocks => false,
        }
    }
}

fn describe(members: &[(ListedMember, MemberWaitReason)]) -> String {
    let describe_one = |(member, reason): &(ListedMember, MemberWaitReason)| {
        format!("member {} at {} {reason}", member.label(), member.info.peer_addresses.join(","))
    };
    members.iter().map(describe_one).collect::<Vec<_>>().join(". ")
}
