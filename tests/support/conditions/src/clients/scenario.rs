//! The outages of the client table.

use std::time::Duration;

/// The fault affects the *target*, a follower, so that no election decides the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Scenario {
    /// The target cannot reach its peers
    CutOff,
    /// The target's disk hangs
    Stalled,
    /// The other two members are killed, so clients can connect only to the target
    LostQuorum,
    /// No member can reach another, but clients can connect to all
    Split,
}

impl Scenario {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::CutOff => "cut-off",
            Self::Stalled => "stalled",
            Self::LostQuorum => "lost-quorum",
            Self::Split => "split",
        }
    }

    pub(super) fn has_quorum(self) -> bool {
        matches!(self, Self::CutOff | Self::Stalled)
    }

    pub(super) fn duration(self) -> Duration {
        Duration::from_secs(if self.has_quorum() { 30 } else { 60 })
    }
}
