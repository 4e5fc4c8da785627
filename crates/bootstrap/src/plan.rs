//! The table of what a start does, by the state of the data directory and the settings.
//!
//! A start and `--check-config` both select their row with [`decide`], and a test compares the
//! table with the one in `docs/reference/configuration.md`. `kvraft_replica::startup` makes the
//! decisions that depend on the peers' responses.

#[cfg(test)]
mod tests;

use std::fmt;

use self::{
    Directory::{Damaged, Data, Empty, Etcd},
    Fact::{AutoRejoin, Coordinator, Force, Join, Listed, ListedWithOthers, Peers, RestoreFrom},
};

/// The state of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Directory {
    Empty,
    Data,
    /// The directory has data, but no readable identity.
    Damaged,
    Etcd,
}

/// A property of the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fact {
    RestoreFrom,
    Join,
    AutoRejoin,
    Force,
    /// A coordinator supplies the members.
    Coordinator,
    /// `members` lists this server.
    Listed,
    ListedWithOthers,
    /// `members`, `join` or `join-peers` names another server.
    Peers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Obtain a membership if necessary, and start.
    Start,
    /// Restore the backup first.
    Restore,
    /// Fail with the error of the data directory.
    RefuseDirectory,
    /// Fail with the row's outcome, followed by this advice.
    RefuseSettings(&'static str),
}

/// The course of a start, from [`Bootstrap::check`](crate::Bootstrap::check). It displays as a
/// phrase, such as "starts on its data".
#[derive(Debug)]
pub struct StartPlan {
    pub(crate) directory: Directory,
    pub(crate) with: &'static [Fact],
    without: &'static [Fact],
    pub(crate) action: Action,
    outcome: &'static str,
}

impl StartPlan {
    /// Whether the server restores a backup, unless it finds its cluster running.
    #[must_use]
    pub fn restores(&self) -> bool {
        self.action == Action::Restore
    }

    const fn without(self, without: &'static [Fact]) -> Self {
        Self { without, ..self }
    }

    const fn action(self, action: Action) -> Self {
        Self { action, ..self }
    }

    const fn refuse(self, advice: &'static str) -> Self {
        self.action(Action::RefuseSettings(advice))
    }
}

impl fmt::Display for StartPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.outcome)
    }
}

/// Returns the first row that matches.
pub(crate) fn decide(directory: Directory, has: impl Fn(Fact) -> bool) -> &'static StartPlan {
    let matches = |row: &&StartPlan| {
        row.directory == directory
            && row.with.iter().all(|fact| has(*fact))
            && !row.without.iter().any(|fact| has(*fact))
    };
    TABLE.iter().find(matches).expect("the last row of each state has no conditions")
}

const fn row(directory: Directory, with: &'static [Fact], outcome: &'static str) -> StartPlan {
    StartPlan { directory, with, without: &[], action: Action::Start, outcome }
}

const RESTORES: &str = "restores the backup with all members, unless its own cluster is running";
const REJOINS: &str = "waits for its cluster, and replaces its old member";

static TABLE: &[StartPlan] = &[
    row(Etcd, &[], "adopts etcd's data, and restores no backup"),
    row(Data, &[Force], "keeps its data, and becomes a cluster of one unless a quorum responds"),
    row(Data, &[RestoreFrom], "starts on its data, and restores nothing"),
    row(Data, &[], "starts on its data"),
    row(Damaged, &[AutoRejoin, Peers], REJOINS),
    row(Damaged, &[], "the data directory is unusable").action(Action::RefuseDirectory),
    row(Empty, &[Join, RestoreFrom, ListedWithOthers], RESTORES)
        .without(&[Force])
        .action(Action::Restore),
    row(Empty, &[Join, RestoreFrom], "restores nothing, and joins only its own cluster"),
    row(Empty, &[Join, AutoRejoin], "joins the cluster, and replaces its old member if it has one"),
    row(Empty, &[Join], "joins the cluster as a new member"),
    row(Empty, &[Force], "force-new-cluster is set, but there is no data to continue from")
        .without(&[AutoRejoin])
        .refuse("Mount the data. To restore a backup or create a cluster, remove that setting"),
    row(Empty, &[Coordinator, AutoRejoin], "auto-rejoin does not work with a coordinator")
        .refuse("Replace `coord` with `members` or `join`, or remove auto-rejoin"),
    row(Empty, &[Coordinator, RestoreFrom], "restore-from does not work with a coordinator")
        .refuse("Remove `coord`, and list the servers in `members` or --initial-cluster"),
    row(Empty, &[Coordinator], "founds an empty cluster with the coordinator's members"),
    row(Empty, &[], "this server is not an initial member")
        .without(&[Listed])
        .refuse("List it in `members` or --initial-cluster"),
    row(Empty, &[AutoRejoin], "auto-rejoin needs the address of another server")
        .without(&[Peers])
        .refuse(
            "The data directory is empty, and a sole initial member could found a second cluster. \
             If the cluster exists, set `join-peers` (with etcd's flags: list all members, and \
             set --initial-cluster-state=existing). To create or restore it, start once without \
             auto-rejoin",
        ),
    row(Empty, &[RestoreFrom], RESTORES).without(&[Force]).action(Action::Restore),
    row(
        Empty,
        &[AutoRejoin, ListedWithOthers],
        "replaces its old member, or founds an empty cluster if all members are empty",
    )
    .without(&[Force]),
    row(Empty, &[AutoRejoin], REJOINS),
    row(Empty, &[], "starts empty, as an initial member"),
];
