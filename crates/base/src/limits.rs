//! Limits shared by several crates, with their rationale.

/// Default size limit of a client request, like etcd's `--max-request-bytes`. A higher limit can be
/// configured only from cluster version 7 on.
pub const REQUEST_SIZE_BYTES_MAX: usize = 1_572_864;

/// Largest entry payload under the default limits: a request and its envelope.
pub const ENTRY_SIZE_BYTES_MAX: usize = REQUEST_SIZE_BYTES_MAX + 64 * 1024;

/// Largest frame between peers under the default limits: a batch of appends, or one snapshot chunk,
/// and headers. Twice the largest entry, so that one entry always fits.
pub const FRAME_SIZE_BYTES_MAX: usize = 2 * ENTRY_SIZE_BYTES_MAX;

/// Default limit on the number of operations in one branch of a transaction, like etcd's
/// `--max-txn-ops`. A higher limit can be configured only from cluster version 7 on.
pub const TXN_OPS_MAX: usize = 128;

/// Highest configurable request size. Raising this or another `_CEILING` constant requires a new
/// cluster version.
pub const REQUEST_SIZE_BYTES_CEILING: usize = 32 << 20;

/// Highest configurable number of operations in one branch of a transaction.
pub const TXN_OPS_CEILING: usize = 65_536;

/// The maximum number of bytes by which one comparison, one success operation and one failure
/// operation of a transaction together are larger in the log's fixed-width encoding than in
/// protobuf.
pub const TXN_OP_OVERHEAD_BYTES: usize = 160;

/// Largest entry payload when all limits are configured to their ceilings.
pub const ENTRY_SIZE_BYTES_CEILING: usize =
    REQUEST_SIZE_BYTES_CEILING + 64 * 1024 + TXN_OPS_CEILING * TXN_OP_OVERHEAD_BYTES;

/// Largest frame when all limits are at their ceilings: an ordinary frame plus the largest entry or
/// row.
pub const FRAME_SIZE_BYTES_CEILING: usize = ENTRY_SIZE_BYTES_CEILING + FRAME_SIZE_BYTES_MAX;

/// Maximum number of voters in each half of a joint configuration. Seven tolerate three failures,
/// and more only slow down every commit.
pub const VOTERS_MAX: usize = 7;

/// Maximum number of learners. Each costs the leader as much replication traffic as a voter.
pub const LEARNERS_MAX: usize = 8;

/// Maximum length of a member's name or address: the longest DNS name plus a port.
pub const MEMBER_TEXT_SIZE_BYTES_MAX: usize = 261;

/// Maximum number of peer addresses, and of client addresses, per member.
pub const MEMBER_ADDRESSES_MAX: usize = 8;

const _: () = assert!(ENTRY_SIZE_BYTES_MAX < FRAME_SIZE_BYTES_MAX, "one entry must fit in a frame");

/// Maximum bytes queued for one peer connection. This is a tenth of a second at 1 Gb/s, and twice
/// the amount that consensus allows in flight to one follower.
pub const PEER_QUEUE_SIZE_BYTES_MAX: usize = 16 << 20;

/// Maximum bytes of received frames, from all peers together, that wait for the server to process
/// them. This is a few times the amount that a leader may have in flight to one follower.
pub const PEER_INBOX_SIZE_BYTES_MAX: usize = 64 << 20;

/// Memory overhead of a queued frame.
pub const PEER_FRAME_OVERHEAD_BYTES: usize = 128;

/// Frames up to this size are still queued when larger ones are dropped, because a busy connection
/// must not lose heartbeats, votes and responses.
const PEER_SMALL_FRAME_SIZE_BYTES_MAX: usize = 4096;

/// Extra capacity in every peer frame queue that is reserved for small frames.
pub const PEER_RESERVE_SIZE_BYTES: usize = 1 << 20;

const _: () = assert!(
    2 * FRAME_SIZE_BYTES_MAX <= PEER_QUEUE_SIZE_BYTES_MAX,
    "the largest frame must fit in the queue"
);

const _: () = assert!(
    FRAME_SIZE_BYTES_CEILING + PEER_QUEUE_SIZE_BYTES_MAX <= PEER_INBOX_SIZE_BYTES_MAX,
    "the largest frame must leave room for ordinary traffic"
);

/// The bytes that a frame of this size counts against a queue's limit.
#[must_use]
pub const fn peer_frame_cost(size_bytes: usize) -> usize {
    PEER_FRAME_OVERHEAD_BYTES + size_bytes
}

/// Whether a frame of this size fits in a queue with a limit of `limit` bytes, excluding the
/// reserve. `queued` is the total [`peer_frame_cost`] of the queued frames.
#[must_use]
pub const fn peer_frame_fits(size_bytes: usize, queued: usize, limit: usize) -> bool {
    let small = size_bytes <= PEER_SMALL_FRAME_SIZE_BYTES_MAX;
    let reserve = if small { PEER_RESERVE_SIZE_BYTES } else { 0 };
    queued + peer_frame_cost(size_bytes) <= limit + reserve
}
