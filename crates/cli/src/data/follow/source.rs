//! Flags for the source etcd cluster.

use std::path::PathBuf;

use crate::common::{connection::Connection, tls_args::ClientTls, user_args::ClientUser};

/// The source's endpoints, TLS settings and credentials.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct Source {
    /// Servers of the etcd to follow, host:port or https://host:port
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', required = true)]
    from: Vec<String>,
    /// Log in to etcd as this user [default: --user]
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    from_user: Option<String>,
    /// Connect to etcd over TLS, and verify its certificate against the CAs in this file
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// Client certificate to present to etcd
    #[arg(long, value_name = "FILE")]
    from_cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE")]
    from_key: Option<PathBuf>,
}

impl Source {
    /// Returns the connection settings. Defaults to the new cluster's user, since an import copies
    /// users.
    pub(super) fn connection(&self, same: &ClientUser) -> Connection {
        let Self { from, from_user, from_cacert, from_cert, from_key } = self.clone();
        let tls = ClientTls::of_files(from_cacert, from_cert, from_key);
        let user = match from_user {
            Some(user) => ClientUser::of_file(Some(user), None),
            None => same.clone(),
        };
        Connection::beside(from, tls, user)
    }
}
