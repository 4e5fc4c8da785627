//! Frames between servers, and the inputs and outputs of the lanes.

mod fatal;
mod frame;
mod integrity;
mod lane_output;
mod outgoing;
mod router;

pub use self::{
    fatal::Fatal,
    frame::{
        Attempt, DeletionLimit, DiskIdentity, ForwardRefusal, ForwardScope, Frame, Health,
        LeaseRequest, Round, SEQ_HELD, SnapshotChunk,
    },
    integrity::{
        ComparisonIn, DamageStatus, HashKind, IntegrityEvent, JournalCheck, RepairIn, StoredPart,
    },
    lane_output::{
        ClientRequest, ConnectionKind, Failure, JournalIn, LaneOutput, MachineIn, NodeIn, NotSent,
        Now, Outcome, Reply, TableIn,
    },
    router::{Host, Inboxes, LaneId, LaneIn, route},
};
pub(crate) use self::{
    frame::{
        CHUNK_HEAD_BYTES, ROUND_PING, SEQ_INSTALLED, changes_size_bytes, decode_changes,
        decode_lease_time, encode_changes, encode_lease_time, message_size_bytes_max,
    },
    outgoing::{send, send_messages},
};
