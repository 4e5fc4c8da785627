//! The rows of the client table. They cover each difference in the clients' code, not every
//! combination.

use std::fmt;

use self::{
    Access::{Open, Password},
    Endpoints::{One, Service, Three, Two},
};

const ROWS: [Row; 24] = [
    // Go 3.4 has a balancer of its own, and an old gRPC.
    Row::new("go-3.4", Three, Open),
    // It pauses after each attempt with one endpoint, and uses up its attempts.
    Row::new("go-3.4", One, Open),
    // It logs in over a separate connection.
    Row::new("go-3.4", Two, Password),
    // Go 3.5.7 resumes a watch at the revision of a progress notification, not after it.
    Row::new("go-3.5.7", Three, Open),
    // Its gRPC is from before the rewrite of connection handling.
    Row::new("go-3.5.7", Service, Open),
    // It logs in before each stream, and that login needs a quorum.
    Row::new("go-3.5.7", One, Password),
    // The latest 3.5 resumes after a notification. It pauses after each round of endpoints.
    Row::new("go-3.5", Two, Open),
    // Its logins and streams share one connection that may be closed.
    Row::new("go-3.5", Service, Password),
    // The set-ups that the guides recommend, for the current client.
    Row::new("go-3.7", Three, Open),
    Row::new("go-3.7", Three, Password),
    Row::new("go-3.7", Service, Open),
    // It has no other member to try.
    Row::new("go-3.7", One, Open),
    // Its logins and streams alternate between the endpoints, so each stream returns to the target.
    Row::new("go-3.7", Two, Password),
    // jetcd takes turns, retries only reads, and has no deadlines.
    Row::new("jetcd", Three, Open),
    // jetcd resumes streams automatically, over grpc-java's one connection.
    Row::new("jetcd", Service, Open),
    // It logs in again after some errors.
    Row::new("jetcd", One, Password),
    // Python's etcd3 has one endpoint, retries nothing, and never resumes a watch.
    Row::new("python", One, Open),
    // gRPC's C core reconnects for it. No row has a password, with which its watches need TLS.
    Row::new("python", Service, Open),
    // Node's etcd3 retries writes too, and has a circuit breaker for each endpoint.
    Row::new("node", Three, Open),
    // It closes its connection after an error, and so asks the Service again.
    Row::new("node", Service, Open),
    // With one endpoint, an open circuit breaker fails requests at once.
    Row::new("node", One, Password),
    // Rust's etcd-client picks endpoints at random, retries nothing, and never resumes a watch.
    Row::new("rust", Two, Open),
    // tonic reconnects only for the next request, which fails if the Service has no endpoints.
    Row::new("rust", Service, Open),
    // It logs in once.
    Row::new("rust", One, Password),
];

#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    /// A key of the file `--programs`.
    pub(super) client: &'static str,
    pub(super) endpoints: Endpoints,
    access: Access,
}

/// The addresses that a client has. The first one leads to the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Endpoints {
    One,
    Two,
    Three,
    Service,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Access {
    Open,
    Password,
}

impl Access {
    pub(super) fn name(self) -> &'static str {
        match self {
            Open => "open",
            Password => "password",
        }
    }

    pub(super) fn rows(self) -> impl Iterator<Item = Row> {
        ROWS.into_iter().filter(move |row| row.access == self)
    }
}

impl Row {
    pub(super) const fn new(client: &'static str, endpoints: Endpoints, access: Access) -> Self {
        Self { client, endpoints, access }
    }

    /// Whether chance decides how many requests reach the target. Node's circuit breakers turn a
    /// difference of milliseconds into one of several requests.
    pub(super) fn is_random(self) -> bool {
        self.client == "node" || (self.client == "rust" && matches!(self.endpoints, Two | Three))
    }
}

impl fmt::Display for Row {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints = format!("{:?}", self.endpoints).to_lowercase();
        let suffix = if self.access == Password { "-password" } else { "" };
        write!(formatter, "{}-{endpoints}{suffix}", self.client)
    }
}
