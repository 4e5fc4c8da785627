//! The flight recorder's data: the inputs of `Node` and `MachineLane`, and digests to verify a
//! replay.
//!
//! A lane's inputs fully determine its behaviour, so replaying them reproduces its states. This
//! module defines the encoding. The owner of the lanes handles the files.
//!
//! - [`TurnWriter`] is held by the owner of the lanes. It encodes the inputs before each turn and a
//!   digest of the results after it.
//! - [`Image`] is the initial state of a recording.
//! - [`Segment`] is one file of a recording: an image and the turns that followed.
//! - [`Replay`] runs a segment's turns through the lanes and compares digests.
//! - [`replay()`] does that for all segments of a server.
//! - [`redacted`] produces a segment that is safe to share.
//!
//! Invariants:
//! - recording does not change a lane's behaviour;
//! - a replay needs only the recording: opaque payloads are replaced with zeroes of the same length
//!   ([`kvraft_base::blank`]), and rows read while applying are recorded as inputs;
//! - a segment without the state of `MachineLane` also omits large values;
//! - malformed data yields an error with an offset. A forged file may decode to an impossible state
//!   that fails one of a lane's assertions. [`replay()`] catches that panic.
//!
//! The disk lanes are not replayed. Their responses are recorded as inputs of the other lanes.

mod compression;
mod digest;
mod inputs;
mod omitted;
mod playback;
mod redact;
mod replay;
mod segment;
mod turns;

pub use compression::compress_block;
pub use playback::{Divergence, NamedSegment, Outcome, SeenTurn, owner, replay, text_of_panic};
pub use redact::redacted;
pub use replay::{Difference, Played, Replay};
pub use segment::{
    Cut, Follows, Header, KIND_RECORDS, Segment, SegmentError, Step, Steps, append_block,
    end_block, header_bytes, image_block, records_block, seal_block,
};
pub use turns::{End, Image, ImageError, Turn, TurnWriter};
