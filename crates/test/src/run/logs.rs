//! The `tracing` subscriber that all simulated processes share.

use std::{fmt, io};

use tracing_subscriber::{
    EnvFilter,
    filter::FilterExt as _,
    fmt::{
        format::Writer,
        time::{FormatTime, SystemTime},
    },
    prelude::*,
};

use crate::kernel;

/// The server writes some pings directly, and `h2` warns about their acknowledgements.
const FILTER: &str = "info,h2::proto::ping_pong=off";

/// Timestamps that take no virtual time, so that more lines do not change the schedule.
struct Timestamp;

impl FormatTime for Timestamp {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        kernel::with_frozen_clock(|| SystemTime.format_time(writer))
    }
}

/// Sets the subscriber. `RUST_LOG` only adds lines, because the page takes its leaders from them.
pub(super) fn install() {
    let filter = EnvFilter::new(FILTER).or(EnvFilter::from_default_env());
    let layer = tracing_subscriber::fmt::layer().with_writer(io::stderr).with_timer(Timestamp);
    let layer = layer.with_ansi(false).with_target(false).with_filter(filter);
    // An error means that the test has set its own subscriber, which then receives the events.
    drop(tracing_subscriber::registry().with(layer).try_init());
}
