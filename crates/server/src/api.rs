//! The client API: transports, dispatch, services, authentication and memory budgets.

pub(crate) mod arriving;
pub(crate) mod auth;
pub(crate) mod authority;
pub(crate) mod connections;
pub(crate) mod gateway;
pub(crate) mod grpc;
pub(crate) mod serving;
pub(crate) mod unread;
