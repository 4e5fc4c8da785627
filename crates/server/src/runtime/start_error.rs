//! The errors of a server's startup.

use std::{io, net::SocketAddr};

use kvraft_base::DiskError;
use kvraft_net::tls::TlsError;
use kvraft_replica::ReplicaError;
use kvraft_store::OpenError;

use crate::{config::ConfigError, net::listener::BindError};

/// The reason why a server could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address is in use or is not local.
    #[error("cannot listen for {role} on {address}: {error}")]
    Listen {
        /// The kind of traffic that the port serves: clients, peers or metrics.
        role: &'static str,
        /// The configured address.
        address: SocketAddr,
        /// The OS error.
        error: io::Error,
    },
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The data directory cannot be initialized.
    #[error(transparent)]
    Format(#[from] OpenError),
    /// The data directory is corrupt, or belongs to another server.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// The token keys cannot be used.
    #[error("auth-token: {0}")]
    Tokens(String),
    /// A certificate, a key or a revocation list cannot be used.
    #[error("TLS for {role}: {error}")]
    Tls {
        /// The kind of traffic that the port serves: clients, peers or metrics.
        role: &'static str,
        /// The file and the problem.
        error: TlsError,
    },
    /// The OS could not create a thread.
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
}

impl StartError {
    /// Whether the server must not start on the contents of its data directory. The message then
    /// names the directory and the next step.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Disk(error) if error.operation == crate::disk::REFUSED)
    }

    /// Whether the data directory is damaged beyond local repair. False for errors that the
    /// operator can correct, such as wrong permissions, a wrong directory or an older build.
    #[must_use]
    pub fn is_data_unusable(&self) -> bool {
        match self {
            Self::Format(error) | Self::Replica(ReplicaError::Store(error)) => matches!(
                error,
                OpenError::IdentityLost { .. }
                    | OpenError::HardStateLost { .. }
                    | OpenError::Damaged { .. }
            ),
            Self::Replica(ReplicaError::Unreadable { .. }) => true,
            _ => false,
        }
    }
}

impl From<BindError> for StartError {
    fn from(error: BindError) -> Self {
        match error {
            BindError::Tcp { role, address, error } => Self::Listen { role, address, error },
            // Report this as a configuration error, because `StartError::Listen` needs a TCP
            // address.
            BindError::Unix(url, error) => {
                let why = format!("cannot listen on this socket: {error}");
                ConfigError::Set { given: url.to_string(), why, hint: String::new() }.into()
            }
        }
    }
}
