//! The dimensions of the matrix, and the case that a seed draws from them.

use std::fmt;

use kvraft_base::Prng;

/// The state of the stopped servers before the damage. Each has one template.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Setup {
    pub(crate) member_count: usize,
    /// Whether the journal has released its first entries, so that it cannot rebuild the table.
    pub(crate) is_log_released: bool,
    /// Whether servers are stopped with SIGKILL instead of SIGTERM.
    pub(crate) is_killed: bool,
}

impl Setup {
    /// Whether the files are in `member`. This covers both layouts without further templates.
    pub(crate) fn has_member_directory(self) -> bool {
        self.is_log_released != self.is_killed
    }

    /// The path of a store's file within the data directory.
    pub(crate) fn path(self, name: &str) -> String {
        if self.has_member_directory() { format!("member/{name}") } else { name.to_owned() }
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let log = if self.is_log_released { "released" } else { "young" };
        let stop = if self.is_killed { "killed" } else { "stopped" };
        write!(f, "{}-{log}-{stop}", self.member_count)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Table,
    RecordSegment,
    NewestSegment,
    OlderSegment,
    /// The file `journal/newest`.
    NewestPointer,
    /// Any other file in `journal`.
    Marker,
    Identity,
    Peers,
    Reserve,
    JournalFolder,
    RecordsFolder,
    /// A file or folder of the operator.
    UsersEntry,
}

impl Kind {
    /// The kinds that hold keys are drawn more often.
    const WEIGHTS: [(Self, usize); 12] = [
        (Self::Table, 5),
        (Self::RecordSegment, 4),
        (Self::NewestSegment, 5),
        (Self::OlderSegment, 3),
        (Self::NewestPointer, 1),
        (Self::Marker, 1),
        (Self::Identity, 1),
        (Self::Peers, 1),
        (Self::Reserve, 1),
        (Self::JournalFolder, 1),
        (Self::RecordsFolder, 1),
        (Self::UsersEntry, 3),
    ];

    pub(crate) fn is_in_journal(self) -> bool {
        use Kind::{JournalFolder, Marker, NewestPointer, NewestSegment, OlderSegment};
        matches!(self, NewestSegment | OlderSegment | NewestPointer | Marker | JournalFolder)
    }

    /// Whether the files name their owner. Record segments are bound by the table's checksums.
    pub(crate) fn is_bound(self) -> bool {
        use Kind::{Identity, JournalFolder, NewestSegment, OlderSegment, Peers, Table};
        matches!(self, Table | NewestSegment | OlderSegment | Identity | Peers | JournalFolder)
    }

    fn mutations(self) -> Vec<Mutation> {
        use Mutation::{Added, Deleted, Flipped, Outdated, Truncated, Zeroed};
        let mut mutations = match self {
            Self::UsersEntry => vec![Added],
            // Earlier copies of these have the same contents.
            Self::Marker | Self::Identity | Self::Peers => {
                vec![Flipped, Truncated, Zeroed, Deleted]
            }
            // It holds only zeroes.
            Self::Reserve => vec![Flipped, Truncated, Deleted],
            Self::JournalFolder | Self::RecordsFolder => vec![Truncated, Zeroed, Deleted, Outdated],
            _ => vec![Flipped, Flipped, Truncated, Zeroed, Deleted, Outdated],
        };
        if self.is_bound() {
            mutations.extend([Mutation::ForeignCluster, Mutation::ForeignMember]);
        } else if matches!(self, Self::RecordSegment | Self::RecordsFolder) {
            // Another member's records may have the same bytes.
            mutations.push(Mutation::ForeignCluster);
        }
        mutations
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mutation {
    Flipped,
    /// A truncated folder is empty.
    Truncated,
    Zeroed,
    Deleted,
    /// Replaced by an earlier copy.
    Outdated,
    /// Replaced by that of another cluster with the same settings.
    ForeignCluster,
    /// Replaced by that of another member.
    ForeignMember,
    Added,
}

/// The disk space of the damaged members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Space {
    Ample,
    /// `disk-reserve` exceeds the free space, but writes succeed.
    BelowReserve,
    /// The volume has only this much space left.
    Full {
        free_kib: u64,
    },
}

/// An operator's reaction to a start that did not serve. All except advice end with a new start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    StartAgain,
    /// Gives `table.damaged` its old name, and optionally `records/*.damaged`.
    RenameBack {
        with_records: bool,
    },
    /// Provides space, restores the intact file, and optionally renames the other `*.damaged` back.
    PutBack {
        renames: bool,
    },
    /// Provides space, and runs a command that a server or `kvraft status` has printed.
    FollowAdvice,
}

#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) setup: Setup,
    pub(crate) kind: Kind,
    pub(crate) mutation: Mutation,
    /// The indexes of the damaged members.
    pub(crate) victims: Vec<usize>,
    /// Whether all victims draw the same place in their file.
    pub(crate) is_damage_alike: bool,
    /// Whether the victim has started once on a damaged journal, which leaves further markers.
    pub(crate) has_lost_tail: bool,
    pub(crate) space: Space,
    pub(crate) steps: Vec<Step>,
    /// Whether servers that serve everything are restarted, to check that their repair is durable.
    pub(crate) has_final_restart: bool,
}

