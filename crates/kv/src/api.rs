//! Requests, responses and errors, with their validation and encoding. Nothing here reads the
//! state.

pub(crate) mod alarm;
pub(crate) mod auth;
pub(crate) mod changes;
mod check;
pub(crate) mod command;
pub(crate) mod deferred;
pub(crate) mod describe;
pub(crate) mod footprint;
pub(crate) mod limits;
pub(crate) mod lost;
pub(crate) mod metadata;
pub(crate) mod quota;
pub(crate) mod redact;
pub(crate) mod request;
mod request_codec;
pub(crate) mod request_error;
pub(crate) mod response;
pub(crate) mod response_codec;
