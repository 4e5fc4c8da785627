//! Asks which process listens at a peer address, and which cluster token its settings name.

use futures::{StreamExt as _, stream::FuturesUnordered};
use kvraft_base::{ClusterId, MemberId};

use super::{
    Net, PeerNet, PeerTls,
    connect::{STEP_TIMEOUT_MIN, Timeouts},
    frame::{FEATURE_PROCESS, Hello, HelloResponse},
    probe::ask,
};

/// The response to a greeting with [`FEATURE_PROCESS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProcessInfo {
    pub(crate) incarnation: u64,
    /// 0 for a server that is not a member yet.
    pub(crate) cluster: ClusterId,
    /// The unsalted cluster id of the token.
    pub(crate) token: Option<ClusterId>,
}

impl ProcessInfo {
    pub(super) fn of(net: &Net) -> Self {
        let config = &net.config;
        Self {
            incarnation: config.incarnation,
            cluster: config.cluster,
            token: net.events.cluster_token_hash(),
        }
    }
}

pub(crate) async fn ask_process(address: &str, tls: Option<&PeerTls>) -> Option<ProcessInfo> {
    let hello = Hello::new(ClusterId(0), MemberId::ZERO, MemberId::ZERO);
    let hello = Hello { features: FEATURE_PROCESS, ..hello };
    match ask(address, tls, &hello, Timeouts::each(STEP_TIMEOUT_MIN)).await.ok()? {
        HelloResponse::Process(process) => Some(process),
        _ => None,
    }
}

impl PeerNet {
    pub(crate) fn incarnation(&self) -> u64 {
        self.net.config.incarnation
    }

    /// Whether an address of `member` leads to the process with this incarnation.
    pub(crate) async fn reaches_process(&self, member: MemberId, incarnation: u64) -> bool {
        let known = self.net.peer(member).map(|peer| peer.known_addresses()).unwrap_or_default();
        let tls = self.net.config.tls.as_deref();
        let mut responses: FuturesUnordered<_> =
            known.iter().map(|address| ask_process(address, tls)).collect();
        while let Some(response) = responses.next().await {
            if response.is_some_and(|process| process.incarnation == incarnation) {
                return true;
            }
        }
        false
    }
}
