//! The named safety rules.
//!
//! One list provides the names for the search's properties, its report, and the headers of planted
//! bugs.

use stateright::Property;

use crate::{model::Group, state::State};

macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident: $name:literal,)*) => {
        /// A safety property of Raft (figure 3), or one of ours that those depend on.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Rule {
            $($(#[$doc])* $rule,)*
        }

        impl Rule {
            /// All rules.
            pub const ALL: &[Self] = &[$(Self::$rule,)*];

            /// The rule's name in reports and in the headers of planted bugs.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$rule => $name,)*
                }
            }

            /// One `always` property per rule, for the checker.
            pub(crate) fn properties() -> Vec<Property<Group>> {
                vec![$(Property::always($name, |_: &Group, state: &State| {
                    state.violated != Some(Self::$rule)
                }),)*]
            }
        }
    };
}

rules! {
    /// At most one leader in a term, over the whole run.
    OneLeaderPerTerm: "one-leader-per-term",
    /// A server never sends two different votes in one term, even after a crash.
    OneVotePerTerm: "one-vote-per-term",
    /// Two logs that agree on an entry agree on everything before.
    LogMatching: "log-matching",
    /// A leader has everything that was committed in earlier terms.
    LeaderCompleteness: "leader-completeness",
    /// No two servers commit different entries at one index.
    CommittedNeverChanges: "committed-never-changes",
    /// Committed entries are durable on a majority.
    CommittedIsDurable: "committed-is-durable",
    /// A vote or acknowledgement is sent only after the state that it reports is durable on the
    /// sender.
    PromiseIsDurable: "promise-is-durable",
    /// A server applies only entries that are durable on its own disk.
    AppliedIsDurable: "applied-is-durable",
    /// A leader commits an entry by counting replicas only if the entry is of its own term (Raft
    /// §5.4.2).
    CommitsOwnTerm: "commits-own-term",
    /// The last configuration in a server's log is in force there (Raft §6).
    MembersWhenAppended: "members-when-appended",
    /// No assertion of the production code fails.
    Assertion: "assertion",
}
