//! The values that describe a run and its outcome.

mod config;
mod counter;
mod counts;
mod draft;
mod request_kind;
mod rule;
mod settings;

mod violation;

pub use config::Choices;
pub(crate) use config::{
    OVERLAY_SIZE_BYTES_MAX, UNAPPLIED_COUNT_MAX, WAITING_COUNT_MAX, broadcast_time,
    election_timeout_min,
};
pub use counter::Counter;
pub use counts::Counts;
pub(crate) use counts::{Counted, Exemption};
pub(crate) use draft::{ClientMix, Draft, draw_index, near};
pub(crate) use request_kind::RequestKind;
pub use rule::Rule;
pub use settings::ClusterConfig;

pub use violation::Violation;
