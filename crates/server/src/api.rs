//! The client API: transports, dispatch, services, authentication and memory budgets.

pub(crate) mod auth;
mod errors;
mod receive;
mod response_budget;
pub(crate) mod services;
pub(crate) mod serving;
pub(crate) mod transport;
