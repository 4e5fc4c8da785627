//! Executes the commands of the live simulation's page.
//!
//! `kvraft sim --ui` and `kvraft tour` carry them over a WebSocket, and the site sends them to a
//! WebAssembly worker. The hosts only move messages and supply the time.

mod calm;
mod exercise;
mod link;
#[expect(clippy::disallowed_types, reason = "the speed paces the page, and never changes a run")]
mod session;
mod targets;

pub use calm::calm_scenario;
pub use link::Link;
pub use session::{Response, Session};
pub use targets::absent_server;
