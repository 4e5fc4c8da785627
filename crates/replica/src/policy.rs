//! Decisions that a server makes around its lanes, as plain values with time as an input.
//!
//! The server and the simulator drive the same values. They act on the lanes only through ordinary
//! inputs, so flight recordings and peers do not depend on them.

mod announce;
mod catch_up;
mod compaction;
mod limits;
mod membership;
mod upkeep_pace;

pub use announce::Announcer;
pub use catch_up::{Admission, CatchingUp};
pub use compaction::{Compactor, Retention};
pub use limits::{LimitCheck, check_limits};
pub use membership::{
    MemberRejection, MemberRequest, MemberView, TransferStep, first_version_delay, is_in_effect,
    retry_delay,
};
pub use upkeep_pace::UpkeepPace;
