//! Server policies outside the lanes, such as auto-compaction. They do no IO and take time as an
//! input.
//!
//! The server and the simulator run the same policies. These act on the lanes only through ordinary
//! inputs, so flight recordings and peers do not depend on them.

mod announce;
pub mod client_memory;
mod compaction;
pub mod delegation;
mod deletion_size;
pub mod fairness;
mod limits;
pub mod liveness;
pub mod lock_queue;
mod membership;
mod memory_pressure;
mod permission_gate;
pub mod read_buffers;
pub mod redirect;
mod rejoin;
mod replicated_reads;
mod root_user;
pub mod tokens;
mod upkeep_pace;

pub use announce::Announcer;
pub use compaction::{Compactor, Retention};
pub use deletion_size::RangeDeletion;
pub use limits::{LimitCheck, check_limits};
pub use membership::{
    MemberRejection, MemberRequest, MemberView, TransferStep, first_version_delay, is_in_effect,
    retry_delay,
};
pub use memory_pressure::{MemoryGovernor, MemoryPressure, WriteAdmission};
pub use permission_gate::{Admission, GateRound, Need, PermissionGate, Permissions, UnknownCause};
pub(crate) use rejoin::share_address;
pub use rejoin::{ReplaceRefusal, Replacement};
pub use replicated_reads::replicated_read;
pub use root_user::root_user_requests;
pub use upkeep_pace::UpkeepPace;
