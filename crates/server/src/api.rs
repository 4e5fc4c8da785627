//! The client API. A request passes from a [`transport`] through [`dispatch`] to [`services`].
//!
//! Each of these three depends only on the later ones, and on the shared modules `audit`, `auth`,
//! `call_context`, `errors`, `message` and `request_permit`. [`serving`] connects them when the
//! server starts.

mod audit;
pub(crate) mod auth;
mod call_context;
mod dispatch;
mod errors;
mod message;
mod request_permit;
pub(crate) mod services;
pub(crate) mod serving;
pub(crate) mod transport;
