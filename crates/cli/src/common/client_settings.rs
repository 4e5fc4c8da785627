//! The client's configuration file: `kvraft client --config config/client.toml`.

use std::{num::NonZeroUsize, path::PathBuf, time::Duration};

use anyhow::Result;
use kvraft_client::Builder;
use kvraft_server::LogFormat;
use serde::{Deserialize, Deserializer, de::Error as _};

use super::{
    config_file::{self, ConfigArgs},
    connection::Connection,
    units::parse_duration,
    user_args::ClientUser,
    waiting,
};

/// The file's keys, all optional.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) struct Settings {
    endpoints: Vec<String>,
    /// A coordinator that provides the endpoints instead.
    coord: Option<String>,
    #[serde(deserialize_with = "duration")]
    dial_timeout: Option<Duration>,
    #[serde(deserialize_with = "duration")]
    pub(crate) command_timeout: Option<Duration>,
    /// The user to authenticate as.
    user: Option<String>,
    /// A file that contains the password. Without it, the client prompts for one.
    password_file: Option<PathBuf>,
    /// Maximum operations in flight. Enables pipelining.
    pub(crate) ch_capacity: Option<NonZeroUsize>,
    /// Whether to wait for all servers to join before sending requests.
    pub(crate) wait_for_all: bool,
    /// Whether to wait, without a timeout, until the coordinator runs and knows a leader.
    pub(crate) wait_for_coord: bool,
    /// The tracing server that receives this client's traces.
    pub(crate) tracing_server: Option<String>,
    /// This client's name in traces.
    pub(crate) tracing_identity: Option<String>,
}

impl Settings {
    /// Reads the file, or returns the defaults if the flags select none.
    pub(crate) fn read(args: &ConfigArgs) -> Result<Self> {
        config_file::read(args.path("client.toml").as_deref())
    }

    /// Makes `builder` wait as the file specifies, and report what it waits for.
    pub(crate) fn apply_waiting(&self, mut builder: Builder) -> Builder {
        if self.wait_for_coord {
            builder = builder.wait_for_coordinator();
        }
        if self.wait_for_all {
            builder = builder.wait_for_all();
        }
        builder.on_wait(waiting::report)
    }

    /// Makes `builder` trace as `name`, if the flag, the file or the local cluster names a server.
    pub(crate) fn apply_tracing(
        &self,
        builder: Builder,
        connection: &Connection,
        flag: Option<String>,
        name: String,
    ) -> Result<Builder> {
        let configured = flag.or_else(|| self.tracing_server.clone());
        let Some(address) = configured.or_else(|| connection.local_tracing_server()) else {
            return Ok(builder);
        };
        // Enable logging, so that the user sees warnings about tracing failures.
        kvraft_server::start_logs(LogFormat::Text, "warn")?;
        Ok(builder.trace_to(address, name))
    }

    pub(crate) fn connection(&self) -> Connection {
        let endpoints = self.endpoints.clone();
        let user = ClientUser::from_file(self.user.clone(), self.password_file.clone());
        let coord = self.coord.clone();
        Connection::new(endpoints, coord, self.dial_timeout, self.command_timeout, user)
    }
}

fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    parse_duration(&String::deserialize(from)?).map(Some).map_err(D::Error::custom)
}
