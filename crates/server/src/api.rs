//! The client API: transports, dispatch, services, authentication and memory budgets.

mod accept;
pub(crate) mod arriving;
pub(crate) mod auth;
pub(crate) mod authority;
pub(crate) mod connections;
pub(crate) mod gateway;
pub(crate) mod grpc;
mod metrics;
pub(crate) mod serving;
pub(crate) mod unread;