impl Case {
    pub(crate) fn draw(seed: u64, can_mount: bool) -> Self {
        let mut prng = Prng::new(seed).fork("case");
        let kinds = Kind::WEIGHTS.iter().flat_map(|(kind, weight)| vec![*kind; *weight]);
        let kind = *prng.pick(&kinds.collect::<Vec<_>>()).expect("there are kinds");
        let mutation = *prng.pick(&kind.mutations()).expect("each kind has mutations");
        let needs_peers = kind == Kind::Peers || mutation == Mutation::ForeignMember;
        let (member_count, victims) = match prng.below(4) {
            0 | 1 if !needs_peers => (1, vec![0]),
            0 | 2 => (3, vec![prng.one_of(&[0, 1, 2])]),
            _ => (3, vec![0, 1, 2]),
        };
        // Only the templates with a released log have had a membership change, and thus a marker.
        let is_log_released = prng.chance(2, 3) || kind == Kind::Marker;
        let setup = Setup { member_count, is_log_released, is_killed: prng.chance(1, 2) };
        let full = Space::Full { free_kib: prng.one_of(&[0, 512, 2048]) };
        let space = match prng.below(8) {
            0 | 1 if can_mount => full,
            0..=2 => Space::BelowReserve,
            _ => Space::Ample,
        };
        Self {
            setup,
            kind,
            mutation,
            is_damage_alike: prng.chance(1, 2),
            has_lost_tail: prng.chance(1, 2)
                && kind == Kind::Marker
                && victims.len() < member_count,
            victims,
            space,
            steps: draw_steps(&mut prng),
            has_final_restart: prng.chance(1, 4),
        }
    }

    /// Whether the damage is a file that names another owner.
    pub(crate) fn has_foreign_owner(&self) -> bool {
        self.kind.is_bound()
            && matches!(self.mutation, Mutation::ForeignCluster | Mutation::ForeignMember)
    }

    /// Whether no member is intact.
    pub(crate) fn damages_all(&self) -> bool {
        self.victims.len() == self.setup.member_count
    }
}

/// Every list has `PutBack`, so each case can end in serving.
fn draw_steps(prng: &mut Prng) -> Vec<Step> {
    let mut steps = vec![Step::PutBack { renames: prng.chance(1, 2) }];
    let rename = Step::RenameBack { with_records: prng.chance(1, 2) };
    for step in [Step::StartAgain, rename, Step::FollowAdvice] {
        // No step follows a successful `PutBack`, so the others come before it.
        let places: Vec<usize> = (0..steps.len()).collect();
        let place = *prng.pick(&places).expect("there is a step");
        if prng.chance(3, 5) {
            steps.insert(place, step);
        }
    }
    steps
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { setup, kind, mutation, victims, space, .. } = self;
        write!(f, "{kind:?} {mutation:?} on {} of {setup}, space {space:?}", victims.len())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn seeds_draw_every_cell_of_the_matrix() {
        let cell = |case: Case| {
            let scope = (case.victims.len(), case.setup.member_count);
            (case.kind, case.mutation, scope, case.space == Space::Ample)
        };
        let drawn: BTreeSet<_> = (0..20_000).map(|seed| cell(Case::draw(seed, true))).collect();
        for (kind, _) in Kind::WEIGHTS {
            let scopes = [(1, 1), (1, 3), (3, 3)];
            for mutation in kind.mutations() {
                let needs_peers = kind == Kind::Peers || mutation == Mutation::ForeignMember;
                for scope in &scopes[usize::from(needs_peers)..] {
                    for has_space in [false, true] {
                        let cell = (kind, mutation, *scope, has_space);
                        assert!(drawn.contains(&cell), "{cell:?}");
                    }
                }
            }
        }
    }
}
